// Allocations and copies. Device memory is counted against the device's size.
#include <sys/mman.h>
#include <sys/resource.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "device.h"

namespace {

struct Block {
    size_t size;
    cudaMemoryType type;
};

struct PendingCopy {
    char* target;
    std::string bytes;
};

using Lock = std::lock_guard<std::recursive_mutex>;

constexpr int READ_WRITE = PROT_READ | PROT_WRITE;
constexpr size_t PAGE_BYTES = 2 << 20;
// Values of CUpointer_attribute.
constexpr int MEMORY_TYPE = 2;
constexpr int DEVICE_POINTER = 3;

const size_t total_bytes = setting("NULL_CUDA_BYTES");
const size_t max_bytes = setting("NULL_CUDA_ALLOCATABLE_BYTES");
size_t used_bytes;
// Never destroyed, since other libraries free memory while the process exits.
auto& blocks = *new std::map<char*, Block>;
auto& pending = *new std::vector<PendingCopy>;
auto& mutex = *new std::recursive_mutex;
thread_local bool skips_writes;

// Code that reads the result of a kernel that never ran can ask for any size, and must not take the node down.
__attribute__((constructor)) void limit_cpu_memory() {
    rlimit limit;
    getrlimit(RLIMIT_DATA, &limit);
    limit.rlim_cur = std::min<rlim_t>(limit.rlim_max, setting("NULL_CUDA_CPU_BYTES"));
    setrlimit(RLIMIT_DATA, &limit);
}

char* map_pages(void* address, size_t size, int protection) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | (address ? MAP_FIXED : 0);
    void* pages = mmap(address, size, protection, flags, -1, 0);
    return pages == MAP_FAILED ? nullptr : static_cast<char*>(pages);
}

bool take(size_t size) {
    Lock lock(mutex);
    if (used_bytes + size > max_bytes) return false;
    used_bytes += size;
    return true;
}

int allocate(char** pointer, size_t size, cudaMemoryType type, int protection) {
    Lock lock(mutex);
    *pointer = map_pages(nullptr, size + 1, protection);  // mmap rejects a size of 0
    if (!*pointer) return fail(cudaErrorMemoryAllocation);
    blocks[*pointer] = {size, type};
    return 0;
}

Block release(char* pointer) {
    Lock lock(mutex);
    finish_copies();
    Block block = blocks.at(pointer);
    blocks.erase(pointer);
    munmap(pointer, block.size + 1);
    return block;
}

cudaMemoryType type_of(char* pointer) {
    Lock lock(mutex);
    auto next = blocks.upper_bound(pointer);
    if (next == blocks.begin()) return cudaMemoryTypeUnregistered;
    auto& [start, block] = *std::prev(next);
    return pointer < start + block.size ? block.type : cudaMemoryTypeUnregistered;
}

bool awaits_copy(char* start, size_t size) {
    return std::any_of(pending.begin(), pending.end(), [&](const PendingCopy& copy) {
        return copy.target < start + size && start < copy.target + copy.bytes.size();
    });
}

}  // namespace

void finish_copies() {
    Lock lock(mutex);
    for (auto& copy : pending) memcpy(copy.target, copy.bytes.data(), copy.bytes.size());
    pending.clear();
}

extern "C" {

// While values.py runs an operation's host code, copies must leave its inputs alone, as the kernels do.
void null_cuda_skip_writes(bool skips) { skips_writes = skips; }

// --- the runtime's allocations

int cudaMalloc(char** pointer, size_t size) {
    if (!take(size)) return fail(cudaErrorMemoryAllocation);
    return allocate(pointer, size, cudaMemoryTypeDevice, READ_WRITE);
}

int cudaFree(char* pointer) {
    Lock lock(mutex);
    if (pointer) used_bytes -= release(pointer).size;
    return 0;
}

int cudaHostAlloc(char** pointer, size_t size) { return allocate(pointer, size, cudaMemoryTypeHost, READ_WRITE); }

int cudaFreeHost(char* pointer) {
    if (pointer) release(pointer);
    return 0;
}

int cudaMemGetInfo(size_t* free, size_t* total) {
    *free = total_bytes - used_bytes;
    *total = total_bytes;
    return 0;
}

// --- virtual memory, for torch's expandable segments. The handle of an allocation is its size.

int cuMemAddressReserve(char** pointer, size_t size) { return allocate(pointer, size, cudaMemoryTypeDevice, PROT_NONE); }

int cuMemAddressFree(char* pointer) {
    release(pointer);
    return 0;
}

int cuMemCreate(size_t* handle, size_t size) {
    *handle = size;
    return take(size) ? 0 : cudaErrorMemoryAllocation;
}

int cuMemRelease(size_t handle) {
    Lock lock(mutex);
    used_bytes -= handle;
    return 0;
}

int cuMemMap(void* pointer, size_t size) { return map_pages(pointer, size, READ_WRITE) ? 0 : cudaErrorMemoryAllocation; }

int cuMemUnmap(void* pointer, size_t size) { return map_pages(pointer, size, PROT_NONE) ? 0 : cudaErrorInvalidValue; }

int cuMemGetAllocationGranularity(size_t* size) {
    *size = PAGE_BYTES;
    return 0;
}

// --- copies

// A copy to pinned memory arrives only when the host waits, so code that reads it earlier gets wrong values.
int cudaMemcpyAsync(char* target, char* source, size_t size, cudaMemcpyKind kind) {
    Lock lock(mutex);
    if (skips_writes || is_capturing()) {
        // Host code may read back a small result, such as a count or an error flag.
        if (kind == cudaMemcpyDeviceToHost && size <= PAGE_BYTES) memset(target, 0, size);
    } else if (kind == cudaMemcpyDeviceToHost && type_of(target) == cudaMemoryTypeHost) {
        pending.push_back({target, std::string(source, size)});
    } else {
        if (awaits_copy(source, size)) finish_copies();
        memmove(target, source, size);
    }
    return 0;
}

int cudaMemcpy(char* target, char* source, size_t size, cudaMemcpyKind kind) {
    cudaMemcpyAsync(target, source, size, kind);
    return wait_for_device();
}

int cudaMemsetAsync(void* target, int value, size_t size) {
    if (!skips_writes && !is_capturing()) memset(target, value, size);
    return 0;
}

// --- where a pointer points

int cudaPointerGetAttributes(cudaPointerAttributes* attributes, char* pointer) {
    attributes->type = type_of(pointer);
    attributes->devicePointer = pointer;
    attributes->hostPointer = pointer;
    return cudaGetDevice(&attributes->device);
}

// Triton's launcher asks this in order to reject CPU tensors.
int cuPointerGetAttribute(void** result, int, char* pointer) {
    *result = pointer;
    return type_of(pointer) == cudaMemoryTypeUnregistered ? cudaErrorInvalidValue : 0;
}

int cuPointerGetAttributes(unsigned count, int* attributes, void** results, char* pointer) {
    for (unsigned i = 0; i < count; i++) {
        if (attributes[i] == DEVICE_POINTER) *static_cast<void**>(results[i]) = pointer;
        if (attributes[i] == MEMORY_TYPE) *static_cast<int*>(results[i]) = type_of(pointer);
    }
    return 0;
}

}  // extern "C"
