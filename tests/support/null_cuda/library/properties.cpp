// What the devices and their driver report. The numbers are those of an A100 (sm_80) or an H100 (sm_90).
#include <dlfcn.h>

#include <algorithm>
#include <cstring>
#include <string>

#include "device.h"

namespace {

constexpr int RUNTIME_VERSION = 13000;
constexpr int MAX_THREADS = 1024;  // of a block
constexpr int NUM_REGISTERS = 65536;
constexpr int SHARED_BYTES = 49152;  // of a block that does not ask for more
constexpr int BUS_WIDTH = 5120;
// Values of CUfunction_attribute.
constexpr int FUNCTION_MAX_THREADS = 0;
constexpr int FUNCTION_NUM_REGISTERS = 4;

const int architecture = setting("NULL_CUDA_ARCHITECTURE");
const int driver_version = setting("NULL_CUDA_DRIVER_VERSION");
const int max_shared_bytes = architecture == 90 ? 232448 : 166912;
const int num_processors = architecture == 90 ? 132 : 108;
thread_local int current_device;

int num_visible() {
    int count = setting("NULL_CUDA_GPUS");
    const char* variable = getenv("CUDA_VISIBLE_DEVICES");
    if (!variable) return count;
    std::string listed = variable;
    return listed.empty() ? 0 : std::min<int>(count, 1 + std::count(listed.begin(), listed.end(), ','));
}

int attribute_value(int attribute) {
    switch (attribute) {
        case cudaDevAttrMaxThreadsPerBlock: return MAX_THREADS;
        case cudaDevAttrMaxGridDimX: return 2147483647;
        case cudaDevAttrMaxGridDimY:
        case cudaDevAttrMaxGridDimZ: return 65535;
        case cudaDevAttrMaxSharedMemoryPerBlock: return SHARED_BYTES;
        case cudaDevAttrWarpSize: return 32;
        case cudaDevAttrMaxRegistersPerBlock:
        case cudaDevAttrMaxRegistersPerMultiprocessor: return NUM_REGISTERS;
        case cudaDevAttrClockRate: return 1500000;
        case cudaDevAttrMultiProcessorCount: return num_processors;
        case cudaDevAttrMemoryClockRate: return 2619000;
        case cudaDevAttrGlobalMemoryBusWidth: return BUS_WIDTH;
        case cudaDevAttrMaxThreadsPerMultiProcessor: return 2048;
        case cudaDevAttrComputeCapabilityMajor: return architecture / 10;
        case cudaDevAttrComputeCapabilityMinor: return architecture % 10;
        case cudaDevAttrMaxSharedMemoryPerMultiprocessor:
        case cudaDevAttrMaxSharedMemoryPerBlockOptin: return max_shared_bytes;
        case 102: return 1;  // the driver's attribute for virtual memory management
        default: return 0;
    }
}

int report(int* result, int value) {
    *result = value;
    return 0;
}

}  // namespace

extern "C" {

// --- the driver. NVML counts the devices even where the runtime cannot start.

int cudaDriverGetVersion(int* version) { return report(version, driver_version); }

int cuDriverGetVersion(int* version) { return report(version, driver_version); }

int cudaRuntimeGetVersion(int* version) { return report(version, RUNTIME_VERSION); }

int cudaGetDeviceCount(int* count) {
    *count = num_visible();
    if (driver_version < RUNTIME_VERSION) return fail(cudaErrorInsufficientDriver);
    return *count ? 0 : fail(cudaErrorNoDevice);
}

int cuDeviceGetCount(int* count) { return report(count, num_visible()); }

int nvmlDeviceGetCount_v2(int* count) { return report(count, setting("NULL_CUDA_GPUS")); }

int nvmlDeviceGetComputeRunningProcesses(void*, int* count) { return report(count, 0); }

int cudaGetDriverEntryPointByVersion(char* name, void** function, int, long, int* is_missing) {
    *function = dlsym(RTLD_DEFAULT, name);
    if (is_missing) *is_missing = !*function;
    return 0;
}

// --- the current device

int cudaSetDevice(int device) {
    if (device >= num_visible()) return fail(cudaErrorInvalidDevice);
    current_device = device;
    return 0;
}

int cudaGetDevice(int* device) { return report(device, current_device); }

int cuCtxGetDevice(int* device) { return report(device, current_device); }

int cuDeviceGet(int* device, int index) { return report(device, index); }

int cuDevicePrimaryCtxGetState(int device, int*, int* is_active) { return report(is_active, device == current_device); }

// --- limits

int cudaDeviceGetAttribute(int* value, int attribute) { return report(value, attribute_value(attribute)); }

int cuDeviceGetAttribute(int* value, int attribute) { return report(value, attribute_value(attribute)); }

int cudaGetDeviceProperties(cudaDeviceProp* properties) {
    *properties = {};
    strcpy(properties->name, "null device");
    properties->major = attribute_value(cudaDevAttrComputeCapabilityMajor);
    properties->minor = attribute_value(cudaDevAttrComputeCapabilityMinor);
    properties->totalGlobalMem = setting("NULL_CUDA_BYTES");
    properties->multiProcessorCount = num_processors;
    properties->warpSize = attribute_value(cudaDevAttrWarpSize);
    properties->maxThreadsPerMultiProcessor = attribute_value(cudaDevAttrMaxThreadsPerMultiProcessor);
    properties->maxBlocksPerMultiProcessor = 32;
    properties->maxThreadsPerBlock = MAX_THREADS;
    properties->maxThreadsDim[0] = MAX_THREADS;
    properties->maxThreadsDim[1] = MAX_THREADS;
    properties->maxThreadsDim[2] = 64;
    properties->maxGridSize[0] = attribute_value(cudaDevAttrMaxGridDimX);
    properties->maxGridSize[1] = attribute_value(cudaDevAttrMaxGridDimY);
    properties->maxGridSize[2] = attribute_value(cudaDevAttrMaxGridDimZ);
    properties->regsPerBlock = NUM_REGISTERS;
    properties->regsPerMultiprocessor = NUM_REGISTERS;
    properties->sharedMemPerBlock = SHARED_BYTES;
    properties->sharedMemPerBlockOptin = max_shared_bytes;
    properties->sharedMemPerMultiprocessor = max_shared_bytes;
    properties->l2CacheSize = 1 << 20;  // small, since Inductor's benchmarks allocate as much to flush it
    properties->memoryBusWidth = BUS_WIDTH;
    return 0;
}

int cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
    *least = 0;
    *greatest = -5;
    return 0;
}

// --- kernels

int cudaFuncGetAttributes(cudaFuncAttributes* attributes) {
    // Only the leading fields: the caller's struct may be of an older CUDA.
    memset(attributes, 0, offsetof(cudaFuncAttributes, preferredShmemCarveout) + sizeof(int));
    attributes->maxThreadsPerBlock = MAX_THREADS;
    attributes->numRegs = 32;
    attributes->ptxVersion = architecture;
    attributes->binaryVersion = architecture;
    return 0;
}

int cuFuncGetAttribute(int* value, int attribute) {
    if (attribute == FUNCTION_MAX_THREADS) return report(value, MAX_THREADS);
    return report(value, attribute == FUNCTION_NUM_REGISTERS ? 32 : 0);
}

int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* count) { return report(count, 2); }

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* num_found) {
    return report(num_found, 1);
}

}  // extern "C"
