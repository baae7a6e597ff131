# The fastest of zero2 and zero3 that fits on the GPUs, with or without offloading; zero2 on a CPU. The default.
name: auto
json:
  zero_optimization:
    stage: auto
