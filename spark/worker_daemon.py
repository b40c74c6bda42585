"""Fork the Python workers of a local session from a process that has already imported their libraries.

Spark runs this module in place of `pyspark.daemon`.
"""

import gc
import os
import sys
from contextlib import suppress
from importlib import import_module

LIBRARIES = ("pyspark.worker", "pyarrow.compute", "pandas")


def import_libraries() -> None:
    # Spark puts zip files of its source first, which Python would compile at each start.
    sys.path.sort(key=lambda entry: entry.endswith((".zip", ".jar")))
    if sys.platform != "linux":  # the system libraries of macOS do not survive a fork
        return
    # A process that forks must have no other thread.
    os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    for name in LIBRARIES:
        with suppress(ImportError):  # a task that needs the library reports the error
            import_module(name)
    gc.freeze()


if __name__ == "__main__":
    import_libraries()
    import_module("pyspark.daemon").manager()
