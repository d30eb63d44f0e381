// The driver API. vLLM uses its virtual memory for sleep mode, and to extend the KV cache after the warm-up.
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>

#include "softcuda.h"

// An allocation of cuMemCreate: a range of physical_file().
struct softcuda::PhysicalMemory {
  size_t size;
  int device;
  off_t offset;
  int references = 1;
};

using namespace softcuda;

namespace {

int physical_file() {
  static int file = [] {
    int created = memfd_create("softcuda", MFD_CLOEXEC);
    if (ftruncate(created, SHADOW_OFFSET)) abort();
    return created;
  }();
  return file;
}

// The memory is freed with its handle and its last mapping (the Driver API's cuMemRelease).
void release(LockedState& state, PhysicalMemory* physical) {
  physical->references--;
  if (physical->references) return;

  fallocate(physical_file(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, physical->offset, physical->size);
  state->used_bytes[physical->device] -= physical->size;
  delete physical;
}

// cuda.h renames many functions to their second version. That of cuCtxGetDevice is a function of its own.
void* entry_point(const std::string& name) {
  void* second = name == "cuCtxGetDevice" ? nullptr : dlsym(RTLD_DEFAULT, (name + "_v2").c_str());
  return second ? second : dlsym(RTLD_DEFAULT, name.c_str());
}

CUcontext context_of(long device) { return (CUcontext)(device + 1); }

}  // namespace

extern "C" {

cudaError_t cudaGetDriverEntryPoint(const char* name, void** function, unsigned long long,
                                    cudaDriverEntryPointQueryResult* result) {
  *function = entry_point(name);
  if (result) *result = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  return cudaGetDriverEntryPoint(name, function, 0, result);
}

CUresult cuGetProcAddress(const char* name, void** function, int, cuuint64_t, CUdriverProcAddressQueryResult* result) {
  return (CUresult)cudaGetDriverEntryPoint(name, function, 0, (cudaDriverEntryPointQueryResult*)result);
}

// --- what the runtime has, too ---

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }

CUresult cuDriverGetVersion(int* version) { return (CUresult)cudaDriverGetVersion(version); }

CUresult cuDeviceGetCount(int* devices) { return (CUresult)cudaGetDeviceCount(devices); }

CUresult cuCtxGetDevice(CUdevice* device) { return (CUresult)cudaGetDevice(device); }

CUresult cuCtxSynchronize() { return (CUresult)cudaDeviceSynchronize(); }

CUresult cuMemGetInfo(size_t* free, size_t* total) { return (CUresult)cudaMemGetInfo(free, total); }

CUresult cuGetErrorString(CUresult error, const char** text) {
  *text = cudaGetErrorString((cudaError_t)error);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute which, CUdevice device) {
  return (CUresult)cudaDeviceGetAttribute(value, (cudaDeviceAttr)which, device);
}

CUresult cuMemsetD8(CUdeviceptr address, unsigned char value, size_t size) {
  return (CUresult)cudaMemset((void*)address, value, size);
}

CUresult cuMemcpyBatchAsync(CUdeviceptr* targets, CUdeviceptr* sources, size_t* sizes, size_t copies,
                            CUmemcpyAttributes*, size_t*, size_t, CUstream stream) {
  return (CUresult)cudaMemcpyBatchAsync((void**)targets, (void**)sources, sizes, copies, nullptr, nullptr, 0, stream);
}

// --- contexts ---

CUresult cuDeviceGet(CUdevice* device, int index) {
  *device = index;
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = LockedState()->has_context[device];
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  need_context(device);
  *context = context_of(device);
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = has_current_context ? context_of(current_device) : nullptr;
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
  has_current_context = context != nullptr;
  if (context) current_device = (long)context - 1;
  return CUDA_SUCCESS;
}

// --- virtual memory ---

CUresult cuMemGetAllocationGranularity(size_t* size, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
  *size = GRANULE_BYTES;
  return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* address, size_t size, size_t, CUdeviceptr, unsigned long long) {
  LockedState state;
  *address = reserve_addresses(state, size);
  return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr, size_t) { return CUDA_SUCCESS; }

CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc*, size_t) { return CUDA_SUCCESS; }

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t size, const CUmemAllocationProp* properties,
                     unsigned long long) {
  LockedState state;
  int device = properties->location.id;
  if (size % GRANULE_BYTES) return CUDA_ERROR_INVALID_VALUE;
  if (size > free_bytes(state, device)) return CUDA_ERROR_OUT_OF_MEMORY;

  off_t offset = reserve_addresses(state, size) - DEVICE_BASE;
  *handle = (uintptr_t)new PhysicalMemory{size, device, offset};
  state->used_bytes[device] += size;
  return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  LockedState state;
  release(state, (PhysicalMemory*)handle);
  return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t, CUmemGenericAllocationHandle handle, unsigned long long) {
  auto physical = (PhysicalMemory*)handle;
  int flags = MAP_FIXED_NOREPLACE | MAP_SHARED;
  void* mapped = mmap(bytes_of((void*)address), size, PROT_READ | PROT_WRITE, flags, physical_file(), physical->offset);
  if (mapped == MAP_FAILED) return CUDA_ERROR_INVALID_VALUE;

  LockedState state;
  physical->references++;
  state->device_memory[address] = {size, physical->device, 0, physical};
  return CUDA_SUCCESS;
}

// It waits for no stream, so a copy that is still queued crashes the process.
CUresult cuMemUnmap(CUdeviceptr address, size_t size) {
  LockedState state;
  munmap(bytes_of((void*)address), size);

  auto range = state->device_memory.lower_bound(address);
  while (range != state->device_memory.end() && range->first < address + size) {
    release(state, range->second.physical);
    range = state->device_memory.erase(range);
  }
  return CUDA_SUCCESS;
}

}  // extern "C"
