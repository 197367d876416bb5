#!/bin/sh
# Runs the main job, the HTTP API and `top` with the lowest versions that pyproject.toml admits:
#
#     tools/test-lowest.sh VENV [PYTEST_OPTION...]
#
# Nodes and commands run in build/lowest. The tests run in VENV, as their libraries would force
# newer versions. Give it the oldest supported Python, for which all old versions have wheels.
# UV_TORCH_BACKEND=cpu saves the download of torch's GPU libraries, about 3 GB.
set -eu
bin=$1/bin
shift
lowest=$PWD/build/lowest
"$bin/uv" venv --quiet --clear --python "$bin/python" "$lowest"
# Installing p2pnet itself would generate its protobuf code again, under other running tests.
"$bin/uv" pip install --python "$lowest/bin/python" --resolution lowest-direct -r pyproject.toml
export PYTHONPATH="$PWD"
P2PNET_TEST_PYTHON=$lowest/bin/python "$bin/pytest" -q -m 'not alone' "$@" \
  tests/test_main_job.py tests/cluster/stories/test_language_models.py \
  tests/cluster/stories/test_top_command.py
