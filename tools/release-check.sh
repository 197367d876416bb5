#!/usr/bin/env bash
# Runs the parts of `make release-check` that have not yet passed on this commit:
#
#     tools/release-check.sh TARGET...
#
# Many parts mostly wait, so AT_ONCE of them run side by side, each with one test at a time. Those
# named "*-alone" or "bench-*" measure time, and run last, one by one. A part that fails does not
# stop the others. The results and logs are in build/release-check/COMMIT.
set -euo pipefail
trap 'exit 130' INT # Ctrl-C ends the whole check, and not only its current parts

commit=$(git rev-parse HEAD)
results=build/release-check/$commit

fail() {
  echo "$1" >&2
  exit 1
}

is_unchanged() {
  [ "$(git rev-parse HEAD)" = "$commit" ] && [ -z "$(git status --porcelain)" ]
}

elapsed() {
  echo "$((SECONDS / 60)) min $((SECONDS % 60)) s"
}

run_part() {
  local part=$1 log=$results/$1.log
  is_unchanged || return 0
  echo "== $part has begun: $log"
  # Without the caller's options: with `make -i` or ARGS, a part would pass without being checked.
  # Linux shares the CPU equally among sessions, so a part with many threads cannot starve another's
  # nodes. Ctrl-C must then be passed on, and the shell would make a background command ignore it.
  setsid env --default-signal=INT,QUIT MAKEFLAGS='' ARGS='' PYTHONUNBUFFERED=1 \
    make "$part" WORKERS=1 >"$log" 2>&1 &
  trap 'kill -INT -- -$!; wait; exit 130' INT TERM HUP
  if ! wait $!; then
    echo "== $part has failed after $(elapsed):"
    tail -n 20 "$log"
  elif is_unchanged; then
    elapsed >"$results/$part.passed"
    echo "== $part has passed in $(elapsed)"
    grep -E '^SKIPPED| is skipped: ' "$log" || true
  fi
}

# Each part gets a shell of its own, whose SECONDS start at 0.
run_parts() {
  local at_once=$1 parts=$2
  export commit results
  export -f is_unchanged elapsed run_part
  xargs -r -n 1 -P "$at_once" bash -c 'run_part "$1"' bash <<<"$parts"
}

[ $# -gt 0 ] || fail "No part was named: leave out PARTS to run all of them."
is_unchanged || fail "Results are kept per commit: commit or remove what \`git status\` lists first."
mkdir -p "$results"

together='' alone=''
for part; do
  if [ -e "$results/$part.passed" ]; then
    echo "== $part has already passed, in $(cat "$results/$part.passed")"
  elif [[ $part == *-alone || $part == bench-* ]]; then
    alone+=" $part"
  else
    together+=" $part"
  fi
done
run_parts "${AT_ONCE:-3}" "$together"
run_parts 1 "$alone"

is_unchanged || fail "The checkout has changed, so the parts since then do not count: see \`git status\`."
failed=()
for part; do
  [ -e "$results/$part.passed" ] || failed+=("$part")
done
[ ${#failed[@]} -eq 0 ] ||
  fail "Failed: ${failed[*]}. The logs are in $results, and the next run repeats only these parts."
echo "This run took $(elapsed)."
echo "Passed on $commit: $*"
