"""Play the devices of `tests/spark/devices.py` through both versions' Spark pipelines."""

import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

from tests.compare.versions import CompareError
from tests.support.releases import ROOT

VERDICTS = ("right", "null", "wrong")  # from the best to the worst


def play_devices(packages, folder, *stages):
    """Play these stages with the pipeline in *packages*. Return the figures as JSON text."""
    folder.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "tests.spark.devices", folder, *stages]
    environment = os.environ | {"PYTHONPATH": f"{packages}{os.pathsep}{ROOT}"}
    log = folder / "spark.log"
    with open(log, "a") as output:
        if subprocess.run(command, cwd=folder, env=environment, stdout=output, stderr=output).returncode:
            raise CompareError("\n".join(["the pipeline cannot run:", *log.read_text().splitlines()[-10:]]))
    return (folder / "figures.json").read_text()


def _figures_of(version):
    file = version.find_cached("figures")
    if not (file and file.exists()):
        folder = version.tree / "devices"
        shutil.rmtree(folder, ignore_errors=True)
        text = play_devices(version.packages, folder, "before", "after")
        if not file:
            return json.loads(text)
        file.write_text(text)
    return json.loads(file.read_text())


def compare_figures(comparison):
    print("Playing the pipeline's devices on both versions.", flush=True)
    with ThreadPoolExecutor(2) as threads:
        old, new = threads.map(_figures_of, (comparison.old, comparison.new))
    report_figures(old, new, comparison.intended, comparison.counts)


def report_figures(old, new, intended, counts):
    """Print each figure whose verdict is worse in *new*. A row has a figure, its truth, value and verdict."""
    worse = defaultdict(list)
    better = set()
    for (figure, true, before, was), (_, _, after, verdict) in zip(old, new, strict=True):
        topic, field, measure, day = figure
        if VERDICTS.index(verdict) > VERDICTS.index(was):
            change = " -> ".join("null" if each is None else f"{each:.6g}" for each in (before, after))
            worse[topic, verdict].append(f"  {measure} of {field} on {day}: {change}; true: {true:.6g}")
        elif verdict != was:
            better.add(topic)
    counts.update(devices=len({figure[0] for figure, *_ in new}), better=len(better))
    for (topic, verdict), lines in worse.items():
        is_intended = intended.excuses(verdict, {"topic": topic})
        counts["intended" if is_intended else "worse"] += 1
        print(f"{'Intended' if is_intended else 'WORSE'}: {verdict} topic={topic}", *lines, sep="\n")
