"""Entry point of `python -m workflow.cli`."""

import sys

from workflow.cli.app import main

if __name__ == "__main__":
    sys.exit(main())
