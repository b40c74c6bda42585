#!/usr/bin/env bash
# Installs the Debian, conda-forge and npm packages that the short tests need.
# With --quick, installs only those of the quick suite. With --full, also installs those of the long tests.
# What cannot be installed is named in one message, and its tests are skipped. Under CI=true that is an error.
# Servers are only unpacked, in build/, because Debian would enable and start them. sudo needs consent, except in CI.
set -euo pipefail
cd "$(dirname "$0")"
suite=${1:-}
python=${PYTHON:-python3}

has() { command -v "$1" >/dev/null; }
is_quick() { [ "$suite" = --quick ]; }
is_ci() { [[ ${CI:-} =~ ^([Tt]rue|TRUE|1)$ ]]; }

# Print the Debian packages that are missing, one per line.
missing_packages() {
    local headers='import os, sys, sysconfig; sys.exit(not os.path.isfile(sysconfig.get_path("include") + "/Python.h"))'
    "$python" -c 'import ensurepip' 2>/dev/null || echo python3-venv
    has mosquitto_pub || echo mosquitto-clients
    has node || echo nodejs
    has npm || echo npm
    has java || [ -x "${JAVA_HOME:-}/bin/java" ] || echo default-jre-headless
    ! is_quick || return 0
    "$python" -c "$headers" || echo python3-dev
    [ "$(uname)" != Linux ] || has systemd-analyze || echo systemd
    has cc || printf '%s\n' gcc libc6-dev
    has openssl || echo openssl
    has curl || echo curl
    has sqlite3 || echo sqlite3
    has git || echo git
    [ -e /usr/include/openssl/ssl.h ] || echo libssl-dev
    has ip || echo iproute2
    has chromium || has chromium-browser || has google-chrome || echo chromium
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || echo libfaketime
    [ "$suite" != --full ] || has mvn || echo maven
    [ "$suite" != --full ] || has javac || echo default-jdk-headless
    [ "$suite" != --full ] || [ -e /usr/include/MQTTClient.h ] || echo libpaho-mqtt-dev
    [ "$suite" != --full ] || has buildah || echo buildah
    [ "$suite" != --full ] || [ -e /usr/include/mbedtls/x509_crt.h ] || echo libmbedtls-dev
    [ "$suite" != --full ] || [ -e /usr/include/bearssl/bearssl.h ] || echo libbearssl-dev
    [ "$suite" != --full ] || PATH=$PATH:/usr/sbin has debootstrap || echo debootstrap
    if needs_wine; then
        has wine || printf '%s\n' wine wine64
    fi
}

# Print the servers that are missing. Each program has the name of its package.
missing_servers() {
    for name in mosquitto $(is_quick || echo redis-server haproxy nginx); do
        PATH=$PATH:/usr/local/sbin:/usr/sbin:../build/servers/bin has "$name" || echo "$name"
    done
}

needs_consul() { ! is_quick && ! has consul && [ ! -x ../build/consul/bin/consul ]; }
needs_minio() { ! is_quick && ! has minio && [ ! -x ../build/minio/bin/minio ]; }
needs_newer_mosquitto() { ! is_quick && [ ! -x ../build/mosquitto/sbin/mosquitto ]; }
needs_oldest_sqlite() { ! is_quick && [[ $MACHTYPE = x86_64-*linux* ]] && [ ! -x ../build/sqlite/bin/sqlite3 ]; }
needs_nats() { ! PATH=$PATH:/usr/local/sbin:/usr/sbin has nats-server && [ ! -x ../build/nats/usr/sbin/nats-server ]; }
needs_newer_nats() { [ "$suite" = --full ] && [ ! -x ../build/nats-trixie/usr/sbin/nats-server ]; }
needs_newest_nats() { [ "$suite" = --full ] && [ ! -x ../build/nats-sid/usr/sbin/nats-server ]; }
needs_postgresql() { ! is_quick && ! has initdb && [ ! -x ../build/postgresql/bin/initdb ]; }
needs_mysql() { [ "$suite" = --full ] && [ ! -x ../build/mysql/bin/mysqld ]; }
needs_postgis() { [ "$suite" = --full ] && [ ! -x ../build/postgis/bin/initdb ]; }
needs_newer_python() {
    ! is_quick || return
    ! "$python" -c 'import annotationlib, ssl; ssl.HAS_PSK' 2>/dev/null && [ ! -x ../build/python3.14/bin/python ]
}
needs_wine() { [ "$suite" = --full ] && [ "$(uname -m)" = x86_64 ]; }

may_install() {
    local answer
    [ "$(id -u)" -ne 0 ] || return 0
    has sudo || return 1
    ! is_ci || return 0
    [ -t 0 ] && read -r -p "Install them with sudo apt-get? [y/N] " answer && [[ $answer = [Yy]* ]]
}

apt_get() {
    local command=(env DEBIAN_FRONTEND=noninteractive apt-get -qq "$@")
    if [ "$(id -u)" -eq 0 ]; then
        "${command[@]}"
    elif is_ci; then
        sudo -n "${command[@]}"
    else
        sudo "${command[@]}"
    fi
}

# Run apt-get with package lists of our own, which needs no root.
own_lists=${PWD%/*}/build/apt
own_apt_get() {
    local apt=(apt-get -qq -o "Dir::State::lists=$own_lists/lists" -o "Dir::Cache=$own_lists"
        -o "APT::Sandbox::User=$(id -un)")
    if [ ! -d "$own_lists" ]; then
        mkdir -p "$own_lists/lists/partial" && "${apt[@]}" update >&2 || return
    fi
    "${apt[@]}" "$@"
}
trap '[ ! -d "$own_lists" ] || rm -rf "$own_lists"' EXIT

# Unpack the packages $2... in build/$1.
unpack() (
    mkdir -p "../build/$1" && cd "../build/$1" && rm -f ./*.deb && own_apt_get download "${@:2}" || exit
    for file in ./*.deb; do
        dpkg-deb --extract "$file" . && rm "$file" || exit
    done
)

# Print the packages that installing $@ would add.
with_dependencies() {
    own_apt_get --simulate install --no-install-recommends "$@" | sed -n 's/^Inst \([^ ]*\).*/\1/p'
}

# Unpack servers with the libraries that the system lacks, and put their launchers in build/servers/bin.
unpack_servers() (
    packages=$(with_dependencies "$@") &&
        unpack servers/files $packages && mkdir -p ../build/servers/bin && cd ../build/servers || exit
    shopt -s nullglob
    libraries=$(printf '$root/%s:' files/{usr/,}lib/*-linux-* files/usr/lib)
    for program in files/usr/{bin,sbin}/{mosquitto,redis-,haproxy,nginx}*; do
        [ -e "$program" ] || ln -sf "/usr/bin/$(readlink "$program")" "$program" # redis-tools is installed
        launcher=bin/${program##*/}
        printf '#!/bin/sh\nroot=${0%%/*}/..\nLD_LIBRARY_PATH=%s exec "$root/%s" "$@"\n' \
            "${libraries%:}" "$program" >"$launcher" && chmod +x "$launcher" || exit
    done
)

# Unpack package $1 in build/$2 from Debian's suite $3, through the system's own mirror and with private package lists.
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
    if may_install && apt_get update && apt_get install -y --no-install-recommends "${missing[@]}" >/dev/null; then
        missing=()
    fi
fi

advice=
[ "${#missing[@]}" -eq 0 ] || advice+=" On Debian, run as root: apt-get install ${missing[*]}."
servers=($(missing_servers))
if [ "${#servers[@]}" -gt 0 ] && has dpkg-deb; then
    unpack_servers "${servers[@]}" || advice+=" Put these on the PATH: ${servers[*]}."
fi
if needs_consul && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/consul" --override-channels -c conda-forge consul=1.7.3 ||
        advice+=" Put consul on the PATH (micromamba could not install it)."
fi
if needs_minio && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/minio" --override-channels -c conda-forge minio-server=2025.01.20 ||
        advice+=" Put minio on the PATH (micromamba could not install it)."
fi
if needs_newer_mosquitto && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/mosquitto" --override-channels -c conda-forge mosquitto=2.0.20 ||
        advice+=" Put mosquitto 2.0.20 or later in build/mosquitto (micromamba could not install it)."
fi
if needs_oldest_sqlite && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/sqlite" --override-channels -c conda-forge sqlite=3.32.3 ||
        advice+=" Put SQLite 3.32.3 in build/sqlite (micromamba could not install it)."
fi
if needs_postgresql && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/postgresql" --override-channels -c conda-forge postgresql=17 ||
        advice+=" Put PostgreSQL's initdb on the PATH (micromamba could not install it)."
fi
if needs_mysql && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/mysql" --override-channels -c conda-forge mysql-server=9.6 ||
        advice+=" Put MySQL in build/mysql (micromamba could not install it)."
fi
if needs_postgis && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/postgis" --override-channels -c conda-forge postgis=3.6 postgresql=18 ||
        advice+=" Put PostgreSQL with PostGIS in build/postgis (micromamba could not install it)."
fi
if needs_newer_python && has micromamba; then
    micromamba create -qy -p "${PWD%/*}/build/python3.14" --override-channels -c conda-forge python=3.14 ||
        advice+=" Put python3.14 on the PATH (micromamba could not install it)."
fi
if { needs_consul || needs_minio || needs_newer_mosquitto || needs_postgresql || needs_mysql || needs_postgis ||
    needs_oldest_sqlite || needs_newer_python || needs_wine; } && ! has micromamba; then
    advice+=" Install micromamba from conda-forge (Debian does not package it)."
fi
if ! is_quick && ! has promtool && [ ! -x ../build/prometheus/usr/bin/promtool ] && has dpkg-deb; then
    unpack prometheus prometheus && [ -x ../build/prometheus/usr/bin/promtool ] ||
        advice+=" Put prometheus and promtool on the PATH."
fi
if ! is_quick && ! has influxd && [ ! -x ../build/influxdb/usr/bin/influxd ] && has dpkg-deb; then
    unpack influxdb influxdb || advice+=" Put influxd 1.x on the PATH."
fi
if ! is_quick && ! has victoria-metrics && [ ! -x ../build/victoria-metrics/usr/bin/victoria-metrics ] && has dpkg-deb; then
    unpack victoria-metrics victoria-metrics || advice+=" Put victoria-metrics on the PATH."
fi
if ! is_quick && [ ! -x ../build/mariadb/usr/sbin/mariadbd ] && has dpkg-deb; then
    libraries=$(with_dependencies mariadb-server-core mariadb-client-core) &&
        unpack mariadb $libraries mariadb-server{,-core} mariadb-client-core || advice+=" Unpack Debian's MariaDB in build/mariadb."
fi
if ! is_quick && [ ! -x ../build/pgbouncer/usr/sbin/pgbouncer ] && has dpkg-deb; then
    unpack pgbouncer pgbouncer $(with_dependencies pgbouncer | grep ^lib) || advice+=" Unpack Debian's PgBouncer in build/pgbouncer."
fi
if needs_nats && has dpkg-deb; then
    unpack nats nats-server || advice+=" Put nats-server on the PATH."
fi
if needs_newer_nats && has dpkg-deb; then
    unpack_from_suite nats-server nats-trixie trixie || advice+=" Put nats-server 2.10 or later on the PATH."
fi
if needs_newest_nats && has dpkg-deb; then
    unpack_from_suite nats-server nats-sid sid || advice+=" Put nats-server 2.11 or later on the PATH."
fi
if [ "$suite" = --full ] && has micromamba; then
    system/home/install.sh || advice+=" Home Assistant and Node-RED could not be installed."
fi
if [ -n "$advice" ] && is_ci; then
    echo "Test tools are missing, which is an error in CI.$advice" >&2
    exit 1
elif [ -n "$advice" ]; then
    echo "Test tools are missing, so their tests will be skipped.$advice" >&2
fi

if has npm; then
    for lock in $(find . -name node_modules -prune -o -name package-lock.json -print); do
        folder=$(dirname "$lock")
        [ "$folder/node_modules/.package-lock.json" -nt "$lock" ] || (cd "$folder" && npm ci --no-audit --no-fund)
    done
fi
