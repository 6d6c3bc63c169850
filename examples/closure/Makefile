# The libtorch of the installed PyTorch, which must not be older than that of the export.
PYTHON ?= python
TORCH := $(shell $(PYTHON) -c "import torch; print(torch.__path__[0])")

coarse: coarse.f90 model.o
	gfortran -O2 $^ -o $@ -L$(TORCH)/lib -Wl,-rpath,$(TORCH)/lib -ltorch_cpu -lc10 -lstdc++

model.o: model.cpp
	g++ -std=c++20 -I$(TORCH)/include -c $< -o $@
