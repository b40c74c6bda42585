#!/usr/bin/env bash
# Installs the Debian, conda-forge and npm packages that the tests need; with --full, also for the long tests.
# What cannot be installed is named in one message, and its tests are skipped. Under CI=true that is an error.
set -euo pipefail
cd "$(dirname "$0")"
full=${1:-}
python=${PYTHON:-python3}

has() { command -v "$1" >/dev/null; }

# Print the Debian packages that are missing, one per line.
missing_packages() {
    local headers='import os, sys, sysconfig; sys.exit(not os.path.isfile(sysconfig.get_path("include") + "/Python.h"))'
    "$python" -c 'import ensurepip' 2>/dev/null || echo python3-venv
    "$python" -c "$headers" || echo python3-dev
    has mosquitto_pub || echo mosquitto-clients
    PATH=$PATH:/usr/local/sbin:/usr/sbin has mosquitto || echo mosquitto
    has redis-server || echo redis-server
    [ "$(uname)" != Linux ] || has systemd-analyze || echo systemd
    PATH=$PATH:/usr/local/sbin:/usr/sbin has haproxy || echo haproxy
    case ${CI:-} in # Debian starts nginx on port 80 of every interface, which a developer may not want
    [Tt]rue | TRUE | 1) PATH=$PATH:/usr/local/sbin:/usr/sbin has nginx || echo nginx ;;
    esac
    has node || echo nodejs
    has npm || echo npm
    has cc || printf '%s\n' gcc libc6-dev
    has openssl || echo openssl
    has curl || echo curl
    has git || echo git
    [ -e /usr/include/openssl/ssl.h ] || echo libssl-dev
    has ip || echo iproute2
    has chromium || has chromium-browser || has google-chrome || echo chromium
    has java || [ -x "${JAVA_HOME:-}/bin/java" ] || echo default-jre-headless
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || echo libfaketime
    [ "$full" != --full ] || has mvn || echo maven
    [ "$full" != --full ] || has buildah || echo buildah
    [ "$full" != --full ] || PATH=$PATH:/usr/sbin has debootstrap || echo debootstrap
    if needs_wine; then
        has wine || printf '%s\n' wine wine64
    fi
}

needs_consul() { ! has consul && [ ! -x ../build/consul/bin/consul ]; }
needs_minio() { ! has minio && [ ! -x ../build/minio/bin/minio ]; }
needs_nats() { ! PATH=$PATH:/usr/local/sbin:/usr/sbin has nats-server && [ ! -x ../build/nats/usr/sbin/nats-server ]; }
needs_newer_nats() { [ "$full" = --full ] && [ ! -x ../build/nats-trixie/usr/sbin/nats-server ]; }
needs_newest_nats() { [ "$full" = --full ] && [ ! -x ../build/nats-sid/usr/sbin/nats-server ]; }
needs_psk_python() {
    ! "$python" -c 'import ssl; ssl.HAS_PSK' 2>/dev/null && [ ! -x ../build/python3.13/bin/python ]
}
needs_wine() { [ "$full" = --full ] && [ "$(uname -m)" = x86_64 ]; }

apt_get() {
    local command=(env DEBIAN_FRONTEND=noninteractive apt-get -qq "$@")
    if [ "$(id -u)" -eq 0 ]; then
        "${command[@]}"
    elif ! has sudo; then
        return 1
    elif [ -t 0 ]; then
        sudo "${command[@]}"
    else
        sudo -n "${command[@]}" # no terminal to ask for a password
    fi
}

# Unpack package $1 in build/$2. Installing it would start a server on every interface.
unpack() (
    mkdir -p "../build/$2" && cd "../build/$2" && rm -f ./*.deb &&
        { apt-get -qq download "$1" || { apt_get update && apt-get -qq download "$1"; }; } &&
        dpkg-deb --extract "$1"_*.deb .
)

# The same from Debian's suite $3, through the system's own mirror and with private package lists.
unpack_from_suite() (
    mkdir -p "../build/$2/lists/partial" && cd "../build/$2" && rm -f ./*.deb || exit
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    if [ -n "$mirror" ]; then
        printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: main\n' "$mirror" "$3" >suite.sources
    else # the system has no package lists yet
        sed -n "1,/^\$/{s/^Suites:.*/Suites: $3/;p}" /etc/apt/sources.list.d/debian.sources >suite.sources
    fi || exit
    apt=(apt-get -qq -o Dir::Etc::sourcelist=- -o "Dir::Etc::sourceparts=$PWD" -o "Dir::State::lists=$PWD/lists"
        -o "Dir::Cache=$PWD")
    "${apt[@]}" update && "${apt[@]}" download "$1" && dpkg-deb --extract "$1"_*.deb . && rm -r lists
)

missing=($(missing_packages))
if [ "${#missing[@]}" -gt 0 ] && has apt-get; then
    echo "The tests need these system packages: ${missing[*]}"
    if apt_get update && apt_get install -y --no-install-recommends "${missing[@]}" >/dev/null; then
        missing=()
    fi
fi

advice=
[ "${#missing[@]}" -eq 0 ] || advice+=" On Debian, run as root: apt-get install ${missing[*]}."
if needs_consul && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/consul" --override-channels -c conda-forge consul=1.7.3 ||
        advice+=" Put consul on the PATH (micromamba could not install it)."
fi
if needs_minio && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/minio" --override-channels -c conda-forge minio-server=2025.01.20 ||
        advice+=" Put minio on the PATH (micromamba could not install it)."
fi
if needs_psk_python && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/python3.13" --override-channels -c conda-forge python=3.13 ||
        advice+=" Put python3.13 on the PATH (micromamba could not install it)."
fi
if { needs_consul || needs_minio || needs_psk_python || needs_wine; } && ! has micromamba; then
    advice+=" Install micromamba from conda-forge (Debian does not package it)."
fi
if ! has promtool && [ ! -x ../build/prometheus/usr/bin/promtool ] && has dpkg-deb; then
    unpack prometheus prometheus && [ -x ../build/prometheus/usr/bin/promtool ] ||
        advice+=" Put prometheus and promtool on the PATH."
fi
if needs_nats && has dpkg-deb; then
    unpack nats-server nats || advice+=" Put nats-server on the PATH."
fi
if needs_newer_nats && has dpkg-deb; then
    unpack_from_suite nats-server nats-trixie trixie || advice+=" Put nats-server 2.10 or later on the PATH."
fi
if needs_newest_nats && has dpkg-deb; then
    unpack_from_suite nats-server nats-sid sid || advice+=" Put nats-server 2.11 or later on the PATH."
fi
if [ -n "$advice" ]; then
    case ${CI:-} in
    [Tt]rue | TRUE | 1)
        echo "Test tools are missing, which is an error in CI.$advice" >&2
        exit 1
        ;;
    *) echo "Test tools are missing, so their tests will be skipped.$advice" >&2 ;;
    esac
fi

if has npm; then
    for lock in $(find . -name node_modules -prune -o -name package-lock.json -print); do
        folder=$(dirname "$lock")
        [ "$folder/node_modules/.package-lock.json" -nt "$lock" ] || (cd "$folder" && npm ci --no-audit --no-fund)
    done
fi
