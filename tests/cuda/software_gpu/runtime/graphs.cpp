// The capture and the replay of CUDA graphs.
#include "softcuda.h"

namespace softcuda {
namespace {

thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

// CUDA: cudaThreadExchangeStreamCaptureMode. Unsafe calls are prohibited during the thread's own capture, and in the
// global mode during that of any thread. Returns whether there was such a capture.
bool invalidate_captures() {
  if (capture_mode == cudaStreamCaptureModeRelaxed) return false;

  LockedState state;
  bool has_invalidated = false;
  for (auto graph : state->captures) {
    bool is_own = graph->owner == std::this_thread::get_id() && graph->mode != cudaStreamCaptureModeRelaxed;
    bool is_global = graph->mode == cudaStreamCaptureModeGlobal && capture_mode == cudaStreamCaptureModeGlobal;
    if (is_own || is_global) {
      graph->is_invalid = true;
      has_invalidated = true;
    }
  }
  return has_invalidated;
}

}  // namespace

cudaError_t refuse_during_capture(const char* function) {
  if (!invalidate_captures()) return cudaSuccess;
  return refuse(cudaErrorStreamCaptureUnsupported, std::string(function) + " during a capture");
}

}  // namespace softcuda

using namespace softcuda;

extern "C" {

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, capture_mode);
  return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  unsigned long long id = count("captures");
  stream->capture = new CUgraph_st{{}, {stream}, std::this_thread::get_id(), mode, id};
  LockedState()->captures.insert(stream->capture);
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  *graph = stream->capture;
  LockedState()->captures.erase(*graph);
  for (auto member : (*graph)->streams) {
    member->capture = nullptr;
  }

  return (*graph)->is_invalid ? refuse(cudaErrorStreamCaptureInvalidated, "an invalidated capture") : cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  *status = resolve(stream)->capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id,
                                     cudaGraph_t* graph, const cudaGraphNode_t**, const cudaGraphEdgeData**,
                                     size_t* dependencies) {
  cudaGraph_t capture = resolve(stream)->capture;
  if (id && capture) *id = capture->id;
  if (graph) *graph = capture;
  if (dependencies) *dependencies = 0;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* nodes) {
  *nodes = graph->work.size();
  return cudaSuccess;
}

// A graph is its own executable, so it is never destroyed.
cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
  *executable = (cudaGraphExec_t)graph;
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long flags) {
  return cudaGraphInstantiate(executable, graph, flags);
}

cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  count("replays");
  enqueue(stream, [graph = (cudaGraph_t)executable] {
    for (auto& work : graph->work) {
      work();
    }
  });
  return cudaSuccess;
}

}  // extern "C"
