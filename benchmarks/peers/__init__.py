"""Scripts that run other libraries on our benchmark cases, in any interpreter that has them.

    python -m venv P
    P/bin/pip install mpich                    provides mpicc and libmpi, which the next line needs
    PATH=$PWD/P/bin:$PATH P/bin/pip install lambdapic pipic      (a minute; needs a C compiler)
    billow bench pic --peer-python P/bin/python

To use Billow's own environment, run `pip install mpich`, then `pip install '.[bench]'` with that
environment's bin on PATH. Debian's mpich can build lambdapic, but lacks the libmpi.so.12 that
mpi4py's wheel loads. Both codes are GPL-3; they are only called, and no code is copied.

The simulations of `billow bench apebench`:

    P/bin/pip install apebench==0.1.1

Robust rules, for `billow bench reduce`:

    P/bin/pip install torch --index-url https://download.pytorch.org/whl/cpu
    P/bin/pip install scipy && P/bin/pip install --no-deps byzfl

A plain `pip install byzfl` pulls in torchvision and a CUDA build of torch, 5 GB in total.

For `billow bench recovery` and `step`, install torch as above, then the following. The peers train
Billow's model, in a network namespace that needs `unshare` and `ip`. torchft 0.2.0 cannot be
imported without the second line; pip warns about it, but both peers run:

    P/bin/pip install . hivemind torchft
    P/bin/pip install 'opentelemetry-exporter-otlp-proto-http<1.40'
"""
