# The fastest of zero2, zero3 and their offload variants that fits on the GPUs; zero2 on a CPU. The default.
name: auto
json:
  zero_optimization:
    stage: auto
