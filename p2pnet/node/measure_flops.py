"""A program that prints the fp32 matrix multiplication speed of this machine or its GPU, as JSON.

    python -m p2pnet.node.measure_flops           {"gflops": ...} of numpy
    python -m p2pnet.node.measure_flops cuda:0    {"title", "memory_bytes", "gflops"}, or {"error"}

A starting node runs it as a subprocess, because numpy and torch are large and a GPU driver may
hang. The environment sets numpy's number of threads.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from typing import Any

# On the CPU one product takes under a millisecond, so that some fit into a single time slice. With
# size 512, a node that started on a busy machine measured 60 times too slow.
CPU_SIZE, GPU_SIZE = 256, 4096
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


def measure_gpu(torch: Any, name: str, seconds: float = SECONDS) -> dict[str, Any]:
    """Measures torch's matrix product on a GPU; returns `error` if torch cannot use it."""
    if torch.version.cuda is None:
        return {"error": f"this torch ({torch.__version__}) is built without CUDA"}
    if not torch.cuda.is_available():
        return {"error": "torch finds no GPU with a working driver"}
    index, count = int(name.partition(":")[2]), torch.cuda.device_count()
    if index >= count:
        there = "cuda:0" if count == 1 else f"cuda:0 to cuda:{count - 1}"
        return {"error": f"this machine has no {name}, only {there}"}
    try:
        title, memory_bytes = torch.cuda.get_device_name(index), torch.cuda.mem_get_info(index)[0]
        a = torch.full((GPU_SIZE, GPU_SIZE), 0.5, device=name)

        def multiply() -> None:
            torch.matmul(a, a)
            torch.cuda.synchronize(name)

        gflops = best_gflops(multiply, GPU_SIZE, seconds)
    except RuntimeError as error:  # in use, too old for this torch, ...
        return {"error": f"{name} cannot be used: {str(error).splitlines()[0]}"}
    return {"title": f"{name} {title}", "memory_bytes": memory_bytes, "gflops": gflops}


if __name__ == "__main__":
    if len(sys.argv) == 1:
        found = measure_cpu()
    else:
        import torch

        found = measure_gpu(torch, sys.argv[1])
    sys.stdout.write(json.dumps(found) + "\n")
