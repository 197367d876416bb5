#!/bin/sh
# Installs hivemind next to p2pnet, for the gateway's tests, tests/interop and the benchmark:
#
#     sh tools/install-hivemind.sh VENV
#
# One failure is tolerated: hivemind has no wheel for this machine (building it needs Go). The
# script then succeeds and writes the reason to VENV/no-hivemind.txt, which the skipped tests
# quote. Any other failure is an error.
set -eu
pip="$1/bin/pip --disable-pip-version-check"
reason="$1/no-hivemind.txt"
rm -f "$reason"
if $pip install --quiet --dry-run --no-deps --only-binary=hivemind -c constraints.txt hivemind; then
  sh tools/install.sh "$1" hivemind
  exit
fi
# Either there is no wheel, or the index is unreachable. If it lists the version, it is reachable.
version=$(sed -n 's/^hivemind==//p' constraints.txt)
if ! $pip index versions hivemind | grep -qwF "$version"; then
  echo "hivemind $version could not be installed: the package index is unreachable, or lacks it" >&2
  exit 1
fi
echo "hivemind $version has no wheel for $(uname -s) $(uname -m)" | tee "$reason" >&2
