"""Run a program, and profile its main thread from one SIGUSR1 to the next. For calls.py.

python benchmarks/profiled.py RESULT (-m MODULE | FILE) [ARGUMENT...]
"""

from __future__ import annotations

import cProfile
import runpy
import signal
import sys
from pathlib import Path


def main() -> None:
    result = Path(sys.argv[1])
    profile = cProfile.Profile(builtins=False)

    def start(*_: object) -> None:
        signal.signal(signal.SIGUSR1, stop)
        profile.enable()

    def stop(*_: object) -> None:
        draft = result.with_suffix(".draft")
        profile.dump_stats(draft)
        draft.replace(result)

    signal.signal(signal.SIGUSR1, start)
    if sys.argv[2] == "-m":
        del sys.argv[:3]
        runpy.run_module(sys.argv[0], run_name="__main__")
    else:
        del sys.argv[:2]
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
