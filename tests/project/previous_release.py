"""Run an earlier release's short tests, with its examples and manual, against the current packages.

    python -m tests.project.previous_release COMMIT [PYTEST_ARGUMENT...]

This file is also the pytest plugin of that run. It leaves out the tests that use a private name.
"""

import inspect
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGES = ("_pybroker", "broker", "pytest_pybroker", "spark")
STORE_SAMPLES = "tests/store/formats"  # the tests expect one for each format that the package knows
PRIVATE_NAME = re.compile(r"(?<!self)\._[a-z]")
MISSING_IMPORT = re.compile(r"(No module named|cannot import name '\w+' from) '(broker|spark)\.")


def pytest_collection_modifyitems(config, items):
    functions = {item.function for item in items}
    private = {each for each in functions if PRIVATE_NAME.search(inspect.getsource(each))}
    config.hook.pytest_deselected(items=[item for item in items if item.function in private])
    items[:] = [item for item in items if item.function not in private]


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Skip a module that imports a removed internal name. test_released_interface.py checks public names."""
    report = yield
    if report.failed and MISSING_IMPORT.search(report.longreprtext):
        report.longrepr = (str(collector.path), 0, report.longreprtext.splitlines()[-1])
        report.outcome = "skipped"
    return report


def main(commit, *arguments):
    from tests.support.releases import ROOT, unpack_release

    tree = ROOT / "build" / "previous"
    shutil.rmtree(tree, ignore_errors=True)
    unpack_release(commit, tree, packages=())
    for name in PACKAGES:
        shutil.rmtree(tree / name, ignore_errors=True)
        shutil.copytree(ROOT / name, tree / name)
    shutil.copytree(ROOT / STORE_SAMPLES, tree / STORE_SAMPLES, dirs_exist_ok=True)
    tools = [each for each in (ROOT / "build").iterdir() if each != tree]
    for folder, names, _ in os.walk(ROOT / "tests"):
        if "node_modules" in names:
            names.remove("node_modules")
            tools.append(Path(folder, "node_modules"))
    for tool in tools:
        link = tree / tool.relative_to(ROOT)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(tool)
    shutil.copy(__file__, tree)
    return subprocess.call([sys.executable, "-m", "pytest", "-p", Path(__file__).stem, *arguments], cwd=tree)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if sys.argv[1:] else __doc__)
