#!/usr/bin/env bash
# Runs the short tests of the core and of broker.testing on the newest CPython that conda-forge has.
# Arguments are passed to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."
prefix=$PWD/build/newest

if ! command -v micromamba >/dev/null; then
    echo "Cannot test on the newest Python: install micromamba from conda-forge." >&2
    case ${CI:-} in
    [Tt]rue | TRUE | 1) exit 1 ;;
    *) exit 0 ;;
    esac
fi

# A new environment picks up new releases; the downloads are cached.
rm -rf "$prefix"
micromamba create -qy -p "$prefix" --override-channels -c conda-forge python pip
"$prefix/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action ignore --no-compile \
    -c constraints.txt --editable '.[auth,uvloop]' \
    aiomqtt anyio fastapi freezegun httpx2 hypothesis paho-mqtt pytest pytest-asyncio pytest-timeout pytest-xdist \
    trustme uvicorn websockets
"$prefix/bin/python" --version
exec "$prefix/bin/python" -m pytest \
    tests/{testing,config,conformance,core,embedding,hook,message_log,mqtt,packet,session,store,topic,transport} \
    tests/app/test_kit_loops.py tests/system/hook_variants/test_variants.py::test_one_broker{,_with_eager_tasks} "$@"
