// Calls a model that AOTInductor has compiled from a .pt2 export.
#include <ATen/ATen.h>
#include <torch/csrc/inductor/aoti_package/model_package_loader.h>

using Model = torch::inductor::AOTIModelPackageLoader;

extern "C" void* model_load(const char* path) { return new Model(path); }

extern "C" void model_call(void* model, int cells, float* u, float* correction) {
  c10::InferenceMode no_gradients;
  auto input = at::from_blob(u, {1, 1, cells}, at::kFloat);  // samples, channels, x
  auto outputs = static_cast<Model*>(model)->run({input});
  at::from_blob(correction, {1, 1, cells}, at::kFloat).copy_(outputs[0]);
}
