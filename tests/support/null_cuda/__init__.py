"""A node with GPUs that are not there, for torch's real CUDA build.

    python -m tests.support.null_cuda --gpus 2 rlhf sft conf=quickstart launch.num_processes=2

`library/` replaces the driver, the CUDA runtime, cuBLAS and NCCL. torch's allocator, kernel selection, argument checks,
graph capture and process groups are real, as are Inductor, Triton and ptxas. No kernel runs: `values.py` has the CPU
compute each operation's result. `node.py` starts commands, which run unchanged.

Not covered: the arithmetic of CUDA's kernels, races between streams, speed, cuDNN and attention dropout.
"""
