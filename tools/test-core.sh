#!/bin/sh
# Runs the core's tests in a copy of the package from which every feature is deleted:
#
#     sh tools/test-core.sh VENV [PYTEST_OPTION...]
set -eu
bin=$(cd "$1/bin" && pwd)
shift
copy=$PWD/build/core
rm -rf "$copy"
mkdir -p "$copy"
cp -Rp p2pnet proto tests docs pyproject.toml bootstrap_peers.txt "$copy"
cd "$copy"
rm -r p2pnet/features/*/
export PYTHONPATH="$copy"
"$bin/python" -P -c "import p2pnet; assert p2pnet.__file__.startswith('$copy'), p2pnet.__file__"
# The tests of a package are in the folder with its name.
folders=$(for package in p2pnet/*/; do
  name=$(basename "$package")
  if [ "$name" != features ] && [ -d "tests/$name" ]; then echo "tests/$name"; fi
done)
"$bin/pytest" -q -m 'not more' "$@" $folders
"$bin/pytest" -q tests/cluster/training/test_two_nodes.py
