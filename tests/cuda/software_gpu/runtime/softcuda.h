// The state and the helpers that the files of the software GPU share. ../__init__.py describes its rules.
//
// Comments that begin with "CUDA:" name the section of NVIDIA's Runtime API reference from which a rule is taken.
#pragma once

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <cstdio>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <thread>
#include <unordered_map>
#include <vector>

using Work = std::function<void()>;
using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;

// A captured graph: a list of work, in the order of its launch.
struct CUgraph_st {
  std::vector<Work> work;
  std::vector<cudaStream_t> streams;
  std::thread::id owner;
  cudaStreamCaptureMode mode;
  unsigned long long id;
  bool is_invalid = false;
};

// A stream is a queue with its own thread. A position counts the work that was launched in it.
struct CUstream_st {
  int device = 0;
  int priority = 0;
  std::mutex mutex;
  std::condition_variable changed;
  std::deque<std::pair<Clock::time_point, Work>> queue;
  uint64_t wanted = 0;  // the thread runs nothing beyond this position
  std::atomic<uint64_t> launched{0};
  std::atomic<uint64_t> done{0};
  cudaGraph_t capture = nullptr;
};

namespace softcuda {

constexpr int DEVICES = 2;
constexpr size_t MIB = 1 << 20;
constexpr size_t PAGE_BYTES = 4096;
constexpr size_t GRANULE_BYTES = 2 * MIB;
constexpr int CLOCK_MHZ = 1980;

// Device addresses begin at DEVICE_BASE, and are never mapped. Their bytes are SHADOW_OFFSET higher.
constexpr uintptr_t DEVICE_BASE = 0x200000000000;
constexpr uintptr_t SHADOW_OFFSET = 0x100000000000;

struct PhysicalMemory;

struct Range {
  size_t size;
  int device;
  unsigned flags = 0;
  PhysicalMemory* physical = nullptr;
};

using Ranges = std::map<uintptr_t, Range>;

// Each process has its own GPUs.
struct State {
  std::mutex mutex;
  Ranges device_memory;
  Ranges pinned_memory;
  uintptr_t next_address = DEVICE_BASE;
  size_t used_bytes[DEVICES] = {};
  size_t registered_bytes = 0;
  bool has_context[DEVICES] = {};
  CUstream_st default_streams[DEVICES];
  std::vector<cudaStream_t> streams;
  std::set<cudaGraph_t> captures;
  std::unordered_map<const void*, const char*> kernel_names;
  std::map<std::string, long> counts;
  pid_t owner = 0;
};

// Access to the state, for as long as this object lives.
class LockedState {
 public:
  State* operator->() { return &state(); }

 private:
  // Libraries register their kernels before static objects are constructed, and streams outlive those.
  static State& state() {
    static State* only = new State;
    return *only;
  }

  Lock lock_{state().mutex};
};

inline thread_local int current_device = 0;
inline thread_local bool has_current_context = false;
inline thread_local cudaError_t last_error = cudaSuccess;

// In a dry run, torch's host code allocates and checks, but moves no bytes: see ../operators.cpp.
inline thread_local bool is_dry_run = false;
inline thread_local bool has_dry_run_read = false;

inline bool is_main_thread() { return gettid() == getpid(); }

inline bool is_device_address(const void* address) { return (uintptr_t)address - DEVICE_BASE < SHADOW_OFFSET; }

inline char* bytes_of(const void* address) { return (char*)address + (is_device_address(address) ? SHADOW_OFFSET : 0); }

inline size_t in_granules(size_t size) { return (size + GRANULE_BYTES - 1) / GRANULE_BYTES * GRANULE_BYTES; }

// process.cpp
long setting(const char* variable, long fallback);
long count(const std::string& name, long more = 1);
void log_once(const std::string& message);
cudaError_t refuse(cudaError_t error, const std::string& why);
void need_context(int device = current_device);

// memory.cpp
size_t total_bytes();
size_t free_bytes(LockedState& state, int device);
uintptr_t reserve_addresses(LockedState& state, size_t size);
Ranges::value_type* find_range(Ranges& ranges, const void* address);

// streams.cpp
cudaStream_t resolve(cudaStream_t stream);
uint64_t enqueue(cudaStream_t stream, Work work, bool is_late = true);
void wait_for_device(int device);

// graphs.cpp
cudaError_t refuse_during_capture(const char* function);

}  // namespace softcuda
