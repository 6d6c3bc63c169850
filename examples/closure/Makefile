# The environment with conda-forge's onnxruntime-cpp, or an unpacked release of onnxruntime.
ONNXRUNTIME ?= $(CONDA_PREFIX)
HEADERS = $(dir $(shell find $(ONNXRUNTIME)/include -name onnxruntime_c_api.h))

coarse: coarse.f90 model.o
	gfortran -O2 $^ -o $@ -L$(ONNXRUNTIME)/lib -Wl,-rpath,$(ONNXRUNTIME)/lib -lonnxruntime

model.o: model.c
	gcc -O2 $(addprefix -I,$(HEADERS)) -c $< -o $@

# For .pt2 and TorchScript: the libtorch of the installed PyTorch, which must not be older than the
# export. The first must also be compiled: `make model.compiled.pt2`.
PYTHON ?= python
TORCH = $(shell $(PYTHON) -c "import torch; print(torch.__path__[0])")

coarse_aoti coarse_libtorch: coarse_%: coarse.f90 model_%.o
	gfortran -O2 $^ -o $@ -L$(TORCH)/lib -Wl,-rpath,$(TORCH)/lib -ltorch_cpu -lc10 -lstdc++

model_%.o: model_%.cpp
	g++ -std=c++20 -I$(TORCH)/include -c $< -o $@

%.compiled.pt2: %.pt2
	$(PYTHON) -c "import torch, torch._inductor as inductor; \
		inductor.aoti_compile_and_package(torch.export.load('$<'), package_path='$@')"
