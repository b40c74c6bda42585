#!/usr/bin/env bash
# Installs Home Assistant from PyPI and Node-RED from npm in build/home, which takes about 1.5 GB.
set -euo pipefail
cd "$(dirname "$0")/../../.."
prefix=$PWD/build/home
[ ! "$prefix/installed" -nt tests/system/home/install.sh ] || exit 0

micromamba create -qy -p "$prefix" --override-channels -c conda-forge python=3.14 pip nodejs=24
export PATH=$prefix/bin:$PATH
install=(python -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-compile)
"${install[@]}" homeassistant==2026.12.4 'home-assistant-frontend==20261125.*'
python -I tests/system/home/requirements.py >"$prefix/requirements.txt"
"${install[@]}" -r "$prefix/requirements.txt" -c "$prefix/lib/python3.14/site-packages/homeassistant/package_constraints.txt"
npm install --prefix "$prefix/node-red" --no-audit --no-fund node-red@5.0.7
touch "$prefix/installed"
