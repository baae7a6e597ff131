# What all configs of this project share.
vars:
  runs: runs/chain
train:
  seed: 1
launch:
  num_processes: 1
