// Streams and events. CUDA orders only the work within a stream, and what events link, so all work runs late.
#include <dlfcn.h>
#include <pthread.h>

#include "softcuda.h"

struct CUevent_st {
  int device;
  cudaStream_t stream = nullptr;
  uint64_t position = 0;
  cudaGraph_t capture = nullptr;
  std::shared_ptr<Clock::time_point> reached_at = std::make_shared<Clock::time_point>();
};

namespace softcuda {
namespace {

// Some kernels are Python functions, so a thread that waits for one must not hold the GIL.
class GilRelease {
 public:
  GilRelease() {
    static auto has_gil = (int (*)())dlsym(RTLD_DEFAULT, "PyGILState_Check");
    static auto release = (void* (*)())dlsym(RTLD_DEFAULT, "PyEval_SaveThread");
    if (has_gil && has_gil()) thread_state_ = release();
  }

  // While Python exits, taking the GIL ends the thread by unwinding its stack.
  ~GilRelease() noexcept(false) {
    static auto acquire = (void (*)(void*))dlsym(RTLD_DEFAULT, "PyEval_RestoreThread");
    if (thread_state_) acquire(thread_state_);
  }

 private:
  void* thread_state_ = nullptr;
};

void run_next(cudaStream_t stream) {
  Lock lock(stream->mutex);
  stream->changed.wait(lock, [&] { return stream->wanted > stream->done; });
  auto [due, work] = std::move(stream->queue.front());
  stream->queue.pop_front();
  lock.unlock();

  std::this_thread::sleep_until(due);
  work();
}

void serve(cudaStream_t stream) {
  current_device = stream->device;
  pthread_setname_np(pthread_self(), "softcuda");

  while (true) {
    run_next(stream);

    Lock lock(stream->mutex);
    stream->done++;
    stream->changed.notify_all();
  }
}

// Lets the stream run up to `position`, and returns whether it is there.
bool poll(cudaStream_t stream, uint64_t position) {
  if (!stream) return true;  // an event that was never recorded

  Lock lock(stream->mutex);
  stream->wanted = std::max(stream->wanted, position);
  stream->changed.notify_all();
  return stream->done >= position;
}

void wait_for(cudaStream_t stream, uint64_t position) {
  if (poll(stream, position)) return;

  GilRelease released;
  Lock lock(stream->mutex);
  stream->changed.wait(lock, [&] { return stream->done >= position; });
}

std::chrono::milliseconds lag() {
  static long main_ms = setting("SOFTCUDA_LAG_MS", 2);
  return std::chrono::milliseconds(is_main_thread() ? main_ms : main_ms / 4);
}

}  // namespace

cudaStream_t resolve(cudaStream_t stream) {
  if (stream && stream != cudaStreamLegacy && stream != cudaStreamPerThread) return stream;

  need_context();
  return &LockedState()->default_streams[current_device];
}

// Returns the work's position. Work of other threads than the main one runs only when something waits for it.
uint64_t enqueue(cudaStream_t stream, Work work, bool is_late) {
  stream = resolve(stream);
  if (stream->capture) {
    stream->capture->work.push_back(std::move(work));
    return 0;
  }

  Lock lock(stream->mutex);
  if (!stream->launched) std::thread(serve, stream).detach();
  stream->queue.emplace_back(is_late ? Clock::now() + lag() : Clock::now(), std::move(work));
  stream->launched++;

  if (is_main_thread()) stream->wanted = stream->launched;
  stream->changed.notify_all();
  return stream->launched;
}

void wait_for_device(int device) {
  std::vector<cudaStream_t> streams = LockedState()->streams;
  for (auto stream : streams) {
    if (stream->device == device) wait_for(stream, stream->launched);
  }
}

}  // namespace softcuda

using namespace softcuda;

extern "C" {

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  need_context();

  *stream = new CUstream_st{current_device, priority};
  LockedState()->streams.push_back(*stream);
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  *priority = resolve(stream)->priority;
  return cudaSuccess;
}

cudaError_t cudaStreamGetDevice(cudaStream_t stream, int* device) {
  *device = resolve(stream)->device;
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  stream = resolve(stream);
  return poll(stream, stream->launched) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  if (auto error = refuse_during_capture(__func__)) return error;

  stream = resolve(stream);
  wait_for(stream, stream->launched);
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  if (auto error = refuse_during_capture(__func__)) return error;
  need_context();

  wait_for_device(current_device);
  return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
  enqueue(stream, [=] { function(argument); });
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) {
  need_context();
  *event = new CUevent_st{current_device};
  return cudaSuccess;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) { return cudaEventCreate(event); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

// CUDA: cudaEventRecord. The event and the stream must belong to one context.
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  stream = resolve(stream);
  if (stream->device != event->device) return refuse(cudaErrorInvalidResourceHandle, "an event of another GPU");

  auto note_time = [reached_at = event->reached_at] { *reached_at = Clock::now(); };
  event->position = enqueue(stream, note_time, /*is_late=*/false);
  event->stream = stream;
  event->capture = stream->capture;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  if (auto error = refuse_during_capture(__func__)) return error;
  return poll(event->stream, event->position) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  if (auto error = refuse_during_capture(__func__)) return error;

  wait_for(event->stream, event->position);
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* elapsed_ms, cudaEvent_t start, cudaEvent_t end) {
  *elapsed_ms = std::chrono::duration<float, std::milli>(*end->reached_at - *start->reached_at).count();
  return cudaSuccess;
}

// A stream that waits for a captured event joins that capture (CUDA's programming guide, "Cross-stream Dependencies").
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  stream = resolve(stream);
  if (event->capture && event->stream->capture == event->capture) {
    stream->capture = event->capture;
    stream->capture->streams.push_back(stream);
    return cudaSuccess;
  }

  auto wait = [other = event->stream, position = event->position] { wait_for(other, position); };
  enqueue(stream, wait, /*is_late=*/false);
  return cudaSuccess;
}

}  // extern "C"
