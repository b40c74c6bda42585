"""A part of the release check counts only for the code on which it has passed."""

import os
import shutil
import subprocess

import pytest

from tests.project.previous_release import find_affected_tests
from tests.support.releases import ROOT
from tests.support.tools import require_tool

PARTS = ["release-cluster", "release-manual"]
FILES = {
    ".gitignore": "build\n",
    "make.sh": '#!/bin/sh\necho "$2" >>build/calls\neval "$ACTION"\n',
    "broker/core.py": "",
    "docs/guide.md": "one\n",
    "examples/lamp.py": "one\n",
    "tests/support/wire.py": "one\n",
    "tests/support/peer.py": "from tests.support import wire\n",
    "tests/a/conftest.py": "one\n",
    "tests/a/test_peer.py": "from tests.support.peer import Peer\ndef test_one():\n    pass\n",
    "tests/b/test_manual.py": 'read("guide.md")\nload("lamp")\n',
}


class Repository:
    def __init__(self, root):
        self.root = root
        self.git("init")
        self.write(FILES)
        shutil.copy(ROOT / "tests/parts.sh", root / "tests")
        (root / "make.sh").chmod(0o755)
        self.commit()

    def git(self, *words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        subprocess.run([require_tool("git"), *identity, *words], cwd=self.root, check=True)

    def write(self, files):
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--no-gpg-sign", "--allow-empty", "-m", "Change")

    def check(self, action=""):
        """Return whether the check has passed, and the parts that it has run."""
        self.write({"build/calls": ""})
        environment = os.environ | {"MAKE": "./make.sh", "ACTION": action}
        command = [self.root / "tests/parts.sh", "--release", *PARTS]
        status = subprocess.call(command, env=environment, start_new_session=True)
        return status == 0, (self.root / "build/calls").read_text().split()


@pytest.fixture
def repository(tmp_path):
    return Repository(tmp_path)


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [
        ([], []),
        (["docs/guide.md", "README.md"], PARTS[1:]),
        (["broker/core.py"], PARTS),
        (["docs/a.py"], PARTS),
    ],
)
def test_commit_repeats_the_parts_that_it_can_affect(repository, changed, repeated):
    assert repository.check() == (True, PARTS)
    repository.write(dict.fromkeys(changed, "two\n"))
    assert repository.check() == (not changed, [])
    repository.commit()
    assert repository.check() == (True, repeated)


@pytest.mark.parametrize(
    ("action", "repeated"),
    [
        ("[ $2 = release-manual ]", PARTS[:1]),
        ("[ $2 = release-cluster ] || kill -9 $PPID", PARTS[1:]),
        ("echo edit >broker/core.py", PARTS),
    ],
    ids=["failure", "interruption", "edit"],
)
def test_check_resumes_with_the_parts_that_have_not_passed(repository, action, repeated):
    assert not repository.check(action)[0]
    repository.git("checkout", ".")
    assert repository.check() == (True, repeated)


def test_failed_part_keeps_its_output(repository, capfd):
    assert not repository.check('echo "$2 has a fault" >&2; [ $2 = release-manual ]')[0]
    log = "build/results/release-cluster.log"
    assert f"see {log}" in capfd.readouterr().out
    assert (repository.root / log).read_text() == "release-cluster has a fault\n"


def test_part_can_report_its_failures_after_ctrl_c(repository):
    log = "build/results/release-cluster.log"
    wait_for_log = f"echo running; until [ -s {log} ]; do sleep 0.01; done"
    assert not repository.check(f"trap '' INT; {wait_for_log}; kill -INT 0; echo summary; false")[0]
    assert (repository.root / log).read_text() == "running\nsummary\n"


@pytest.mark.parametrize(
    ("name", "old", "new", "affected"),
    [
        ("tests/a/test_peer.py", "pass", "assert True", ["test_peer"]),
        ("tests/a/test_peer.py", "test_one", "test_renamed", []),
        ("tests/a/conftest.py", "one", "two", ["test_peer"]),
        ("tests/support/wire.py", "one", "two", ["test_peer"]),
        ("tests/support/wire.py", "one", "one\nadded", []),
        ("docs/guide.md", "one", "two", ["test_manual"]),
        ("examples/lamp.py", "one", "two", ["test_manual"]),
    ],
)
def test_comparison_takes_the_tests_that_ci_no_longer_runs_unchanged(repository, name, old, new, affected):
    repository.write({name: FILES[name].replace(old, new)})
    assert [each.stem for each in find_affected_tests("HEAD", repository.root, repository.root)] == affected
