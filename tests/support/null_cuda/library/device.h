// The null device: one shared library in place of CUDA's driver and runtime, NVML, cuBLAS and NCCL.
//
// Its memory is CPU memory, and its kernels do nothing. Functions declare only the leading parameters that they use,
// which the C calling convention allows. build.py adds the functions that need only succeed.
#pragma once

#include <cstddef>
#include <cstdlib>

#include "driver_types.h"

// Return the number in an environment variable. node.py sets all of them.
inline double setting(const char* name) {
    const char* value = getenv(name);
    return value ? atof(value) : 0;
}

// Store an error for cudaGetLastError, and return it.
int fail(cudaError_t error);

// Whether this thread is capturing a graph.
bool is_capturing();

// The host waits for the device. That fails during a capture, and invalidates it.
int wait_for_device();

// Complete the asynchronous copies to pinned memory.
void finish_copies();

extern "C" {
// Store a new opaque handle, such as a stream or a module.
int null_cuda_handle(void** handle);
int cudaGetDevice(int* device);
}
