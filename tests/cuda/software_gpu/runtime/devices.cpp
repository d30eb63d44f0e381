// The GPUs as the runtime and NVML describe them: H100s, or with SOFTCUDA_MAJOR=10 the compute capability of B200s.
#include "softcuda.h"

using namespace softcuda;

namespace {

constexpr int NVML_SUCCESS = 0;

// The physical numbers of the GPUs that the runtime shows.
std::vector<int> visible_devices() {
  const char* listed = getenv("CUDA_VISIBLE_DEVICES");

  std::vector<int> devices;
  for (char digit : std::string(listed ? listed : "0,1")) {
    if (isdigit(digit) && digit - '0' < DEVICES) devices.push_back(digit - '0');
  }
  return devices;
}

int major_version() { return setting("SOFTCUDA_MAJOR", 9); }

const char* device_name() {
  return major_version() == 9 ? "NVIDIA H100 80GB HBM3 (software)" : "NVIDIA B200 (software)";
}

int attribute(int which) {
  switch (which) {
    case cudaDevAttrComputeCapabilityMajor: return major_version();
    case cudaDevAttrMultiProcessorCount: return 132;
    case cudaDevAttrClockRate: return CLOCK_MHZ * 1000;
    case cudaDevAttrWarpSize:
    case cudaDevAttrMaxBlocksPerMultiprocessor: return 32;
    case cudaDevAttrMaxThreadsPerBlock:
    case cudaDevAttrMaxBlockDimX:
    case cudaDevAttrMaxBlockDimY: return 1024;
    case cudaDevAttrMaxBlockDimZ: return 64;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return 2048;
    case cudaDevAttrMaxGridDimX: return INT32_MAX;
    case cudaDevAttrMaxGridDimY:
    case cudaDevAttrMaxGridDimZ: return 65535;
    case cudaDevAttrMaxSharedMemoryPerBlock: return 49152;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin:
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return 232448;
    case cudaDevAttrUnifiedAddressing:
    case cudaDevAttrCanMapHostMemory:
    case cudaDevAttrHostRegisterSupported:
    case cudaDevAttrCanUseHostPointerForRegisteredMem:
    case cudaDevAttrHostRegisterReadOnlySupported:
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED: return 1;
    default: return 0;
  }
}

}  // namespace

extern "C" {

cudaError_t cudaGetDeviceCount(int* devices) {
  *devices = visible_devices().size();
  return *devices ? cudaSuccess : cudaErrorNoDevice;
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return cudaSuccess;
}

// CUDA: cudaSetDevice. It applies to the calling thread, and initializes the device's primary context.
cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= (int)visible_devices().size()) return refuse(cudaErrorInvalidDevice, __func__);

  current_device = device;
  need_context();
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDA_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr which, int) {
  *value = attribute(which);
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 0;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* gpu, int device) {
  *gpu = {};
  strcpy(gpu->name, device_name());
  gpu->pciBusID = visible_devices().at(device);
  gpu->uuid.bytes[15] = gpu->pciBusID;
  gpu->major = major_version();

  gpu->multiProcessorCount = attribute(cudaDevAttrMultiProcessorCount);
  gpu->warpSize = attribute(cudaDevAttrWarpSize);
  gpu->maxBlocksPerMultiProcessor = attribute(cudaDevAttrMaxBlocksPerMultiprocessor);
  gpu->maxThreadsPerBlock = attribute(cudaDevAttrMaxThreadsPerBlock);
  gpu->maxThreadsPerMultiProcessor = attribute(cudaDevAttrMaxThreadsPerMultiProcessor);
  for (int axis = 0; axis < 3; axis++) {
    gpu->maxThreadsDim[axis] = attribute(cudaDevAttrMaxBlockDimX + axis);
    gpu->maxGridSize[axis] = attribute(cudaDevAttrMaxGridDimX + axis);
  }

  gpu->totalGlobalMem = total_bytes();
  gpu->regsPerBlock = 65536;
  gpu->regsPerMultiprocessor = 65536;
  gpu->sharedMemPerBlock = attribute(cudaDevAttrMaxSharedMemoryPerBlock);
  gpu->sharedMemPerBlockOptin = attribute(cudaDevAttrMaxSharedMemoryPerBlockOptin);
  gpu->sharedMemPerMultiprocessor = attribute(cudaDevAttrMaxSharedMemoryPerMultiprocessor);
  gpu->l2CacheSize = 50 * MIB;
  gpu->unifiedAddressing = 1;
  gpu->canMapHostMemory = 1;
  return cudaSuccess;
}

// --- NVML. A handle is the device's number plus one ---

int nvmlInit() { return NVML_SUCCESS; }

int nvmlInit_v2() { return NVML_SUCCESS; }

int nvmlInitWithFlags(unsigned) { return NVML_SUCCESS; }

int nvmlShutdown() { return NVML_SUCCESS; }

const char* nvmlErrorString(int) { return "not supported"; }

int nvmlSystemGetCudaDriverVersion_v2(int* version) { return cudaDriverGetVersion(version); }

int nvmlSystemGetDriverVersion(char* text, unsigned size) {
  snprintf(text, size, "595.45");
  return NVML_SUCCESS;
}

int nvmlDeviceGetCount_v2(unsigned* devices) {
  *devices = DEVICES;
  return NVML_SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, long* handle) {
  *handle = index + 1;
  return NVML_SUCCESS;
}

int nvmlDeviceGetHandleByPciBusId_v2(const char* address, long* handle) {
  int bus = atoi(strchr(address, ':') + 1);
  return nvmlDeviceGetHandleByIndex_v2(bus, handle);
}

int nvmlDeviceGetName(long, char* text, unsigned size) {
  snprintf(text, size, "%s", device_name());
  return NVML_SUCCESS;
}

int nvmlDeviceGetUUID(long handle, char* text, unsigned size) {
  snprintf(text, size, "GPU-00000000-0000-0000-0000-%012ld", handle - 1);
  return NVML_SUCCESS;
}

int nvmlDeviceGetCudaComputeCapability(long, int* major, int* minor) {
  *major = major_version();
  *minor = 0;
  return NVML_SUCCESS;
}

int nvmlDeviceGetComputeRunningProcesses(long, unsigned* processes, void*) {
  *processes = 0;
  return NVML_SUCCESS;
}

struct NvmlMemory {
  size_t total;
  size_t free;
  size_t used;
};

int nvmlDeviceGetMemoryInfo(long handle, NvmlMemory* memory) {
  LockedState state;
  memory->total = total_bytes();
  memory->free = free_bytes(state, handle - 1);
  memory->used = memory->total - memory->free;
  return NVML_SUCCESS;
}

}  // extern "C"
