# The run directory, seed and processes of the sizes tiny and small.
vars:
  runs: runs/chain
train:
  seed: 1
launch:
  num_processes: 1
