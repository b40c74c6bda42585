"""The pipeline from the broker's message log to tables: see docs/analytics/spark.md."""

import os
import sys
from importlib.util import find_spec

# Python prefers this package to a project's own `spark` folder that has no __init__.py. Keep that importable.
__path__ += [
    folder
    for folder in (os.path.abspath(os.path.join(entry, __name__)) for entry in sys.path)
    if os.path.isdir(folder) and not os.path.exists(os.path.join(folder, "__init__.py"))
]

JOBS = ("ingest", "decode", "report", "compact", "delete", "explain", "demo")


def _check(words: list[str]) -> None:
    """Who starts a job without what it needs hears what to install; *words* are those of the command."""
    job = words[words.index("-m") + 1] if "-m" in words[:-1] else ""
    if sys.argv and os.path.basename(sys.argv[0]) == "pybroker-spark.py":
        job = "spark"
    is_job = job == "spark" or job.removeprefix("spark.") in JOBS
    needed = ("pyspark", "pyarrow") if job == "spark.explain" else ("pyspark", "pyarrow", "pandas")
    if is_job and any(find_spec(name) is None for name in needed):
        advice = "run pip install '.[spark]' in the pybroker source folder"
        print(f"{job} needs {', '.join(needed)}: {advice}", file=sys.stderr)
        sys.exit(2)  # 1 would say that data are lost


_check(sys.orig_argv)
