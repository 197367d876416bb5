"""The memory estimate for VNodes is never less than what hosting them really needs."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from models_zoo import TOKENS, Transformer
from torch import Tensor, nn

from p2pnet.from_torch.models import spec_of
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.spec import load_spec

# VNodes that may be on different hosts count their outputs, and torch needs up to a third less on
# some CPUs.
MARGIN = 3.0
RUN_S = 300.0  # only a bug reaches this timeout

# Runs in its own process, to measure memory in isolation. It hosts a small network first, so that
# what torch loads in its first step does not count. Prints the bytes that it needed.
HOST = """
import sys
from pathlib import Path
import numpy as np
from p2pnet.graph.compiler import from_json
from p2pnet.platforms.system import share_heap
from p2pnet.vnode.executor import keep_memory
from p2pnet.vnode.training.stage_runner import StageRunner

def said(name):
    status = Path("/proc/self/status").read_text()
    return int(status.partition(name + ":")[2].split()[0]) * 1024

def run(graph):
    size = graph.batch_max
    def batch(ref):
        spec = graph.tensor(ref)
        return np.zeros((size, *spec.shape), spec.dtype)
    host = StageRunner(graph, graph.vnodes())
    for vnode in graph.vnodes():
        host.do_make(vnode, None)
    for step in (1, 2) if graph.trainable else ():
        for index, stage in enumerate(host.stages):
            host.do_forward(index, step, 0, [batch(edge.source) for edge in stage.inputs], size)
        for index in reversed(range(len(host.stages))):
            host.do_backward(index, step, 0, [])
        host.do_apply(step, 1.0)
        kept = None
        kept = host.do_save(step)  # until the next one
    if not graph.trainable:
        nodes = [node.id for node in graph.nodes]
        ends = [(node, slot, ref) for node in graph.nodes for slot, ref in enumerate(node.inputs)]
        given = {(node.id, slot): batch(ref) for node, slot, ref in ends if ref in graph.inputs}
        host.do_infer(nodes, given, [graph.output])

share_heap()
keep_memory()
small, graph = map(from_json, sys.stdin.buffer.read().splitlines())
run(small)
Path("/proc/self/clear_refs").write_text("5")  # the peak begins here
before = said("VmRSS")
run(graph)
print(said("VmHWM") - before)
"""


class Residual(nn.Module):
    """Two convolutions with a skip connection."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(width, width, 3, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(width)
        self.relu = nn.ReLU()
        self.conv2 = nn.Conv2d(width, width, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(width)

    def forward(self, x: Tensor) -> Tensor:
        """Applies the block."""
        h = self.relu(self.bn1(self.conv1(x)))
        return self.relu(self.bn2(self.conv2(h)) + x)


def transformer(width: int = 256) -> nn.Module:
    return Transformer(width, 4, 4)


def large(width: int = 768) -> nn.Module:
    return Transformer(width, 4, 4)


def mlp(width: int = 1024) -> nn.Module:
    layers = [view for _ in range(6) for view in (nn.Linear(width, width), nn.ReLU())]
    return nn.Sequential(nn.Linear(1024, width), *layers)


def resnet(width: int = 48) -> nn.Module:
    blocks = [Residual(width) for _ in range(3)]
    first, last = nn.Conv2d(3, width, 3, padding=1), nn.Linear(32 * 32 * width, 4)
    return nn.Sequential(first, *blocks, nn.Flatten(), last)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.more
@pytest.mark.alone  # memory pressure from other tests changes the page sizes
@pytest.mark.parametrize(
    ("make", "shape", "settings"),
    [
        (transformer, [TOKENS], {"batch_max": 256}),
        (mlp, [1024], {"batch_max": 256, "optimizer": {"type": "Adam", "lr": 1e-3}}),
        (resnet, [3, 32, 32], {"batch_max": 32}),
        (large, [TOKENS], {"batch_max": 32, "trainable": False}),
    ],
    ids=["transformer", "mlp", "resnet", "inference"],
)
def test_estimate_covers_the_real_memory_use(
    make: Callable[..., nn.Module], shape: list[int], settings: dict[str, Any]
) -> None:
    options = {"optimizer": {"type": "SGD", "lr": 1e-3}, "loss": "CrossEntropyLoss", **settings}
    small, graph = (
        load_spec(spec_of(make(*size), name="net", input_shape=shape, **options | more))
        for size, more in (((16,), {"batch_max": 2}), ((), {}))
    )
    done = subprocess.run(
        [sys.executable, "-c", HOST],
        input=small.to_json() + b"\n" + graph.to_json(),
        capture_output=True,
        timeout=RUN_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    needed, counted = int(done.stdout), host_bytes(graph)
    assert needed <= counted <= MARGIN * needed, f"{needed >> 20} MiB, counted {counted >> 20}"
