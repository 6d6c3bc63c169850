"""Other particle codes, run on our case: scripts for whatever interpreter has the code installed.

    python -m venv P
    P/bin/pip install mpich                    brings mpicc and libmpi, which the next line needs
    PATH=$PWD/P/bin:$PATH P/bin/pip install lambdapic pipic      (a minute; needs a C compiler)
    billow bench pic --peer-python P/bin/python

Or into Billow's own environment: `pip install mpich`, then `pip install '.[bench]'` with that
environment's bin on PATH. Debian's mpich builds lambdapic, too, but does not have the libmpi.so.12
that mpi4py's wheel loads. Both codes are GPL-3: they are called here, and no part is copied.

Robust rules, for `billow bench reduce`:

    P/bin/pip install torch --index-url https://download.pytorch.org/whl/cpu
    P/bin/pip install scipy && P/bin/pip install --no-deps byzfl

A plain `pip install byzfl` brings torchvision and a torch for CUDA, 5 GB in all.

For `python -m benchmarks.aggregation.recovery`, after torch as above. torchft 0.2.0 cannot be
imported without the second line; pip complains of it, but both peers run:

    P/bin/pip install hivemind torchft
    P/bin/pip install 'opentelemetry-exporter-otlp-proto-http<1.40'
"""
