"""Write a moving wave: `PATH SIDE [GATE]`. Halfway, it waits until the file GATE exists."""

import sys
import time
from pathlib import Path

import numpy as np

import billow

OUTPUTS = 40


def write(path, side, gate=None):
    y, x = np.ogrid[:side, :side]
    with billow.Writer(path) as writer:
        for step in range(OUTPUTS):
            while gate and step == OUTPUTS // 2 and not Path(gate).exists():
                time.sleep(0.05)
            wave = np.sin(np.pi * (x - step) / 16) * np.cos(np.pi * y / 16)
            writer.write(step, {"u": wave.astype(np.float32)})


if __name__ == "__main__":
    write(sys.argv[1], int(sys.argv[2]), *sys.argv[3:])
