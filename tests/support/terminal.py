"""Run the command line on a pseudo-terminal, and read what stays on its screen."""

import os
import pty
import re
import signal
import subprocess
from contextlib import contextmanager, suppress

from tests.support.command_line import BILLOW

COLUMNS, LINES = 100, 24


class Terminal:
    def __init__(self, process, descriptor):
        self.process, self._descriptor, self.written = process, descriptor, b""

    def read_until(self, text=None):
        """Read until `text` was written, or to the end."""
        with suppress(OSError):  # the command has closed the terminal
            while text is None or text.encode() not in self.written:
                self.written += os.read(self._descriptor, 65536)
        assert text is None or text.encode() in self.written, self.screen()

    def type(self, text):
        os.write(self._descriptor, text.encode())

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)

    def screen(self):
        """Return the screen and its scrollback, with wrapped lines joined again."""
        rows, row, column = {}, 0, 0
        for token in re.findall(r"\x1b\[[0-9;?]*[A-Za-z]|.", self.written.decode(), re.DOTALL):
            if token == "\r":
                column = 0
            elif token == "\n":
                row += 1
            elif token == "\x1b[2K":
                rows[row] = ""
            elif token == "\x1b[1A":
                row = max(row - 1, max(rows) - LINES + 1)  # the scrollback is out of reach
            elif len(token) == 1:
                if column == COLUMNS:
                    rows[row] += "\0"
                    row, column = row + 1, 0
                old = rows.get(row, "")
                rows[row] = old[:column] + token + old[column + 1 :]
                column += 1
        return "\n".join(rows[i] for i in sorted(rows)).replace("\0\n", "").rstrip()


@contextmanager
def on_a_terminal(*arguments):
    ours, theirs = pty.openpty()
    size = {"TERM": "xterm", "COLUMNS": str(COLUMNS), "LINES": str(LINES)}
    streams = dict.fromkeys(["stdin", "stdout", "stderr"], theirs)
    process = subprocess.Popen(
        [*BILLOW, *arguments], env=os.environ | size, start_new_session=True, **streams
    )
    os.close(theirs)
    try:
        yield Terminal(process, ours)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        os.close(ours)
