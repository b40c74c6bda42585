"""Run pyright and mypy on the Python examples of the manual, and on `usage.py`. See `make check`.

Both run with their default settings, as in a user's editor, except that mypy also checks functions without
annotations. pyright comes from npm. Without npm it is skipped, which is an error under CI=true.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
PYRIGHT = HERE / "node_modules" / "pyright" / "index.js"
ONE_FILE = {"pytest"}  # pages whose examples continue each other
UNTYPED = ("spark", "sensor-data", "django")  # pages whose examples are fragments for packages without types

BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# (?:add to )?(\S+\.py)\n")  # begins an example that others import or continue


def write_examples(folder):
    """Write each example to a file, with the line numbers of its page. Return the page of each file."""
    pages = {}
    manual = sorted((ROOT / "docs").rglob("*.md"))
    assert manual, "the manual has no pages"
    for page in [ROOT / "README.md", *manual]:
        if page.stem.startswith(UNTYPED):
            continue
        text = page.read_text()
        for number, block in enumerate(BLOCK.finditer(text)):
            name = f"{page.stem.replace('-', '_')}_{0 if page.stem in ONE_FILE else number}.py"
            if named := FILE_NAME.match(block[1]):
                name = named[1]
            file = folder / name
            file.parent.mkdir(exist_ok=True)
            earlier = file.read_text() if name in pages else ""
            gap = text.count("\n", 0, block.start(1)) - earlier.count("\n")
            file.write_text(earlier + "\n" * gap + block[1])
            pages[name] = page.relative_to(ROOT).as_posix()
    shutil.copy(HERE / "usage.py", folder)
    return pages | {"usage.py": "tests/project/types/usage.py"}


def install_pyright():
    """Return True if pyright can run."""
    if not (npm := shutil.which("npm")):
        return False
    installed = HERE / "node_modules" / ".package-lock.json"
    if not installed.exists() or installed.stat().st_mtime < (HERE / "package-lock.json").stat().st_mtime:
        subprocess.run([npm, "ci", "--no-audit", "--no-fund"], cwd=HERE, check=True)
    return True


def main():
    mypy = [sys.executable, "-m", "mypy", "--check-untyped-defs", "--follow-imports=silent"]
    mypy += ["--explicit-package-bases", "--cache-dir", str(ROOT / ".mypy_cache" / "examples"), "."]
    commands = {"mypy": mypy}
    if install_pyright():
        commands["pyright"] = ["node", str(PYRIGHT), "--pythonpath", sys.executable]
    else:
        print("pyright is skipped: install npm", file=sys.stderr)
        if os.environ.get("CI", "").lower() in ("true", "1"):
            return 1
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        pages = write_examples(folder)
        (folder / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
        (folder / "mypy.ini").write_text("[mypy]\n[mypy-jsonschema,pandas]\nignore_missing_imports = true\n")
        environment = os.environ | {"MYPYPATH": str(ROOT)}
        processes = {
            tool: subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)
            for tool, command in commands.items()
        }
        for tool, process in processes.items():
            output = process.communicate()[0].replace(f"{folder}{os.sep}", "")
            output = re.sub(r"[\w/]+\.py", lambda found: pages.get(found[0], found[0]), output)
            print(f"{tool} on the examples: {output}", end="")
    return int(any(process.returncode for process in processes.values()))


if __name__ == "__main__":
    sys.exit(main())
