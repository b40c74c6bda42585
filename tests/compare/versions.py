"""The two versions, and the processes that run jobs against them."""

import hashlib
import json
import os
import queue
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import distributions
from pathlib import Path

from tests.project.previous_release import replace_packages, unpack_afresh
from tests.support.releases import ROOT

MAX_LANES = 8
HARNESS = ("compare", "system/outages", "support", "project/manual.py", "conformance/wire.py")
HARNESS += ("spark/devices.py", "spark/meter_corpus.py", "spark/data/meters.json.xz", "spark/lake.py")
KINDS = {"play": "sites", "prepare": "access", "probe": "access"}


class CompareError(Exception):
    pass


def find_commit(name):
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{name}^{{commit}}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        raise CompareError(f"{name!r} is neither a commit of this clone nor a folder with `broker` in it")
    return done.stdout.strip()


def hash_harness():
    """Return a digest of everything beside the version on which a result depends."""
    digest = hashlib.sha256(sys.version.encode())
    digest.update(str(sorted((each.name, each.version) for each in distributions())).encode())
    for path in (ROOT / "tests" / name for name in HARNESS):
        for file in sorted(path.glob("*.py")) if path.is_dir() else [path]:
            if not file.name.startswith("test_"):
                digest.update(file.read_bytes())
    return digest.hexdigest()


class Version:
    """A copy of a commit, or of the packages in a folder. Editing them during a run changes nothing."""

    def __init__(self, name, tree, cache=None):
        self.tree = tree
        self.packages = tree / "packages"  # apart from its tests, which would hide these
        self._cache = None
        source = Path(name)
        if not (source / "broker").is_dir():
            commit = find_commit(name)
            source = tree / "files"
            unpack_afresh(commit, source)
            self._cache = cache and cache / f"{commit[:12]}-{hash_harness()[:12]}"
        self.files = source.resolve()
        replace_packages(self.packages, source)
        if self._cache and not self._cache.exists():
            shutil.rmtree(cache, ignore_errors=True)
            self._cache.mkdir(parents=True)

    def find_cached(self, job):
        """Return the file for the result of a job, or None if results are not kept."""
        return self._cache and self._cache / hashlib.sha256(json.dumps(job).encode()).hexdigest()


class Lane:
    """Runs one job at a time on one core, so that a job's threads never run at once."""

    def __init__(self, core, folder):
        self._core = core
        self._folder = folder
        self._workers = {}

    def run(self, version, name, *, may_reuse=True, **arguments):
        file = version.find_cached([name, arguments])
        if may_reuse and file and file.exists():
            return json.loads(file.read_text())
        result = self._ask(version, name, arguments)
        if file and not result.get("errors"):
            draft = file.with_suffix(f".{self._core}")
            draft.write_text(json.dumps(result))
            draft.replace(file)
        return result

    def _ask(self, version, name, arguments):
        key = (version, KINDS[name])
        if key not in self._workers:
            self._workers[key] = self._start(*key)
        worker = self._workers[key]
        try:
            print(json.dumps([name, arguments]), file=worker.stdin, flush=True)
            return json.loads(worker.stdout.readline())
        except (OSError, ValueError):
            lines = (version.tree / "errors.log").read_text().splitlines()[-10:]
            text = "\n".join([f"the {version.tree.name} version cannot run:", *lines])
            raise CompareError(text.replace(str(version.packages), str(version.files))) from None

    def _start(self, version, kind):
        command = ["taskset", "--cpu-list", str(self._core), "unshare", "--map-root-user", "--mount", "--net"]
        command += [sys.executable, "-m", "tests.compare.worker", kind, version.packages, self._folder]
        environment = {
            "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin",
            "PYTHONHASHSEED": "0",
            "LANG": "C.UTF-8",
        }
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with open(version.tree / "errors.log", "a") as log:
            return subprocess.Popen(command, cwd=ROOT, env=environment, stderr=log, **pipes)

    def close(self):
        for worker in self._workers.values():
            worker.terminate()
            worker.communicate()


class Lanes:
    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self._lanes = [Lane(core, folder) for core in sorted(os.sched_getaffinity(0))[:MAX_LANES]]
        self._idle = queue.LifoQueue()
        for lane in self._lanes:
            self._idle.put(lane)
        self._threads = ThreadPoolExecutor(len(self._lanes))

    def map(self, function, items):
        """Yield `function(lane, item)` for each item, in order."""

        def call(item):
            lane = self._idle.get()
            try:
                return function(lane, item)
            finally:
                self._idle.put(lane)

        return self._threads.map(call, items)

    def close(self):
        self._threads.shutdown(cancel_futures=True)
        for lane in self._lanes:
            lane.close()
