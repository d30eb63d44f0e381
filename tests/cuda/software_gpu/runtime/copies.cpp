// Copies and fills.
#include <sys/mman.h>

#include "softcuda.h"

using namespace softcuda;

namespace {

// Why a copy cannot use this memory; null if it can. tests/support/cuda_runtime.py has the sources of these rules.
const char* copy_error(const void* address, size_t size, bool is_target) {
  LockedState state;
  const char* last = (const char*)address + size - 1;
  if (is_device_address(address)) {
    bool is_mapped = find_range(state->device_memory, address) && find_range(state->device_memory, last);
    return is_mapped ? nullptr : "a copy of unmapped GPU memory";
  }

  auto pinned = find_range(state->pinned_memory, address);
  if (!pinned) return nullptr;
  if (pinned != find_range(state->pinned_memory, last)) return "a copy that leaves its registration";
  if (is_target && pinned->second.flags & cudaHostRegisterReadOnly) return "a copy into read-only memory";
  return nullptr;
}

bool is_pageable(const void* address) {
  return !is_device_address(address) && !find_range(LockedState()->pinned_memory, address);
}

// Counts the bytes that threads other than the engine's move over the bus.
void count_transfer(const void* target, const void* source, size_t size) {
  if (is_main_thread() || is_device_address(target) == is_device_address(source)) return;

  std::string memory = is_pageable(source) || is_pageable(target) ? "pageable" : "pinned";
  count(memory + (is_device_address(target) ? " up" : " down"), size);
}

// Zeroing returns whole pages to the kernel, so that a KV cache of 70 GiB takes only the memory that is written.
void fill(void* address, int value, size_t size) {
  char* start = bytes_of(address);
  if (value || size < MIB || !is_device_address(address)) {
    memset(start, value, size);
    return;
  }

  size_t head = -(uintptr_t)start % PAGE_BYTES;
  size_t middle = (size - head) / PAGE_BYTES * PAGE_BYTES;
  memset(start, 0, head);
  if (madvise(start + head, middle, MADV_REMOVE) && madvise(start + head, middle, MADV_DONTNEED)) abort();
  memset(start + head + middle, 0, size - head - middle);
}

}  // namespace

extern "C" {

// CUDA: API synchronization behavior. A pageable source is staged at once, and a pageable target is waited for.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  if (!size) return cudaSuccess;
  if (is_dry_run) {
    if (!is_device_address(target)) {
      has_dry_run_read = true;
      memset(target, 0, size);
    }
    return cudaSuccess;
  }

  if (auto why = copy_error(source, size, false)) return refuse(cudaErrorInvalidValue, why);
  if (auto why = copy_error(target, size, true)) return refuse(cudaErrorInvalidValue, why);
  count_transfer(target, source, size);

  if (is_pageable(source)) {
    enqueue(stream, [=, staged = std::string((const char*)source, size)] { staged.copy(bytes_of(target), size); });
  } else {
    enqueue(stream, [=] { memmove(bytes_of(target), bytes_of(source), size); });
  }
  return is_pageable(target) ? cudaStreamSynchronize(stream) : cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t size, cudaMemcpyKind kind) {
  if (auto error = cudaMemcpyAsync(target, source, size, kind, nullptr)) return error;
  return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t size, cudaStream_t stream) {
  return cudaMemcpyAsync(target, source, size, cudaMemcpyDefault, stream);
}

cudaError_t cudaMemcpy2DAsync(void* target, size_t target_pitch, const void* source, size_t source_pitch, size_t width,
                              size_t height, cudaMemcpyKind kind, cudaStream_t stream) {
  for (size_t row = 0; row < height; row++) {
    char* target_row = (char*)target + row * target_pitch;
    const char* source_row = (const char*)source + row * source_pitch;
    if (auto error = cudaMemcpyAsync(target_row, source_row, width, kind, stream)) return error;
  }
  return cudaSuccess;
}

// CUDA: cudaMemcpyBatchAsync. The stream must not be the legacy default stream.
cudaError_t cudaMemcpyBatchAsync(void* const* targets, const void* const* sources, const size_t* sizes, size_t copies,
                                 cudaMemcpyAttributes*, size_t*, size_t, cudaStream_t stream) {
  if (!stream || stream == cudaStreamLegacy) return refuse(cudaErrorInvalidValue, "a batch in the default stream");

  for (size_t index = 0; index < copies; index++) {
    auto error = cudaMemcpyAsync(targets[index], sources[index], sizes[index], cudaMemcpyDefault, stream);
    if (error) return error;
  }
  return cudaSuccess;
}

cudaError_t cudaMemsetAsync(void* address, int value, size_t size, cudaStream_t stream) {
  if (!is_dry_run) enqueue(stream, [=] { fill(address, value, size); });
  return cudaSuccess;
}

cudaError_t cudaMemset(void* address, int value, size_t size) { return cudaMemsetAsync(address, value, size, nullptr); }

}  // extern "C"
