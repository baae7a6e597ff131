# The seed and processes of the sizes tiny and small.
train:
  seed: 1
launch:
  num_processes: 1
