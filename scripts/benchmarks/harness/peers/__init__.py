"""The programs that rlhf is compared with. `compare.run_script` starts each in a process of its own."""
