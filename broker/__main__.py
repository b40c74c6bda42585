"""Entry point of `pybroker` and `python -m broker`."""

import sys

from broker.cli.main import main

__all__ = ["main"]

if __name__ == "__main__":
    sys.exit(main())
