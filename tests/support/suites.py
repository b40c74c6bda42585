"""A pytest plugin that selects and orders the tests.

The *short* tests are all those without the mark `full`. `tests/quick.txt` divides them into two suites:
`--suite quick` runs the listed tests, and `--suite more` runs the others.
"""

import random
from collections import defaultdict
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

QUICK_LIST = "tests/quick.txt"


@dataclass(frozen=True)
class Entry:
    """One line of the list."""

    line: str
    path: Path
    name_pattern: str
    maximum_cases: int | None


ENTRIES = pytest.StashKey[list[Entry]]()


def read_entries(file):
    entries = []
    for line in file.read_text().splitlines():
        if words := line.partition("#")[0].split():
            path, _, name_pattern = words[0].partition("::")
            maximum_cases = int(words[1]) if words[1:] else None
            entries.append(Entry(line, file.parent / path, name_pattern or "*", maximum_cases))
    return entries


def needs_postgresql(item):
    """`make test` does not install it. A parameter can name the fixture too."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return "postgresql" in (*item.fixturenames, parameters.get("database"))


def split_quick(items, entries):
    """Return the items that *entries* select, and the entries that decide on no test."""
    functions = defaultdict(list)
    for item in items:
        if not needs_postgresql(item):
            functions[item.path, item.originalname].append(item)
    files = {path for path, _ in functions}
    by_file = {path: [each for each in entries if path.is_relative_to(each.path)] for path in files}
    quick = set()
    used = set()
    for (path, name), cases in functions.items():
        if matches := [each for each in by_file[path] if fnmatchcase(name, each.name_pattern)]:
            entry = matches[-1]
            used.add(entry)
            if entry.maximum_cases is not None and entry.maximum_cases < len(cases):
                # The name is the seed, so that the functions of one matrix get different cases.
                cases = random.Random(name).sample(cases, entry.maximum_cases)
            quick.update(cases)
    return quick, [each for each in entries if each not in used]


def pytest_addoption(parser):
    parser.addoption(
        "--full",
        action="store_true",
        help="also run tests marked `full`, every transport, and property tests with more, random examples",
    )
    parser.addoption("--suite", choices=["quick", "more"], help=f"the tests in {QUICK_LIST}, or the others")
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the tests in a random order")


def pytest_configure(config):
    config.stash[ENTRIES] = read_entries(config.rootpath / QUICK_LIST) if config.getoption("--suite") else []


def pytest_ignore_collect(collection_path, config):
    """Import only the listed modules for the quick suite, which lacks the libraries of the others."""
    if config.getoption("--suite") != "quick":
        return None
    for entry in config.stash[ENTRIES]:
        if collection_path.is_relative_to(entry.path) or entry.path.is_relative_to(collection_path):
            return None
    return True


def keep_only(config, items, is_kept):
    config.hook.pytest_deselected(items=[item for item in items if not is_kept(item)])
    items[:] = filter(is_kept, items)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(session, config, items):
    """Select before other plugins do, so that an option such as `-k` moves no test to the other suite."""
    if not config.getoption("--full"):
        keep_only(config, items, lambda item: not item.get_closest_marker("full"))
    if suite := config.getoption("--suite"):
        quick, unused = split_quick(items, config.stash[ENTRIES])
        keep_only(config, items, lambda item: (item in quick) == (suite == "quick"))
        if unused and config.args == ["tests"]:
            problem = f"these lines select no test: {[each.line for each in unused]}"
            session.ihook.pytest_collectreport(report=pytest.CollectReport(QUICK_LIST, "failed", problem, []))
    yield
    if (seed := config.getoption("--shuffle")) is not None:
        random.Random(seed).shuffle(items)
    items.sort(key=lambda item: item.get_closest_marker("long") is None)  # they overlap the other tests
