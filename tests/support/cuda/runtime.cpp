// A mock of the CUDA runtime and of NCCL for the CUDA build of PyTorch. "Device" memory is host
// memory and kernels do nothing (site/on_host.py computes instead). NCCL's calls run in a thread,
// wait for their peers as real kernels do, and end only when they complete or are aborted.
// MOCK_NCCL: "hangs" (the start never ends), "broken" (it fails), "once" (it fails after the first).
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>
#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <mutex>
#include <random>
#include <string>
#include <thread>
#include <vector>

struct CUstream_st { std::atomic<long> queued{0}, done{0}; };
struct CUevent_st { CUstream_st* stream = nullptr; long ticket = 0; };
static CUstream_st default_stream;
static CUstream_st* of(cudaStream_t s) { return (uintptr_t)s < 16 ? &default_stream : s; }
static bool reached(CUevent_st* e) { return !e->stream || e->stream->done >= e->ticket; }

static std::vector<int> visible() {
  const char* text = getenv("CUDA_VISIBLE_DEVICES");
  if (!text) return {0, 1, 2, 3};
  std::vector<int> ids;
  for (const char* p = text; *p >= '0' && *p <= '9';) {
    char* end; ids.push_back(strtol(p, &end, 10)); p = *end == ',' ? end + 1 : end;
  }
  return ids;
}
#define OK return cudaSuccess
extern "C" {
void** __cudaRegisterFatBinary(void*) { static void* handle; return &handle; }
cudaError_t cudaGetDeviceCount(int* n) { *n = visible().size(); return *n ? cudaSuccess : cudaErrorNoDevice; }
static thread_local int current = 0;
cudaError_t cudaGetDevice(int* d) { *d = current; OK; }
cudaError_t cudaSetDevice(int d) { if (d >= (int)visible().size()) return cudaErrorInvalidDevice; current = d; OK; }
cudaError_t cudaDriverGetVersion(int* v) { *v = 13000; OK; }
cudaError_t cudaRuntimeGetVersion(int* v) { *v = 13000; OK; }
const char* cudaGetErrorString(cudaError_t) { return "mock error"; }
const char* cudaGetErrorName(cudaError_t) { return "cudaErrorMock"; }
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int d) {
  memset(p, 0, sizeof *p); strcpy(p->name, "mock GPU"); p->uuid.bytes[0] = 1 + visible().at(d);
  p->major = 8; p->multiProcessorCount = 108; p->totalGlobalMem = 40ul << 30; p->warpSize = 32;
  p->maxThreadsPerBlock = 1024; p->maxThreadsPerMultiProcessor = 2048; p->sharedMemPerBlock = 49152;
  for (int i = 0; i < 3; i++) { p->maxThreadsDim[i] = 1024; p->maxGridSize[i] = 65535; }
  OK;
}
cudaError_t cudaDeviceGetAttribute(int* v, cudaDeviceAttr, int) { *v = 0; OK; }
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) { *free = *total = 40ul << 30; OK; }
cudaError_t cudaMalloc(void** p, size_t n) { return posix_memalign(p, 512, n) ? cudaErrorMemoryAllocation : cudaSuccess; }
cudaError_t cudaFree(void* p) { free(p); OK; }
cudaError_t cudaHostAlloc(void** p, size_t n, unsigned) { return cudaMalloc(p, n); }
cudaError_t cudaFreeHost(void* p) { free(p); OK; }
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* a, const void*) { memset(a, 0, sizeof *a); OK; }
cudaError_t cudaMemcpy(void* to, const void* from, size_t n, cudaMemcpyKind) { memmove(to, from, n); OK; }
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t n, cudaMemcpyKind, cudaStream_t) { memmove(to, from, n); OK; }
cudaError_t cudaMemsetAsync(void* p, int v, size_t n, cudaStream_t) { memset(p, v, n); OK; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* low, int* high) { *low = 0; *high = -5; OK; }
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* s, unsigned, int) { *s = new CUstream_st; OK; }
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* s) { *s = cudaStreamCaptureStatusNone; OK; }
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t, cudaStreamCaptureStatus* s, unsigned long long* id, cudaGraph_t*,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  *s = cudaStreamCaptureStatusNone; if (id) *id = 0; OK;
}
cudaError_t cudaStreamSynchronize(cudaStream_t s) { while (of(s)->done < of(s)->queued) usleep(200); OK; }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* e, unsigned) { *e = new CUevent_st; OK; }
cudaError_t cudaEventCreate(cudaEvent_t* e) { *e = new CUevent_st; OK; }
cudaError_t cudaEventDestroy(cudaEvent_t e) { delete e; OK; }
cudaError_t cudaEventRecord(cudaEvent_t e, cudaStream_t s) { e->stream = of(s); e->ticket = of(s)->queued; OK; }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t e, cudaStream_t s, unsigned) { return cudaEventRecord(e, s); }
cudaError_t cudaEventQuery(cudaEvent_t e) { return reached(e) ? cudaSuccess : cudaErrorNotReady; }
cudaError_t cudaEventSynchronize(cudaEvent_t e) { while (!reached(e)) usleep(200); OK; }
cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t e, unsigned) { return cudaEventSynchronize(e); }
static int driver_call() { return 0; }
int cuDevicePrimaryCtxGetState(int, unsigned* flags, int* active) { *flags = 0; *active = 1; return 0; }
int cuCtxGetCurrent(void** context) { *context = &default_stream; return 0; }
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** f, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* r) {
  *f = !strcmp(name, "cuDevicePrimaryCtxGetState") ? (void*)cuDevicePrimaryCtxGetState
       : !strcmp(name, "cuCtxGetCurrent") ? (void*)cuCtxGetCurrent : (void*)driver_call;
  if (r) *r = cudaDriverEntryPointSuccess;
  OK;
}

// ---------------------------------------------------------------- NCCL
enum { SUCCESS = 0, SYSTEM_ERROR = 2, IN_PROGRESS = 7, RANKS = 16, CHUNK = 1 << 20 };
struct Id { char text[128]; };
struct Config { size_t size; unsigned magic, version; int blocking; };
struct Shared { std::atomic<long> phase[RANKS]; size_t bytes[RANKS]; char slot[RANKS][CHUNK]; };
struct Comm {
  int rank, size; bool blocking; long phase = 0; Shared* shared; std::string file;
  std::atomic<int> state{IN_PROGRESS}; std::atomic<bool> aborted{false};
  std::mutex lock; std::condition_variable more; std::deque<std::function<void()>> work; std::thread thread;
  bool barrier() {
    shared->phase[rank] = ++phase;
    for (int r = 0; r < size; r++) while (shared->phase[r] < phase) { if (aborted) return false; usleep(200); }
    return true;
  }
  void post(std::function<void()> f) { { std::lock_guard<std::mutex> g(lock); work.push_back(f); } more.notify_one(); }
  void serve() {
    for (;;) {
      std::unique_lock<std::mutex> g(lock);
      more.wait(g, [&] { return aborted || !work.empty(); });
      if (work.empty()) return;
      auto f = work.front(); work.pop_front(); g.unlock(); f();
    }
  }
};
int ncclGetVersion(int* v) { *v = 23007; return 0; }
const char* ncclGetErrorString(int) { return "unhandled system error"; }
const char* ncclGetLastError(void*) { return "mock failure"; }
int ncclGetUniqueId(Id* id) {
  std::random_device r; memset(id, 0, sizeof *id);
  snprintf(id->text, 128, "%s/mock-nccl-%x%x", getenv("MOCK_DIR") ?: "/tmp", r(), r()); return 0;
}
int ncclCommInitRankConfig(Comm** out, int size, Id id, int rank, Config* config) {
  static int starts = 0;
  std::string fault = getenv("MOCK_NCCL") ?: "";
  bool fails = fault == "broken" || (fault == "once" && starts); starts++;
  Comm* c = *out = new Comm; c->rank = rank; c->size = size; c->blocking = config->blocking != 0; c->file = id.text;
  int fd = open(id.text, O_RDWR | O_CREAT, 0600);
  if (ftruncate(fd, sizeof(Shared))) return SYSTEM_ERROR;
  c->shared = (Shared*)mmap(0, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0); close(fd);
  c->thread = std::thread([c] { c->serve(); });
  c->post([=] {
    while (fault == "hangs" && !c->aborted) usleep(10000);
    c->state = !fails && !c->aborted && c->barrier() ? SUCCESS : SYSTEM_ERROR;
  });
  while (c->blocking && c->state == IN_PROGRESS) usleep(1000);
  return c->blocking ? c->state.load() : IN_PROGRESS;
}
int ncclCommGetAsyncError(Comm* c, int* state) { *state = c ? c->state.load() : 0; return c ? 0 : 4; }
int ncclCommCount(Comm* c, int* n) { *n = c->size; return 0; }
int ncclCommUserRank(Comm* c, int* n) { *n = c->rank; return 0; }
int ncclCommAbort(Comm* c) {
  if (!c) return 0;
  { std::lock_guard<std::mutex> g(c->lock); c->aborted = true; }
  c->more.notify_one(); c->thread.join(); unlink(c->file.c_str()); munmap(c->shared, sizeof(Shared));
  return 0;
}
int ncclCommDestroy(Comm* c) { return ncclCommAbort(c); }
int ncclAllReduce(const char* from, char* to, size_t count, int type, int, Comm* c, cudaStream_t s) {
  size_t width = type == 8 ? 8 : 4;
  if (type != 7 && type != 8) return 4;
  of(s)->queued++;
  c->post([=] {
    for (size_t at = 0; at < count * width && !c->aborted; at += CHUNK) {
      size_t n = std::min<size_t>(CHUNK, count * width - at);
      memcpy(c->shared->slot[c->rank], from + at, n);
      if (!c->barrier()) break;
      memcpy(to + at, c->shared->slot[0], n);
      for (int r = 1; r < c->size; r++) for (size_t i = 0; i < n / width; i++)
        if (width == 8) ((double*)(to + at))[i] += ((double*)c->shared->slot[r])[i];
        else ((float*)(to + at))[i] += ((float*)c->shared->slot[r])[i];
      if (!c->barrier()) break;
    }
    of(s)->done++;
  });
  return 0;
}
int ncclAllGather(const char* from, char* to, size_t count, int type, Comm* c, cudaStream_t s) {
  if (type != 7) return 4;
  of(s)->queued++;
  c->post([=] {
    for (size_t at = 0; at < 4 * count && !c->aborted; at += CHUNK) {
      size_t n = std::min<size_t>(CHUNK, 4 * count - at);
      memcpy(c->shared->slot[c->rank], from + at, n);
      if (!c->barrier()) break;
      for (int r = 0; r < c->size; r++) memcpy(to + 4 * count * r + at, c->shared->slot[r], n);
      if (!c->barrier()) break;
    }
    of(s)->done++;
  });
  return 0;
}
// A group of transfers must be an all-to-all: one send to each rank, and one receipt of equal size.
struct Transfer { char* data = nullptr; size_t bytes = 0; };
static thread_local struct { int depth = 0; Comm* c = nullptr; cudaStream_t s; Transfer out[RANKS], in[RANKS]; } group;
int ncclGroupStart() { group.depth++; return 0; }
int ncclSend(char* from, size_t count, int type, int peer, Comm* c, cudaStream_t s) {
  group.c = c; group.s = s; group.out[peer] = {from, 4 * count};
  return type == 7 && group.depth ? 0 : 4;
}
int ncclRecv(char* to, size_t count, int type, int peer, Comm* c, cudaStream_t s) {
  group.c = c; group.s = s; group.in[peer] = {to, 4 * count};
  return type == 7 && group.depth ? 0 : 4;
}
int ncclGroupEnd() {
  if (--group.depth || !group.c) return 0;
  auto all = group; Comm* c = all.c; group = {};
  of(all.s)->queued++;
  c->post([=] {
    for (int shift = 0; shift < c->size && !c->aborted; shift++) {
      int source = (c->rank + c->size - shift) % c->size;
      Transfer out = all.out[(c->rank + shift) % c->size], in = all.in[source];
      c->shared->bytes[c->rank] = out.bytes;
      if (!c->barrier()) break;
      if (c->shared->bytes[source] != in.bytes) { fprintf(stderr, "mock NCCL: sizes differ\n"); abort(); }
      size_t most = *std::max_element(c->shared->bytes, c->shared->bytes + c->size);
      for (size_t at = 0; at <= most && !c->aborted; at += CHUNK) {
        if (at < out.bytes) memcpy(c->shared->slot[c->rank], out.data + at, std::min<size_t>(CHUNK, out.bytes - at));
        if (!c->barrier()) break;
        if (at < in.bytes) memcpy(in.data + at, c->shared->slot[source], std::min<size_t>(CHUNK, in.bytes - at));
        if (!c->barrier()) break;
      }
    }
    of(all.s)->done++;
  });
  return 0;
}

// ---------------------------------------------------------------- NVML, with which Ray counts GPUs
int nvmlInitWithFlags(unsigned) { return 0; }
int nvmlInit(void) { return 0; }
int nvmlInit_v2(void) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlDeviceGetCount_v2(unsigned* n) { *n = 4; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned i, void** h) { *h = (void*)(long)(i + 1); return 0; }
int nvmlDeviceGetName(void*, char* name, unsigned) { strcpy(name, "NVIDIA A100"); return 0; }
}
