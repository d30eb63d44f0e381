// What belongs to the process: settings, counters, errors, contexts, and the calls for ../operators.cpp and Python.
#include <fstream>
#include <utility>

#include "softcuda.h"

namespace softcuda {
namespace {

// A context took 534 MiB of an H100 (torchcomms, pull request 777).
constexpr size_t CONTEXT_BYTES = 534 * MIB;
constexpr long HOST_MIB_DEFAULT = 4096;

size_t resident_bytes() {
  size_t virtual_pages = 0;
  size_t resident_pages = 0;
  std::ifstream("/proc/self/statm") >> virtual_pages >> resident_pages;
  return resident_pages * PAGE_BYTES;
}

// The GPU may be larger than the host's memory. End the process if it writes to too much of it.
void limit_host_memory() {
  size_t limit_bytes = setting("SOFTCUDA_HOST_MIB", HOST_MIB_DEFAULT) * MIB;
  while (resident_bytes() < limit_bytes) {
    std::this_thread::sleep_for(std::chrono::milliseconds(100));
  }

  fputs("softcuda: FAILED: the process exceeds SOFTCUDA_HOST_MIB\n", stderr);
  _exit(1);
}

}  // namespace

long setting(const char* variable, long fallback) {
  const char* value = getenv(variable);
  return value ? atol(value) : fallback;
}

long count(const std::string& name, long more) { return LockedState()->counts[name] += more; }

void log_once(const std::string& message) {
  if (count(message) == 1) fprintf(stderr, "softcuda: %s\n", message.c_str());
}

cudaError_t refuse(cudaError_t error, const std::string& why) {
  log_once("REFUSED " + why);
  last_error = error;
  return error;
}

void need_context(int device) {
  has_current_context = true;

  LockedState state;
  if (state->owner && state->owner != getpid()) {
    fputs("softcuda: FAILED: CUDA is used after a fork\n", stderr);
    abort();
  }
  if (state->has_context[device]) return;
  if (!state->owner) std::thread(limit_host_memory).detach();

  state->owner = getpid();
  state->has_context[device] = true;
  state->used_bytes[device] += CONTEXT_BYTES;
  state->default_streams[device].device = device;
  state->streams.push_back(&state->default_streams[device]);
}

}  // namespace softcuda

using namespace softcuda;

extern "C" {

void softcuda_log_once(const char* message) { log_once(message); }

long softcuda_count(const char* name) { return count(name, 0); }

void* softcuda_bytes(const void* address) { return bytes_of(address); }

void softcuda_enqueue(cudaStream_t stream, Work* work) { enqueue(stream, std::move(*work)); }

bool softcuda_is_dry_run() { return is_dry_run; }

void softcuda_begin_dry_run() {
  is_dry_run = true;
  has_dry_run_read = false;
}

// Returns whether the dry run is valid. It is not if the host code has read from the GPU.
bool softcuda_end_dry_run() {
  is_dry_run = false;
  return !has_dry_run_read;
}

cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

cudaError_t cudaPeekAtLastError() { return last_error; }

const char* cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }

const char* cudaGetErrorString(cudaError_t error) {
  switch (error) {
    case cudaSuccess: return "no error";
    case cudaErrorInvalidValue: return "invalid argument";
    case cudaErrorMemoryAllocation: return "out of memory";
    default: return "refused by the software GPU";
  }
}

}  // extern "C"
