// Gives each of torch's CUDA operators a result.
//
// First its real CUDA host code runs, as a dry run: it checks the arguments, allocates the outputs, and launches
// kernels that do nothing. Then the CPU's operator is queued in the same stream, on the same addresses. As on a GPU,
// queued work keeps no tensor alive.
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/from_blob.h>
#include <c10/cuda/CUDAStream.h>

#include <set>

// runtime/process.cpp
extern "C" {
void* softcuda_bytes(const void* address);
void softcuda_enqueue(cudaStream_t stream, std::function<void()>* work);
bool softcuda_is_dry_run();
void softcuda_begin_dry_run();
bool softcuda_end_dry_run();
}

namespace {

using at::Tensor;
using c10::IValue;
using c10::OperatorHandle;
using c10::cuda::CUDAStream;
using Stack = std::vector<IValue>;

constexpr int64_t LARGE_ELEMENTS = 1 << 16;
const std::set<std::string> WITHOUT_KERNEL = {"aten::empty",
                                              "aten::empty_strided",
                                              "aten::resize_",
                                              "aten::set_",
                                              "aten::record_stream",
                                              "aten::is_set_to",
                                              "aten::_local_scalar_dense",
                                              "aten::zero_",
                                              "aten::_efficientzerotensor",
                                              "aten::_fused_sdp_choice"};

std::atomic<bool> skips_large_results{false};

IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : value;
  if (!value.isList()) return value;

  auto list = value.toList().copy();
  for (size_t index = 0; index < list.size(); index++) {
    list.set(index, map_tensors(list.get(index), change));
  }
  return list;
}

std::vector<Tensor> tensors_in(const Stack& values) {
  std::vector<Tensor> found;
  for (auto& value : values) {
    map_tensors(value, [&](const Tensor& tensor) { return found.emplace_back(tensor); });
  }
  return found;
}

// A CPU tensor on the bytes of a CUDA tensor. Other tensors are passed to a kernel by value.
Tensor host_tensor(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();

  void* bytes = softcuda_bytes(tensor.const_data_ptr());
  return at::from_blob(bytes, tensor.sizes(), tensor.strides(), tensor.options().device(at::kCPU));
}

Stack on_host(Stack values) {
  for (auto& value : values) {
    if (value.isDevice()) {
      value = c10::Device(at::kCPU);
    } else if (value.isGenerator()) {
      value = IValue();
    } else {
      value = map_tensors(value, host_tensor);
    }
  }
  return values;
}

// Runs the CPU's operator, and returns its results.
Stack compute(const OperatorHandle& op, Stack stack) {
  c10::InferenceMode no_autograd;
  auto& name = op.schema().name();
  if ((name == "aten::_softmax" || name == "aten::_log_softmax") && stack[2].toBool()) {  // the CPU lacks half_to_float
    stack[0] = stack[0].toTensor().to(at::kFloat);
    stack[2] = false;
  }

  op.callBoxed(stack);
  return stack;
}

// For an operator that waits for the GPU, for example to learn the size of its output.
Stack compute_now(const OperatorHandle& op, const Stack& arguments, CUDAStream stream) {
  stream.synchronize();
  Stack results = compute(op, on_host(arguments));

  for (auto& result : results) {
    if (op.schema().is_mutable()) {
      result = op.schema().arguments().back().is_out() ? arguments.back() : arguments.front();
    } else {
      result = map_tensors(result, [&](const Tensor& tensor) { return tensor.to(stream.device()); });
    }
  }
  return results;
}

void compute_into(const OperatorHandle& op, const Stack& arguments, const std::vector<Tensor>& outputs) {
  c10::InferenceMode no_autograd;
  auto results = tensors_in(compute(op, arguments));

  for (size_t index = 0; index < std::min(outputs.size(), results.size()); index++) {
    bool is_in_place = results[index].const_data_ptr() == outputs[index].const_data_ptr();
    if (outputs[index].numel() && !is_in_place) outputs[index].copy_(results[index]);
  }
}

void compute_later(const OperatorHandle& op, const Stack& arguments, const Stack& results, CUDAStream stream) {
  auto outputs = tensors_in(on_host(results));
  bool is_large = !outputs.empty() && outputs[0].is_floating_point() && outputs[0].numel() > LARGE_ELEMENTS;
  if (skips_large_results && is_large) return;

  std::function<void()> work = [op, arguments = on_host(arguments), outputs] {
    try {
      compute_into(op, arguments, outputs);
    } catch (const std::exception& error) {
      fprintf(stderr, "softcuda: FAILED %s: %.300s\n", op.schema().name().c_str(), error.what());
    }
  };
  softcuda_enqueue(stream.stream(), &work);
}

CUDAStream stream_of(const std::vector<Tensor>& inputs) {
  c10::DeviceIndex device = -1;
  for (auto& tensor : inputs) {
    if (tensor.is_cuda()) device = tensor.device().index();
  }
  return c10::cuda::getCurrentCUDAStream(device);
}

bool is_memset(const std::string& name, const Stack& arguments) {
  bool is_zeroing = name == "aten::fill_" && arguments[1].isScalar() && arguments[1].toScalar().toDouble() == 0;
  return is_zeroing && arguments[0].toTensor().is_non_overlapping_and_dense();
}

class SoftwareKernel : public c10::OperatorKernel {
 public:
  explicit SoftwareKernel(c10::SafeKernelFunction host_code) : host_code_(std::move(host_code)) {}

  void operator()(const OperatorHandle& op, c10::DispatchKeySet keys, Stack* stack) {
    Stack arguments = torch::jit::pop(*stack, op.schema().arguments().size());
    Stack results = run(op, keys, arguments);
    stack->insert(stack->end(), results.begin(), results.end());
  }

 private:
  Stack run(const OperatorHandle& op, c10::DispatchKeySet keys, const Stack& arguments) {
    auto inputs = tensors_in(arguments);
    bool is_transfer = op.schema().name() == "aten::copy_" && inputs[0].device() != inputs[1].device();
    if (softcuda_is_dry_run() || is_transfer) return run_host_code(op, keys, arguments);

    CUDAStream stream = stream_of(inputs);
    if (is_memset(op.schema().name(), arguments)) {  // it takes no host memory
      cudaMemsetAsync(inputs[0].data_ptr(), 0, inputs[0].nbytes(), stream.stream());
      return {arguments[0]};
    }

    Stack results;
    std::exception_ptr error;
    softcuda_begin_dry_run();
    try {
      results = run_host_code(op, keys, arguments);
    } catch (...) {
      error = std::current_exception();
    }
    if (!softcuda_end_dry_run()) return compute_now(op, arguments, stream);
    if (error) std::rethrow_exception(error);

    compute_later(op, arguments, results, stream);
    return results;
  }

  Stack run_host_code(const OperatorHandle& op, c10::DispatchKeySet keys, Stack stack) {
    host_code_.callBoxed(op, keys, &stack);
    return stack;
  }

  c10::SafeKernelFunction host_code_;
};

bool launches_kernels(const OperatorHandle& op) {
  auto& name = op.schema().name();
  if (!name.starts_with("aten::") || WITHOUT_KERNEL.contains(name)) return false;

  auto& returns = op.schema().returns();
  bool is_view = !returns.empty() && returns[0].alias_info() && !returns[0].alias_info()->isWrite();
  return !is_view && (op.hasKernelForDispatchKey(c10::DispatchKey::CUDA) || name == "aten::copy_");
}

struct IgnoredWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

// While this is set, large floating-point results are not computed, and so take no host memory.
extern "C" void softcuda_skip_large_results(bool skips) { skips_large_results = skips; }

extern "C" void softcuda_install_operators() {
  IgnoredWarnings ignored;  // torch warns of each kernel that is overridden
  c10::WarningUtils::WarningHandlerGuard guard(&ignored);

  auto& dispatcher = c10::Dispatcher::singleton();
  for (auto& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(name);
    if (!op || !launches_kernels(*op)) continue;

    auto kernel = std::make_unique<SoftwareKernel>(op->getComputedKernelForDispatchKey(c10::DispatchKey::CUDA));
    auto function = c10::KernelFunction::makeFromBoxedFunctor(std::move(kernel));
    auto handle = dispatcher.registerImpl(name, c10::DispatchKey::CUDA, function, std::nullopt, nullptr, "softcuda");
    new c10::RegistrationHandleRAII(std::move(handle));  // it lasts as long as the process
  }
}
