"""A pytest plugin that selects and orders the tests.

The *short* tests are all those without the mark `full`. `tests/quick.txt` divides them into two suites:
`--suite quick` runs the listed tests, and `--suite more` runs the others.
`--full --suite release` runs the sample of long tests in `tests/release.txt`.
"""

import random
from collections import defaultdict
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from broker.config import VERSION

LISTS = {"quick": "tests/quick.txt", "more": "tests/quick.txt", "release": "tests/release.txt"}
FULL_TIMEOUT_SECONDS = 1200  # catches hangs; on a busy machine, long tests outlast the common timeout


@dataclass(frozen=True)
class Entry:
    """One line of the list."""

    line: str
    path: Path
    name_pattern: str
    maximum_cases: int | None


ENTRIES = pytest.StashKey[list[Entry]]()
LISTED = pytest.StashKey[tuple[set[Path], set[Path]]]()  # the entries' paths, and the folders above them


def read_entries(file):
    entries = []
    for line in file.read_text().splitlines():
        if words := line.partition("#")[0].split():
            path, _, name_pattern = words[0].partition("::")
            maximum_cases = int(words[1]) if words[1:] else None
            entries.append(Entry(line, file.parent / path, name_pattern or "*", maximum_cases))
    return entries


def needs_database_server(item):
    """`make test` installs none. A parameter can name the fixture too."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return any(name in (*item.fixturenames, parameters.get("database")) for name in ("postgresql", "mariadb"))


def runs_nats_2_10(item):
    """That server sometimes fails to catch up after a restart, which says nothing about a release."""
    parameters = repr(item.callspec.params) if hasattr(item, "callspec") else ""
    return "'2.10'" in parameters or "(2, 10)" in parameters


def select(items, entries, seed=""):
    """Return the items that *entries* select, and the entries that decide on no test."""
    functions = defaultdict(list)
    for item in items:
        functions[item.path, item.originalname].append(item)
    files = {path for path, _ in functions}
    by_file = {path: [each for each in entries if path.is_relative_to(each.path)] for path in files}
    selected = set()
    used = set()
    for (path, name), cases in functions.items():
        if matches := [each for each in by_file[path] if fnmatchcase(name, each.name_pattern)]:
            entry = matches[-1]
            used.add(entry)
            if entry.maximum_cases is not None and entry.maximum_cases < len(cases):
                # The name is part of the seed, so that the functions of one matrix get different cases.
                cases = random.Random(seed + name).sample(cases, entry.maximum_cases)
            selected.update(cases)
    return selected, [each for each in entries if each not in used]


def pytest_addoption(parser):
    parser.addoption(
        "--full",
        action="store_true",
        help="also run tests marked `full`, every transport, and property tests with more, random examples",
    )
    parser.addoption(
        "--suite", choices=LISTS, help="the tests in quick.txt, the others, or those in release.txt"
    )
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the tests in a random order")


def pytest_configure(config):
    suite = config.getoption("--suite")
    config.stash[ENTRIES] = read_entries(config.rootpath / LISTS[suite]) if suite else []
    paths = {entry.path for entry in config.stash[ENTRIES]}
    config.stash[LISTED] = paths, {folder for path in paths for folder in path.parents}


def pytest_runtest_call(item):
    """Storms and soaks draw their seeds from `random`, so a release repeats its own."""
    if item.config.getoption("--suite") == "release":
        random.seed(VERSION + item.name)


def pytest_ignore_collect(collection_path, config):
    """Import only the listed modules for the quick suite, which lacks the libraries of the others."""
    if config.getoption("--suite") != "quick":
        return None
    paths, folders = config.stash[LISTED]
    is_listed = collection_path in folders or not paths.isdisjoint(
        (collection_path, *collection_path.parents)
    )
    return None if is_listed else True


def keep_only(config, items, is_kept):
    config.hook.pytest_deselected(items=[item for item in items if not is_kept(item)])
    items[:] = filter(is_kept, items)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(session, config, items):
    """Select before other plugins do, so that an option such as `-k` moves no test to the other suite."""
    if not config.getoption("--full"):
        keep_only(config, items, lambda item: not item.get_closest_marker("full"))
    if suite := config.getoption("--suite"):
        entries = config.stash[ENTRIES]
        if suite == "release":
            candidates = [x for x in items if x.get_closest_marker("full") and not runs_nats_2_10(x)]
            listed, unused = select(candidates, entries, VERSION)
        else:
            listed, unused = select([x for x in items if not needs_database_server(x)], entries)
        keep_only(config, items, lambda item: (item in listed) == (suite != "more"))
        if config.args != ["tests"]:  # each part of a release check names whole files
            files = {config.rootpath / each for each in config.args}
            unused = [x for x in unused if suite == "release" and (x.path in files or not x.path.exists())]
        if unused:
            problem = f"these lines select no test: {[each.line for each in unused]}"
            session.ihook.pytest_collectreport(
                report=pytest.CollectReport(LISTS[suite], "failed", problem, [])
            )
    yield
    for item in items:
        if item.get_closest_marker("full") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(FULL_TIMEOUT_SECONDS))
    if (seed := config.getoption("--shuffle")) is not None:
        random.Random(seed).shuffle(items)
    items.sort(key=lambda item: item.get_closest_marker("long") is None)  # they overlap the other tests
