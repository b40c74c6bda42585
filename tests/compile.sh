#!/usr/bin/env bash
# Builds a wheel with compiled modules and installs it in an environment of its own, which borrows what the
# tests need from .venv, beside a folder where `broker` is what was installed: the sources of this tree are
# not in the way there. tests/compiled.sh runs tests in that folder.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD/build/compiled
venv=$root/venv

# Compiling takes many minutes, so the wheel is kept until one of its inputs changes.
inputs=$(find _pybroker broker pytest_pybroker spark hatch_build.py pyproject.toml constraints.txt .venv/pyvenv.cfg \
    -name __pycache__ -prune -o -type f -exec cksum {} + | sort)
if [ "$inputs" != "$(cat "$root/inputs" 2>/dev/null)" ]; then
    rm -rf "$root"
    PYBROKER_COMPILE=1 .venv/bin/python -m pip wheel --quiet --disable-pip-version-check --no-deps -w "$root/dist" .
    echo "$inputs" >"$root/inputs"
fi

rm -rf "$root/tree" "$venv"
mkdir "$root/tree"
.venv/bin/python -m venv --without-pip "$venv"
packages=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
.venv/bin/python -m pip --python "$venv/bin/python" install --quiet --disable-pip-version-check --no-deps "$root"/dist/*.whl
.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))' >"$packages/tests.pth"

cp -a tests deploy docs examples benchmarks ./*.md ./*.py mkdocs.yml pyproject.toml constraints.txt Makefile "$root/tree"
ln -s "$packages/broker" "$packages/spark" "$packages"/*__mypyc* "$root/tree"
ln -s "$PWD/build" "$root/tree/build" # the servers that tests/install.sh unpacked
