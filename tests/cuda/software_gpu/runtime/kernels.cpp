// Launches of compiled kernels, which are only checked and counted. ../operators.cpp computes their results.
#include "softcuda.h"

using namespace softcuda;

namespace {

struct LaunchConfiguration {
  dim3 grid;
  dim3 block;
  size_t shared_bytes;
  cudaStream_t stream;
};

thread_local std::vector<LaunchConfiguration> configurations;

std::string kernel_name(const void* function) {
  LockedState state;
  auto found = state->kernel_names.find(function);
  return found == state->kernel_names.end() ? "an unregistered kernel" : found->second;
}

// The limits are those of cudaGetDeviceProperties.
bool is_valid(dim3 grid, dim3 block) {
  unsigned threads = block.x * block.y * block.z;
  bool is_empty = !grid.x || !grid.y || !grid.z || !threads;
  return !is_empty && grid.x <= INT32_MAX && grid.y <= 65535 && grid.z <= 65535 && threads <= 1024;
}

}  // namespace

extern "C" {

cudaError_t cudaLaunchKernel(const void* function, dim3 grid, dim3 block, void** arguments, size_t,
                             cudaStream_t stream) {
  std::string name = kernel_name(function);
  if (!is_valid(grid, block)) return refuse(cudaErrorInvalidConfiguration, "the grid of " + name);
  if (resolve(stream)->device != current_device) return refuse(cudaErrorInvalidResourceHandle, "another GPU's stream");

  count("kernels");
  if (name.find("spin_kernel") != name.npos) {  // torch.cuda._sleep
    enqueue(stream, [cycles = *(int64_t*)arguments[0]] { usleep(cycles / CLOCK_MHZ); });
  } else if (!is_dry_run) {
    log_once("NOT COMPUTED " + name.substr(0, 160));
  }
  return cudaSuccess;
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* launch, const void* function, void** arguments) {
  return cudaLaunchKernel(function, launch->gridDim, launch->blockDim, arguments, 0, launch->stream);
}

cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute, int) { return cudaSuccess; }

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->numRegs = 32;
  attributes->ptxVersion = 90;
  attributes->binaryVersion = 90;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks, const void*, int, size_t) {
  *blocks = 2;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t, unsigned) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks, nullptr, 0, 0);
}

// --- the calls that nvcc generates (crt/host_runtime.h) ---

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}

void __cudaRegisterFatBinaryEnd(void**) {}

void __cudaUnregisterFatBinary(void**) {}

void __cudaRegisterVar() {}

char __cudaInitModule(void**) { return 1; }

void __cudaRegisterFunction(void**, const char* function, char*, const char* name) {
  LockedState()->kernel_names[function] = name;
}

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, cudaStream_t stream) {
  configurations.push_back({grid, block, shared_bytes, stream});
  return cudaSuccess;
}

cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared_bytes, cudaStream_t* stream) {
  LaunchConfiguration launch = configurations.back();
  configurations.pop_back();

  *grid = launch.grid;
  *block = launch.block;
  *shared_bytes = launch.shared_bytes;
  *stream = launch.stream;
  return cudaSuccess;
}

cudaError_t __cudaGetKernel(const void** kernel, const void* function) {
  *kernel = function;
  return cudaSuccess;
}

cudaError_t __cudaLaunchKernel(const void* kernel, dim3 grid, dim3 block, void** arguments, size_t shared_bytes,
                               cudaStream_t stream) {
  return cudaLaunchKernel(kernel, grid, block, arguments, shared_bytes, stream);
}

// --- cuBLAS. Its other calls succeed and do nothing (../build.sh) ---

int cublasCreate_v2(void** handle) {
  *handle = malloc(1);
  return 0;
}

int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* algorithms) {
  *algorithms = 1;
  return 0;
}

}  // extern "C"
