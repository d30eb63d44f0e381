// Device memory, which is sparse host memory, and pinned host memory.
#include <sys/mman.h>

#include "softcuda.h"

namespace softcuda {
namespace {

constexpr long H100_MIB = 81559;
constexpr int SPARSE = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
// Page tables of registered memory are on the GPU, with 8 bytes for each page (NVIDIA's driver 595.45, uvm_mmu.c).
constexpr size_t PAGE_TABLE_ENTRY_BYTES = 8;

// Returns false if the range overlaps pinned memory.
bool add_registration(void* address, size_t size, unsigned flags) {
  LockedState state;
  uintptr_t start = (uintptr_t)address;
  auto next = state->pinned_memory.lower_bound(start);
  bool reaches_next = next != state->pinned_memory.end() && next->first < start + size;
  if (reaches_next || find_range(state->pinned_memory, address)) return false;

  state->pinned_memory[start] = {size, current_device, flags};
  state->registered_bytes += size;
  return true;
}

// Returns false if no registration begins at this address.
bool remove_registration(void* address) {
  LockedState state;
  auto removed = state->pinned_memory.extract((uintptr_t)address);
  if (removed.empty()) return false;

  state->registered_bytes -= removed.mapped().size;
  return true;
}

}  // namespace

size_t total_bytes() { return setting("SOFTCUDA_MEMORY_MIB", H100_MIB) * MIB; }

size_t free_bytes(LockedState& state, int device) {
  size_t used = state->used_bytes[device];
  if (state->has_context[device]) used += in_granules(state->registered_bytes / PAGE_BYTES * PAGE_TABLE_ENTRY_BYTES);
  return total_bytes() - std::min(used, total_bytes());
}

// Addresses are never reused, and have gaps between them, so that a stray access crashes.
uintptr_t reserve_addresses(LockedState& state, size_t size) {
  uintptr_t start = state->next_address + GRANULE_BYTES;
  state->next_address = start + in_granules(size);
  return start;
}

Ranges::value_type* find_range(Ranges& ranges, const void* address) {
  auto next = ranges.upper_bound((uintptr_t)address);
  if (next == ranges.begin()) return nullptr;

  auto& range = *std::prev(next);
  return (uintptr_t)address < range.first + range.second.size ? &range : nullptr;
}

}  // namespace softcuda

using namespace softcuda;

extern "C" {

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  need_context();

  LockedState state;
  *free = free_bytes(state, current_device);
  *total = total_bytes();
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** address, size_t size) {
  if (auto error = refuse_during_capture(__func__)) return error;
  need_context();

  LockedState state;
  if (in_granules(size) > free_bytes(state, current_device)) {
    last_error = cudaErrorMemoryAllocation;
    return last_error;
  }

  *address = (void*)reserve_addresses(state, size);
  mmap(bytes_of(*address), size, PROT_READ | PROT_WRITE, SPARSE | MAP_FIXED_NOREPLACE, -1, 0);
  madvise(bytes_of(*address), size, MADV_NOHUGEPAGE);

  state->device_memory[(uintptr_t)*address] = {size, current_device};
  state->used_bytes[current_device] += in_granules(size);
  return cudaSuccess;
}

// CUDA: cudaFree. It may synchronize the device, and torch's allocator relies on that.
cudaError_t cudaFree(void* address) {
  if (!address) {
    need_context();
    return cudaSuccess;
  }
  if (auto error = refuse_during_capture(__func__)) return error;

  Range range = LockedState()->device_memory.at((uintptr_t)address);
  wait_for_device(range.device);
  munmap(bytes_of(address), range.size);

  LockedState state;
  state->used_bytes[range.device] -= in_granules(range.size);
  state->device_memory.erase((uintptr_t)address);
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** address, size_t size, unsigned) {
  if (auto error = refuse_during_capture(__func__)) return error;
  need_context();

  size = std::max<size_t>(size, 1);
  *address = mmap(nullptr, size, PROT_READ | PROT_WRITE, SPARSE, -1, 0);
  LockedState()->pinned_memory[(uintptr_t)*address] = {size, current_device};
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* address) {
  wait_for_device(current_device);

  auto removed = LockedState()->pinned_memory.extract((uintptr_t)address);
  if (removed) munmap(address, removed.mapped().size);
  return cudaSuccess;
}

// CUDA: cudaHostRegister. Ranges must not overlap, and a read-only mapping needs cudaHostRegisterReadOnly.
cudaError_t cudaHostRegister(void* address, size_t size, unsigned flags) {
  if (auto error = refuse_during_capture(__func__)) return error;
  need_context();

  size_t offset = (uintptr_t)address % PAGE_BYTES;
  int populate = flags & cudaHostRegisterReadOnly ? MADV_POPULATE_READ : MADV_POPULATE_WRITE;
  if (!size || madvise((char*)address - offset, size + offset, populate))
    return refuse(cudaErrorInvalidValue, __func__);

  return add_registration(address, size, flags) ? cudaSuccess : refuse(cudaErrorHostMemoryAlreadyRegistered, __func__);
}

// CUDA: cudaHostUnregister. The address must be one that was given to cudaHostRegister.
cudaError_t cudaHostUnregister(void* address) {
  if (auto error = refuse_during_capture(__func__)) return error;
  need_context();

  return remove_registration(address) ? cudaSuccess : refuse(cudaErrorHostMemoryNotRegistered, __func__);
}

cudaError_t cudaHostGetDevicePointer(void** on_device, void* on_host, unsigned) {
  *on_device = on_host;
  if (find_range(LockedState()->pinned_memory, on_host)) return cudaSuccess;

  last_error = cudaErrorInvalidValue;
  return last_error;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  LockedState state;
  if (auto range = find_range(state->device_memory, address)) {
    *attributes = {cudaMemoryTypeDevice, range->second.device, (void*)address};
  } else if (auto range = find_range(state->pinned_memory, address)) {
    *attributes = {cudaMemoryTypeHost, range->second.device, (void*)address, (void*)address};
  } else {
    *attributes = {cudaMemoryTypeUnregistered, cudaInvalidDeviceId};
  }
  return cudaSuccess;
}

}  // extern "C"
