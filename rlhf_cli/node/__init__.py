"""What a node has installed: GPUs, the driver and its CUDA builds, compilers, CPU memory, the sandbox and llama.cpp.

Nothing here imports torch. Start at system.py; the set-up scripts run it and compilers.py from a bare checkout, so
these use only the standard library.
"""
