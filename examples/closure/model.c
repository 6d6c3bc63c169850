// Calls an ONNX export through onnxruntime's C interface.
#include <onnxruntime_c_api.h>
#include <stdio.h>
#include <stdlib.h>

// `billow export` prints the names, types and shapes of a file's inputs and outputs.
static const char *INPUT = "input", *OUTPUT = "target";

static const OrtApi *api;
static OrtMemoryInfo *on_cpu;

static void check(OrtStatus *status) {
  if (status) {
    fprintf(stderr, "onnxruntime: %s\n", api->GetErrorMessage(status));
    exit(1);
  }
}

void *model_load(const char *path) {
  OrtEnv *environment;
  OrtSessionOptions *options;
  OrtSession *session;
  setenv("ORT_DISABLE_TELEMETRY", "1", 1);
  api = OrtGetApiBase()->GetApi(ORT_API_VERSION);
  check(api->CreateEnv(ORT_LOGGING_LEVEL_ERROR, "closure", &environment));
  check(api->DisableTelemetryEvents(environment));
  check(api->CreateCpuMemoryInfo(OrtArenaAllocator, OrtMemTypeDefault, &on_cpu));
  check(api->CreateSessionOptions(&options));
  check(api->SetIntraOpNumThreads(options, 1));  // an MPI solver has one core for each rank
  check(api->CreateSession(environment, path, options, &session));
  api->ReleaseSessionOptions(options);
  return session;
}

// Return a tensor that uses the memory of the Fortran array values(cells, 1, 1).
static OrtValue *as_tensor(float *values, int cells) {
  const int64_t shape[] = {1, 1, cells};  // samples, channels, x
  OrtValue *tensor;
  check(api->CreateTensorWithDataAsOrtValue(on_cpu, values, cells * sizeof(float), shape, 3,
                                            ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT, &tensor));
  return tensor;
}

void model_call(void *model, int cells, float *u, float *correction) {
  OrtValue *input = as_tensor(u, cells);
  OrtValue *output = as_tensor(correction, cells);
  check(api->Run(model, NULL, &INPUT, (const OrtValue *const *)&input, 1, &OUTPUT, 1, &output));
  api->ReleaseValue(input);
  api->ReleaseValue(output);
}
