"""The check of the previous release's programs accepts only the failures that the changelog explains."""

import json

import pytest

from tests.project.previous_release import PACKAGES, SETTINGS, Outcome, check, find_problems

CHANGELOG = """# Changelog

## Unreleased

### Upgrade steps

- Call `start`
  instead of `begin`.

### Hooks

- Hooks are faster.

## 0.1.0

### Upgrade steps

- Move the store.
"""
OLD_TESTS = """
import runpy
import pytest

def test_kept():
    from broker.old_internal import helper
    runpy.run_path("examples/kept.py")

def test_listed():
    runpy.run_path("examples/broken.py")

def test_unlisted():
    runpy.run_path("examples/broken.py")

def test_outdated():
    from broker import removed_internal

def test_skipped():
    pytest.skip("missing tool")
"""
RELEASE = {
    "pytest.ini": "",
    "broker/__init__.py": "start = begin = removed_internal = None",
    "examples/kept.py": "from broker import start",
    "examples/broken.py": "from broker import begin",
    "tests/test_programs.py": OLD_TESTS,
    "tests/test_support.py": "import broker.removed_module",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def check_release(folder, tests, failures):
    settings = [f"tests = {json.dumps(tests)}", 'left_out = "endless"', "[failures]"]
    settings += [f'"tests/test_programs.py::{name}" = "{phrase}"' for name, phrase in failures.items()]
    settings += ["[repairs]", '"broker.old_internal" = "broker.new_internal"']
    write(folder / "old", RELEASE)
    write(folder / "new", {f"{name}/__init__.py": "start = None" for name in PACKAGES})
    write(folder / "new", {"broker/new_internal.py": "helper = None"})
    write(folder / "new", {"CHANGELOG.md": CHANGELOG, SETTINGS: "\n".join(settings)})
    return check(folder / "old", folder / "new")


@pytest.fixture(autouse=True)
def no_plugins(monkeypatch):
    """The project's plugin would need the real packages."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


def test_broken_programs_are_told_from_tests_that_cannot_run(tmp_path):
    failures = dict.fromkeys(["test_listed", "test_outdated"], "`start` instead of `begin`")
    module, unlisted, outdated, skipped = check_release(tmp_path, ["tests"], failures)
    assert module.startswith("tests.test_support could not run")
    assert unlisted.endswith('\n"tests/test_programs.py::test_unlisted" = "WORDS OF THE UPGRADE STEP"')
    assert outdated.startswith("tests/test_programs.py::test_outdated could not run")
    assert skipped.startswith("tests/test_programs.py::test_skipped could not run")


def test_phrase_must_be_in_the_newest_upgrade_steps(tmp_path):
    failures = {"test_listed": "Hooks are faster", "test_unlisted": "Move the store"}
    problems = check_release(tmp_path, [f"tests/test_programs.py::{name}" for name in failures], failures)
    assert ["needs an upgrade step" in each for each in problems] == [True, True]


def test_test_that_the_release_lacks_fails_the_check(tmp_path):
    [problem] = check_release(tmp_path, ["tests/test_programs.py::test_kept", "tests/test_gone.py"], {})
    assert "ran nothing" in problem


@pytest.mark.parametrize(
    ("outcome", "failures", "is_partial", "expected"),
    [
        (Outcome.PASSED, {}, False, None),
        (Outcome.FAILED, {"a": "start"}, False, None),
        (Outcome.FAILED, {"a": " "}, False, "needs an upgrade step"),
        (Outcome.PASSED, {"a": "start"}, False, "a passes"),
        (Outcome.PASSED, {"b": "start"}, False, "no such test"),
        (Outcome.PASSED, {"b": "start"}, True, None),
    ],
)
def test_list_must_match_the_outcomes(outcome, failures, is_partial, expected):
    problems = find_problems({"a": outcome}, failures, "Call start.", is_partial=is_partial)
    assert [expected in each for each in problems] == ([True] if expected else [])
