"""Entry point of a member that is a producer plug-in.

python member_main.py PRODUCER_JSON SEED HOSTING
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import sys
from pathlib import Path

from workflow import streams
from workflow.data.types import Hosting
from workflow.streams.generator import build_producer
from workflow.streams.sst.step_range import StepRange
from workflow.streams.writers.arrays import ENGINE_PARAMETERS, OUTPUT
from workflow.system.output_timer import OutputTimer
from workflow.system.tracebacks import print_fatal_error
from workflow.system.warning_spool import send_warnings


def main() -> None:
    """Write the producer's iterations to the output that the environment names."""
    send_warnings(f"member {os.environ.get('BILLOW_MEMBER', '')}")
    producer = build_producer(json.loads(sys.argv[1]))
    iterations = producer.iterations(int(sys.argv[2]), hosting=Hosting(sys.argv[3]))
    timer = OutputTimer()
    frames = timer.next(iterations)  # ranks start before the stream has threads of its own
    computes_ahead = bool(multiprocessing.active_children())  # also while this process waits
    path = Path(os.environ[OUTPUT])
    engine = path.suffix[1:]
    parameters = json.loads(os.environ[ENGINE_PARAMETERS]) if engine == "sst" else {}
    with streams.open_writer(engine, path, producer.series(), parameters=parameters) as writer:
        while frames is not None:
            writer.put(frames)
            frames = timer.next(iterations)
    if engine == "sst" and not computes_ahead:
        StepRange(path, timer.pace).save()


if __name__ == "__main__":
    sys.excepthook = lambda kind, error, trace: print_fatal_error(error)
    main()
    gc.freeze()  # for a quick exit
