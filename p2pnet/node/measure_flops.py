"""A program that prints this machine's speed in fp32 matrix products, as JSON: {"gflops": ...}.

A starting node runs it as a subprocess, because numpy is large. The environment sets its number of
threads.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from typing import Any

# On the CPU one product takes under a millisecond, so that some fit into a single time slice. With
# size 512, a node that started on a busy machine measured 60 times too slow.
CPU_SIZE = 256
SECONDS, REPETITIONS = 0.4, 100  # the measurement ends at either limit


def best_gflops(multiply: Callable[[], object], size: int, seconds: float) -> float:
    """Returns the fastest repetition within `seconds`, as other programs only add delay."""
    best_s = float("inf")
    end = time.perf_counter() + seconds
    for _ in range(REPETITIONS):
        start = time.perf_counter()
        multiply()
        now = time.perf_counter()
        best_s = min(best_s, now - start)
        if now >= end:
            break
    return round(2.0 * size**3 / best_s / 1e9, 3)


def measure_cpu() -> dict[str, Any]:
    """Measures numpy's matrix product."""
    import numpy as np

    a = np.full((CPU_SIZE, CPU_SIZE), 0.5, dtype=np.float32)
    b = np.full((CPU_SIZE, CPU_SIZE), 0.25, dtype=np.float32)
    out = a @ b  # warm-up
    return {"gflops": best_gflops(lambda: np.matmul(a, b, out=out), CPU_SIZE, SECONDS)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(measure_cpu()) + "\n")
