"""Run jobs against one version: each line of input is a job, and gets a line with its result.

    python -m tests.compare.worker {sites,access} FOLDER_OF_THE_PACKAGES MOUNT_POINT

`versions.py` starts this in namespaces of its own. The network has only a loopback interface, so a
program can use the ports of the manual, and reaches nothing else. Each job gets a new process, which
shares the imported modules, and an empty file system.
"""

import faulthandler
import gc
import json
import os
import pkgutil
import resource
import signal
import subprocess
import sys
import traceback
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

from tests.compare import clock

JOBS = {"sites": ["play.play"], "access": ["installations.prepare", "probes.probe"]}
MAX_CPU_SECONDS = 60
MAX_SECONDS = 600


def import_broker(packages):
    sys.path.insert(0, packages)
    package = import_module("broker")
    assert Path(package.__file__).is_relative_to(packages), f"{packages} has no package `broker`"
    for module in pkgutil.walk_packages(package.__path__, "broker.", onerror=lambda _: None):
        try:
            if not module.name.endswith("__main__"):
                import_module(module.name)
        except SyntaxError:
            raise
        except Exception:
            continue  # a job that needs the module reports the error


def run_in_child(job, output):
    os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_CPU, (MAX_CPU_SECONDS, MAX_CPU_SECONDS + 1))
    faulthandler.register(signal.SIGXCPU, chain=True)
    signal.alarm(MAX_SECONDS)
    try:
        result = job()
    except BaseException as error:
        traceback.print_exc()
        result = {"errors": 1, "notes": [repr(error)]}
    output.write(json.dumps(result).encode())
    output.flush()
    os._exit(0)


def run_job(job, folder):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8g", "tmpfs", folder], check=True)
    with open(os.memfd_create("result"), "w+b") as output:
        if not (child := os.fork()):
            run_in_child(job, output)
        try:
            status = os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT).si_status
        finally:
            os.killpg(child, signal.SIGKILL)  # also whatever it has started
        os.waitpid(child, 0)
        output.seek(0)
        result = output.read()
    subprocess.run(["umount", "--recursive", "--lazy", folder], check=True)
    return json.loads(result) if result else {"errors": 1, "notes": [signal.strsignal(status) or "no result"]}


def main(kind, packages, folder):
    jobs = os.fdopen(os.dup(0))
    results = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "route", "add", "local", "default", "dev", "lo"], check=True)
    if kind == "sites":
        clock.install()
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # threads then rarely interrupt others
    import_broker(packages)
    functions = {name.partition(".")[2]: pkgutil.resolve_name(f"tests.compare.{name}") for name in JOBS[kind]}
    gc.freeze()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for line in jobs:
        name, arguments = json.loads(line)
        result = run_job(partial(functions[name], Path(folder), **arguments), folder)
        print(json.dumps(result), file=results, flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
