"""The project's own pytest plugins divide the tests without loss, and keep them from failing each other."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

MATRIX = """
import pytest

@pytest.mark.parametrize("case", range(5))
def test_matrix(case): ...
def test_left_out(): ...
@pytest.mark.full
def test_storm(): ...
"""

LEFTOVERS = """
import asyncio, gc, logging, threading
from tests.support import leftovers

leftovers.THREAD_END_SECONDS = 0
gc.disable()

def test_forgets_a_future_and_a_level():
    cycle = [asyncio.new_event_loop().create_future()]
    cycle[0].set_exception(OSError())
    cycle.append(cycle)
    logging.getLogger("broker").setLevel(logging.CRITICAL)

def test_forgets_a_thread():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

def test_bystander(caplog):
    gc.unfreeze()
    gc.collect()
    logging.getLogger("broker").warning("own")
    assert caplog.messages == ["own"]
"""


@pytest.fixture
def run_pytest(tmp_path):
    def run(files, *options):
        (tmp_path / "pytest.ini").touch()
        (tmp_path / "tests").mkdir(exist_ok=True)
        for name, text in files.items():
            (tmp_path / "tests" / name).write_text(text)
        plugins = ["-p", "tests.support.leftovers", "-p", "tests.support.suites"]
        command = [sys.executable, "-m", "pytest", "tests", "-rA", *plugins, *options]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    return run


def with_outcome(outcome, result):
    return re.findall(rf"^{outcome} tests/(\S+)", result.stdout, re.MULTILINE)


def test_each_short_test_is_in_exactly_one_suite(run_pytest):
    files = {"test_a.py": MATRIX, "test_b.py": MATRIX, "quick.txt": "test_a.py 2\ntest_a.py::*left_out 0"}
    quick = with_outcome("PASSED", run_pytest(files, "--suite", "quick"))
    more = with_outcome("PASSED", run_pytest(files, "--suite", "more", "--shuffle", "1"))
    assert [name.partition("[")[0] for name in quick] == ["test_a.py::test_matrix"] * 2
    assert len(quick + more) == len({*quick, *more}) == 12
    assert more != sorted(more, key=lambda name: name.partition("::")[0])


def test_version_chooses_the_long_tests_of_a_release(run_pytest):
    storms = MATRIX.replace("def test_storm()", "@pytest.mark.parametrize('n', range(50))\ndef test_storm(n)")
    files = dict.fromkeys(["test_a.py", "test_b.py", "test_c.py"], storms)
    files["release.txt"] = ". 2\ntest_a.py 3"

    def sample(version):
        files["conftest.py"] = f"from tests.support import suites\nsuites.VERSION = {version!r}"
        return with_outcome("PASSED", run_pytest(files, "--full", "--suite", "release"))

    first = sample("1.0")
    assert [name.startswith("test_a") for name in first] == [True] * 3 + [False] * 4
    assert all("test_storm" in name for name in first)
    assert first == sample("1.0") != sample("1.10")


def test_a_release_leaves_out_the_cases_with_nats_2_10(run_pytest):
    cases = "@pytest.mark.parametrize('v', ['2.10', (2, 10), (3, (2, 10)), 'newest'])\ndef test_storm(v)"
    files = {"test_a.py": MATRIX.replace("def test_storm()", cases), "release.txt": "test_a.py"}
    passed = with_outcome("PASSED", run_pytest(files, "--full", "--suite", "release"))
    assert passed == ["test_a.py::test_storm[newest]"]


def test_line_that_selects_no_test_is_an_error(run_pytest):
    files = {"test_a.py": MATRIX, "quick.txt": "test_a.py\ntest_a.py::test_renamed"}
    result = run_pytest(files, "--suite", "quick", "-p", "xdist.plugin", "-n", "1")
    assert result.returncode != 0
    assert "select no test: ['test_a.py::test_renamed']" in result.stdout


def test_leftovers_do_not_reach_a_later_test(run_pytest):
    result = run_pytest({"test_a.py": LEFTOVERS})
    assert "test_a.py::test_bystander" in with_outcome("PASSED", result)
    assert with_outcome("ERROR", result) == ["test_a.py::test_forgets_a_thread"]
    assert "left threads running: forgotten" in result.stdout
