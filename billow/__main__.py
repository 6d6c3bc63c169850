"""Entry point of the `billow` command and of `python -m billow`."""

import gc
import sys

from billow._conflicts import check_conflicts


def main() -> int:
    """Run the command line and return its exit code."""
    if not sys.platform.startswith("linux"):
        sys.stderr.write("billow: Billow needs Linux. Use a Linux container or virtual machine.\n")
        return 2
    try:
        check_conflicts()
    except ImportError as e:
        sys.stderr.write(f"billow: {e}\n")
        return 2
    from workflow.commands.cli.app import main as command_line

    code = command_line()
    if "triton" not in sys.modules:  # which would list its frozen objects as leaks
        gc.freeze()  # or Python collects PyTorch's objects several times while it exits
    return code


if __name__ == "__main__":
    sys.exit(main())
