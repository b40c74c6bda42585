"""The source of earlier releases, from the repository's history."""

import subprocess
from pathlib import Path

from tests.support.tools import require, require_tool

ROOT = Path(__file__).parents[2]


def unpack_release(commit, folder, packages=("broker",)):
    """Put the *packages* of a commit in *folder*, and return the folder."""
    git = require_tool("git")
    # The compiled build runs a copy of the tests, in a subfolder of the clone.
    to_top = subprocess.run([git, "rev-parse", "--show-cdup"], cwd=ROOT, capture_output=True, text=True)
    top = ROOT / to_top.stdout.strip()
    archive = subprocess.run([git, "archive", commit, *packages], cwd=top, capture_output=True)
    require(archive.returncode == 0, "a clone with its whole history")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
