#!/bin/sh
# Runs the GPU kernels in Triton's interpreter, and compiles them for three cards. Needs Linux, no GPU:
#
#     tools/test-triton.sh VENV [PYTEST_OPTION...]
set -eu
bin=$1/bin
shift
# Outside the environment, where torch would find and load it in every test.
target=$PWD/build/triton
"$bin/uv" pip install --quiet --python "$bin/python" --no-deps --target "$target" triton==3.9.0
PYTHONPATH="$PWD:$target" TRITON_INTERPRET=1 \
  "$bin/pytest" -q "$@" tests/compute/weights/test_dequantize.py tests/compute/backends/test_operations.py \
  tests/compute/backends/test_triton_compiles.py
