#!/usr/bin/env bash
# Runs the given make targets that have not passed yet, and prints the recorded result of each.
# A failure does not stop the later targets. The results are in build/results.
set -uo pipefail
cd "$(dirname "$0")/.."
results=build/results
mkdir -p "$results"

has_passed() { grep -qs '^passed' "$results/$1"; }

for part in "$@"; do
    has_passed "$part" && continue
    commit=$(git describe --always --dirty --exclude '*' 2>/dev/null || echo unknown)
    SECONDS=0
    if "${MAKE:-make}" --no-print-directory "$part"; then result=passed; else result=FAILED; fi
    echo "$result on $commit in $SECONDS s" >"$results/$part"
done

status=0
for part in "$@"; do
    printf '%-15s %s\n' "$part" "$(cat "$results/$part")"
    has_passed "$part" || status=1
done
exit "$status"
