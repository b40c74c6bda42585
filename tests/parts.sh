#!/usr/bin/env bash
# Runs the given make targets that have not passed on this code yet, and prints the recorded result of each.
# A failure does not stop the later targets. The results and logs are in build/results.
#
# A pass holds while the committed files stay the same. With --release, uncommitted changes are refused, and a change
# to the manual alone repeats only release-manual.
set -uo pipefail
cd "$(dirname "$0")/.."
trap 'exit 130' INT
results=build/results
manual=$'\t(.*\\.md|docs/.*\\.(png|svg|css)|mkdocs\\.yml)$'
is_release=
[ "${1:-}" = --release ] && is_release=true && shift

is_clean() { changes=$(git status --porcelain 2>&1) && [ -z "$changes" ]; }

# Prints a hash of the files on which a part depends. Uncommitted files match no other run.
inputs_of() {
    if ! is_clean; then
        echo "uncommitted-$$"
    elif [ "$is_release" ] && [ "$1" != release-manual ]; then
        git ls-tree -r HEAD | grep -vE "$manual" | git hash-object --stdin
    else
        git rev-parse 'HEAD^{tree}'
    fi
}

has_passed() { grep -qs "^passed .*; $(inputs_of "$1")$" "$results/$1"; }

mkdir -p "$results"
for part in "$@"; do
    if [ "$is_release" ] && ! is_clean; then
        printf 'A release is checked on one commit. Commit or remove these changes:\n%s\n' "$changes" >&2
        exit 1
    fi
    has_passed "$part" && continue
    commit=$(git describe --always --dirty --exclude '*' 2>/dev/null || echo unknown)
    inputs=$(inputs_of "$part")
    SECONDS=0
    echo "== $part"
    if "${MAKE:-make}" --no-print-directory "$part" 2>&1 | tee -i "$results/$part.log"; then result=passed; else result=FAILED; fi
    [ "$inputs" = "$(inputs_of "$part")" ] || result="EDITED while running"
    echo "$result on $commit in $SECONDS s; $inputs" >"$results/$part"
done

status=0
for part in "$@"; do
    line=$(cut -d ';' -f 1 "$results/$part")
    if ! has_passed "$part"; then
        line="${line/#passed/OUTDATED: passed}; see $results/$part.log"
        status=1
    fi
    printf '%-17s %s\n' "$part" "$line"
done
exit "$status"
