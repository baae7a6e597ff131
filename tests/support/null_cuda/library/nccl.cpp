// NCCL's collectives, through shared memory. Each call returns when it is complete.
//
// Ranks whose calls differ in kind, size or dtype abort, where real ones would hang or mix up their data.
#include <fcntl.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <climits>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <vector>

namespace {

enum Result { SUCCESS = 0, CUDA_ERROR = 1, SYSTEM_ERROR = 2, INVALID_USAGE = 5 };
enum Operator { SUM, PRODUCT, MAXIMUM, MINIMUM, MEAN };  // ncclRedOp_t
enum Kind { ALL_REDUCE, REDUCE, REDUCE_SCATTER, BROADCAST, ALL_GATHER, ALL_TO_ALL, SPLIT };

constexpr int MAX_RANKS = 64;
constexpr size_t SLOT_BYTES = size_t(1) << 30;  // only the pages that are written take memory
constexpr size_t DTYPE_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};  // by ncclDataType_t

constexpr int BFLOAT16 = 9;

const char* last_error = "";

struct Call {
    Kind kind;
    size_t count;
    int dtype;
};

// Successive calls alternate between two sets of slots, so a rank never overwrites what a slower one still reads.
struct alignas(4096) Header {
    std::atomic<uint32_t> num_arrived;
    Call calls[2][MAX_RANKS];
};

[[noreturn]] void stop(const char* reason) {
    fprintf(stderr, "null device: %s\n", reason);
    abort();
}

struct Communicator {
    Header* header;
    int size;
    int rank;
    uint32_t num_barriers = 0;
    int turn = 0;

    char* slot(int of_rank) const { return reinterpret_cast<char*>(header + 1) + (turn * size + of_rank) * SLOT_BYTES; }

    void barrier() {
        uint32_t all = ++num_barriers * size;
        if (++header->num_arrived == all) syscall(SYS_futex, &header->num_arrived, FUTEX_WAKE, INT_MAX);
        for (uint32_t seen; (seen = header->num_arrived) < all;) {
            syscall(SYS_futex, &header->num_arrived, FUTEX_WAIT, seen, nullptr);
        }
    }

    // Put this rank's data, if it has any, into its slot, and wait until all ranks have done so.
    void exchange(Call call, const void* data) {
        size_t num_bytes = call.count * DTYPE_BYTES[call.dtype];
        if (num_bytes > SLOT_BYTES) stop("a collective is too large");
        turn = 1 - turn;
        if (data) memcpy(slot(rank), data, num_bytes);
        header->calls[turn][rank] = call;
        barrier();
        Call first = header->calls[turn][0];
        if (first.kind != call.kind || first.count != call.count || first.dtype != call.dtype) {
            stop("the ranks' collectives differ");
        }
    }
};

struct Bfloat16 {
    uint16_t bits;

    explicit Bfloat16(float value) {
        uint32_t wide;
        memcpy(&wide, &value, sizeof wide);
        bits = value != value ? 0x7fc0 : (wide + 0x7fff + (wide >> 16 & 1)) >> 16;  // ties round to even
    }

    explicit operator float() const {
        uint32_t wide = uint32_t(bits) << 16;
        float value;
        memcpy(&value, &wide, sizeof value);
        return value;
    }
};

template <class Number>
Number combine(Number a, Number b, Operator op) {
    switch (op) {
        case PRODUCT: return a * b;
        case MAXIMUM: return std::max(a, b);
        case MINIMUM: return std::min(a, b);
        default: return a + b;
    }
}

// Reduce `count` elements of all slots, from element `first` on, computing in the type Wide.
template <class Stored, class Wide = Stored>
void reduce_as(const Communicator& ranks, void* target, size_t first, size_t count, Operator op) {
    for (size_t i = 0; i < count; i++) {
        Wide result = Wide(reinterpret_cast<Stored*>(ranks.slot(0))[first + i]);
        for (int rank = 1; rank < ranks.size; rank++) {
            result = combine(result, Wide(reinterpret_cast<Stored*>(ranks.slot(rank))[first + i]), op);
        }
        static_cast<Stored*>(target)[i] = Stored(op == MEAN ? result / ranks.size : result);
    }
}

constexpr decltype(&reduce_as<int>) REDUCE_AS[] = {  // by ncclDataType_t
    reduce_as<int8_t>,          reduce_as<uint8_t>, reduce_as<int32_t>, reduce_as<uint32_t>,
    reduce_as<int64_t>,         reduce_as<uint64_t>,
    reduce_as<_Float16, float>, reduce_as<float>,   reduce_as<double>,  reduce_as<Bfloat16, float>,
};

}  // namespace

extern "C" {

// --- communicators. Their id is the path of a file in the memory of rank 0.

struct UniqueId {
    char path[128];
};

int ncclGetUniqueId(UniqueId* id) {
    snprintf(id->path, sizeof id->path, "/proc/%d/fd/%d", getpid(), memfd_create("nccl", MFD_CLOEXEC));
    return SUCCESS;
}

int ncclCommInitRankConfig(Communicator** result, int size, UniqueId id, int rank) {
    size_t num_bytes = sizeof(Header) + 2 * size * SLOT_BYTES;
    int file = open(id.path, O_RDWR);
    if (file < 0 || ftruncate(file, num_bytes)) return SYSTEM_ERROR;
    void* shared = mmap(nullptr, num_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (shared == MAP_FAILED) return SYSTEM_ERROR;
    *result = new Communicator{static_cast<Header*>(shared), size, rank};
    (*result)->barrier();
    return SUCCESS;
}

// The ranks of each color get a communicator, in the order of their keys. Those with a negative color get none.
int ncclCommSplit(Communicator* ranks, int color, int key, Communicator** result) {
    struct Member {
        int color;
        int key;
        int rank;
        UniqueId id;
    };
    Member own{color, key, ranks->rank};
    ncclGetUniqueId(&own.id);
    ranks->exchange({SPLIT, sizeof own, 0}, &own);
    *result = nullptr;
    if (color < 0) return SUCCESS;
    std::vector<Member> members;
    for (int rank = 0; rank < ranks->size; rank++) {
        Member member = *reinterpret_cast<Member*>(ranks->slot(rank));
        if (member.color == color) members.push_back(member);
    }
    std::stable_sort(members.begin(), members.end(), [](Member a, Member b) { return a.key < b.key; });
    auto place = std::find_if(members.begin(), members.end(), [&](Member member) { return member.rank == own.rank; });
    return ncclCommInitRankConfig(result, members.size(), members[0].id, place - members.begin());
}

int ncclCommUserRank(Communicator* ranks, int* rank) {
    *rank = ranks->rank;
    return SUCCESS;
}

int ncclCommGetAsyncError(Communicator*, int* error) {
    *error = SUCCESS;
    return SUCCESS;
}

int ncclCommCount(Communicator* ranks, int* size) {
    *size = ranks->size;
    return SUCCESS;
}

const char* ncclGetLastError(Communicator*) { return last_error; }

// --- collectives

int ncclAllReduce(void* source, void* target, size_t count, int dtype, Operator op, Communicator* ranks) {
    if (dtype == BFLOAT16 && unlink(getenv("NULL_CUDA_NCCL_FAILURE")) == 0) {
        last_error = "Cuda failure 2 'out of memory'";
        return CUDA_ERROR;
    }
    ranks->exchange({ALL_REDUCE, count, dtype}, source);
    REDUCE_AS[dtype](*ranks, target, 0, count, op);
    return SUCCESS;
}

int ncclReduce(void* source, void* target, size_t count, int dtype, Operator op, int root, Communicator* ranks) {
    ranks->exchange({REDUCE, count, dtype}, source);
    if (ranks->rank == root) REDUCE_AS[dtype](*ranks, target, 0, count, op);
    return SUCCESS;
}

int ncclReduceScatter(void* source, void* target, size_t count, int dtype, Operator op, Communicator* ranks) {
    ranks->exchange({REDUCE_SCATTER, count * ranks->size, dtype}, source);
    REDUCE_AS[dtype](*ranks, target, count * ranks->rank, count, op);
    return SUCCESS;
}

int ncclBroadcast(void* source, void* target, size_t count, int dtype, int root, Communicator* ranks) {
    ranks->exchange({BROADCAST, count, dtype}, ranks->rank == root ? source : nullptr);
    memcpy(target, ranks->slot(root), count * DTYPE_BYTES[dtype]);
    return SUCCESS;
}

int ncclBcast(void* buffer, size_t count, int dtype, int root, Communicator* ranks) {
    return ncclBroadcast(buffer, buffer, count, dtype, root, ranks);
}

int ncclAllGather(void* source, char* target, size_t count, int dtype, Communicator* ranks) {
    ranks->exchange({ALL_GATHER, count, dtype}, source);
    size_t part = count * DTYPE_BYTES[dtype];
    for (int rank = 0; rank < ranks->size; rank++) memcpy(target + rank * part, ranks->slot(rank), part);
    return SUCCESS;
}

int ncclAlltoAll(void* source, char* target, size_t count, int dtype, Communicator* ranks) {
    ranks->exchange({ALL_TO_ALL, count * ranks->size, dtype}, source);
    size_t part = count * DTYPE_BYTES[dtype];
    for (int rank = 0; rank < ranks->size; rank++) {
        memcpy(target + rank * part, ranks->slot(rank) + ranks->rank * part, part);
    }
    return SUCCESS;
}

// --- not implemented. These must not succeed without moving their data.

int ncclSend() { return INVALID_USAGE; }

int ncclRecv() { return INVALID_USAGE; }

int ncclGather() { return INVALID_USAGE; }

int ncclScatter() { return INVALID_USAGE; }

int ncclAllReduceConfig() { return INVALID_USAGE; }

int ncclReduceConfig() { return INVALID_USAGE; }

int ncclReduceScatterConfig() { return INVALID_USAGE; }

int ncclBroadcastConfig() { return INVALID_USAGE; }

int ncclAllGatherConfig() { return INVALID_USAGE; }

int ncclAlltoAllConfig() { return INVALID_USAGE; }

int ncclGatherConfig() { return INVALID_USAGE; }

}  // extern "C"
