#!/bin/sh
# The image's `pybroker`, which lets the image stand in for eclipse-mosquitto. It is also installed as `mosquitto`.
# `docker exec` skips an entry point, so each command finds mosquitto's file here.
set -eu
program=/opt/pybroker/bin/pybroker
record=${PYBROKER_ADDRESS_FILE-/dev/shm/pybroker}-mosquitto # the FILE of `mosquitto -c FILE`

case ${1-} in
    mosquitto | mosquitto_* | sh | ash | bash | /*) exec "$@" ;; # the commands that mosquitto's image is given
    init | restore | import-mosquitto | passwd | pub | sub | bq) exec "$program" "$@" ;; # these read no settings
esac

named=${PYBROKER_CONFIG-}
previous=
for word; do
    case $previous in -c | --config) named=$word ;; esac
    case $word in -c?* | --config=* | *.toml) named=${named:-$word} ;; esac
    previous=$word
done

file=/mosquitto/config/mosquitto.conf
if [ "$named" ]; then
    [ "${0##*/}" = mosquitto ] || exec "$program" "$@"
elif [ -s "$record" ]; then
    file=$(cat "$record")
elif [ -e "${PYBROKER_DEFAULT_CONFIG-}" ] || [ ! -e "$file" ]; then
    exec "$program" "$@"
fi

[ "$PWD" != /data ] || cd / # mosquitto's image runs there, so relative paths start there
if [ "$named" ]; then
    file=$named
    realpath -ms -- "$file" >"$record" || true
else
    export PYBROKER_DEFAULT_CONFIG="$file"
fi
# Without persistence, the control socket is in this folder, which belongs to user 1883.
[ -w "${STATE_DIRECTORY-}" ] || export STATE_DIRECTORY="$record-state"

# As in mosquitto's image, root hands over the folders, and stays root only if the file says so.
if [ "$(id -u)" = 0 ]; then
    case ${1-} in '' | -* | serve) chown -R 1883:1883 /mosquitto/data /mosquitto/log || true ;; esac
    grep -qs '^[[:space:]]*user[[:space:]]' "$file" || export PYBROKER_USER="${PYBROKER_USER:-mosquitto}"
fi
# This link to Python names the daemon `mosquitto`, for `pidof` and `pkill`.
case ${1-} in '' | -* | serve) exec /opt/pybroker/sbin/mosquitto "$program" "$@" ;; esac
exec "$program" "$@"
