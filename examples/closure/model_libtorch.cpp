// Calls a TorchScript file through libtorch, as FTorch does for any model.
#include <torch/script.h>

extern "C" void* model_load(const char* path) {
  return new torch::jit::Module(torch::jit::load(path));
}

extern "C" void model_call(void* model, int cells, float* u, float* correction) {
  c10::InferenceMode no_gradients;
  auto input = torch::from_blob(u, {1, 1, cells}, torch::kFloat);  // samples, channels, x
  auto output = static_cast<torch::jit::Module*>(model)->forward({input}).toTensor();
  torch::from_blob(correction, {1, 1, cells}, torch::kFloat).copy_(output);
}
