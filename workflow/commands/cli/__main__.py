"""Entry point of `python -m workflow.commands.cli`."""

import sys

from workflow.commands.cli.app import main

if __name__ == "__main__":
    sys.exit(main())
