// Errors, waits, graph capture and kernel launches. All work is complete when it is queued.
#include <unistd.h>

#include <atomic>

#include "device.h"

namespace {

constexpr unsigned MAX_GRID_HEIGHT = 65535;  // and depth

struct Capture {
    void* stream;
    long id;
    bool is_invalid;
};

Capture capture;
std::atomic<long> num_handles;
thread_local bool has_capture;
thread_local int last_error;
thread_local dim3 next_grid;

int check_grid(dim3 grid) {
    bool is_valid = grid.x && grid.y && grid.z && grid.y <= MAX_GRID_HEIGHT && grid.z <= MAX_GRID_HEIGHT;
    return is_valid ? 0 : fail(cudaErrorInvalidConfiguration);
}

}  // namespace

int fail(cudaError_t error) {
    last_error = error;
    return error;
}

bool is_capturing() { return has_capture; }

int wait_for_device() {
    if (has_capture) {
        capture.is_invalid = true;
        return fail(cudaErrorStreamCaptureUnsupported);
    }
    finish_copies();
    return 0;
}

extern "C" {

int null_cuda_handle(void** handle) {
    *handle = reinterpret_cast<void*>(++num_handles << 8);  // torch expects the alignment of a pointer
    return 0;
}

// --- errors

int cudaPeekAtLastError() { return last_error; }

int cudaGetLastError() {
    int error = last_error;
    last_error = 0;
    return error;
}

const char* cudaGetErrorString(int error) {
    switch (error) {
        case cudaErrorMemoryAllocation: return "out of memory";
        case cudaErrorInvalidConfiguration: return "invalid grid";
        case cudaErrorInsufficientDriver: return "the driver is older than the runtime";
        case cudaErrorNoDevice: return "no device is visible";
        case cudaErrorStreamCaptureUnsupported: return "not permitted during a capture";
        case cudaErrorStreamCaptureInvalidated: return "the capture has failed";
        default: return "error of the null device";
    }
}

const char* cudaGetErrorName(int error) { return cudaGetErrorString(error); }

int cuGetErrorString(int error, const char** text) {
    *text = cudaGetErrorString(error);
    return 0;
}

// --- waits

int cudaStreamSynchronize() { return wait_for_device(); }

int cudaDeviceSynchronize() { return wait_for_device(); }

int cudaEventSynchronize() { return wait_for_device(); }

int cudaEventQuery() {
    // NCCL's watchdog polls from another thread, which would complete copies at random times.
    if (gettid() == getpid()) finish_copies();
    return 0;
}

int cudaEventElapsedTime(float* milliseconds) {
    *milliseconds = 20;  // so long that Inductor repeats a benchmark only a few times
    return 0;
}

// --- graphs. values.py records and replays their operations.

int cudaStreamBeginCapture(void* stream) {
    capture = {stream, capture.id + 1, false};
    has_capture = true;
    return 0;
}

int cudaStreamEndCapture(void*, void** graph) {
    capture.stream = nullptr;
    has_capture = false;
    *graph = nullptr;
    return capture.is_invalid ? fail(cudaErrorStreamCaptureInvalidated) : null_cuda_handle(graph);
}

int cudaStreamIsCapturing(void* stream, cudaStreamCaptureStatus* status) {
    if (!stream || stream != capture.stream) {
        *status = cudaStreamCaptureStatusNone;
    } else {
        *status = capture.is_invalid ? cudaStreamCaptureStatusInvalidated : cudaStreamCaptureStatusActive;
    }
    return 0;
}

int cudaStreamGetCaptureInfo(void* stream, cudaStreamCaptureStatus* status, long* id, void** graph) {
    if (id) *id = capture.id;
    if (graph) *graph = &capture;
    return cudaStreamIsCapturing(stream, status);
}

int cudaGraphGetNodes(void*, void*, size_t* count) {
    *count = 1;  // torch warns of an empty graph
    return 0;
}

// --- launches

int __cudaPushCallConfiguration(dim3 grid) {
    next_grid = grid;
    return 0;
}

int __cudaPopCallConfiguration(dim3* grid) {
    *grid = next_grid;
    return 0;
}

int __cudaLaunchKernel(void*, dim3 grid) { return check_grid(grid); }

int cudaLaunchKernel(void*, dim3 grid) { return check_grid(grid); }

}  // extern "C"
