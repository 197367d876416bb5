"""A packed network's reservation covers the peak of loading and training it, and little more."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

RUN_S = 600.0  # only a bug reaches this timeout
# The reservation is for the worst run, and within 25 % of a typical one. Heap fragmentation makes
# other runs' peaks up to a tenth lower.
RESERVED_MAX = 1.25 / 0.9
LLAMA = {
    "model_type": "llama", "hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 3,
    "num_attention_heads": 12, "num_key_value_heads": 4, "vocab_size": 16384,
    "max_position_embeddings": 131072, "tie_word_embeddings": True,
}  # fmt: skip

# Runs in its own process, to measure memory in isolation. It trains a small model first, so that
# what torch and the kernels load does not count. Prints the peak and the reservation.
HOST = """
import json, sys
from pathlib import Path
import numpy as np
from p2pnet.data.packing import pack
from p2pnet.language.models.families import design, with_trainable_nodes
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiler import packed_as
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.platforms.system import share_heap, trim_heap
from p2pnet.vnode.executor import keep_memory
from p2pnet.vnode.hosting.loading import loading_order
from p2pnet.compute.quantization import can_quantize, quantize
from p2pnet.compute.state import encode_state
from p2pnet.vnode.training.stage_runner import StageRunner

def status(name):
    return int(Path("/proc/self/status").read_text().partition(name + ":")[2].split()[0]) * 1024

def graph_of(config, weights, tokens):
    spec = design(config).spec
    if weights == "all":
        spec = with_trainable_nodes(spec, ["*"], None)
        return load_spec({**spec, "name": "m", "max_length": tokens})
    base = load_spec({**spec, "name": "m", "weights": weights})
    return with_adapters(base, Adaptation(max_length=tokens))

def write_states(graph):
    for node in filter(lambda node: node.frozen, graph.nodes):
        kind, tensors = packed_as(COMPONENTS[node.type], graph.weights, node.type), {}
        for name, shape in node.param_shapes.items():
            if kind != "float32" and can_quantize(shape, kind):
                row = np.linspace(-0.01, 0.01, shape[1], dtype=np.float32)[None]
                for suffix, part in quantize(row, kind).items():
                    tensors[f"param.{name}:{suffix}"] = part.repeat(shape[0], axis=0)
            else:
                tensors[f"param.{name}"] = np.full(shape, 0.01, np.float32)
        (folder / node.id).write_bytes(encode_state(tensors, 0))

def peak(graph):
    write_states(graph)
    trim_heap()
    Path("/proc/self/clear_refs").write_text("5")  # the peak begins here
    before, host = status("VmRSS"), StageRunner(graph, graph.vnodes())
    for vnode in loading_order(graph, graph.vnodes()):
        host.do_make(vnode, (folder / vnode).read_bytes() if graph.is_frozen(vnode) else None)
        trim_heap()
    x = np.arange(graph.max_length)[None] % 64
    if graph.weights != "float32":  # `--validate` and `chat` lay a tied head out for the kernels
        nodes = [node.id for node in graph.nodes]
        tokens = {end: x[:, :8] for end in graph.consumers("tokens")}
        host.do_infer(nodes, tokens, [graph.output])
    (arrays,) = pack(graph, x, x)
    inputs = [arrays[edge.source] for edge in host.stages[0].inputs]
    trained = [vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode)]
    for step, packs in ((1, 1), (2, 2)):  # the heap still grows in the second step
        for index in range(packs):
            host.do_forward(0, step, index, inputs, packs * x.size, packs)
            host.do_backward(0, step, index, ())
        host.do_apply(step, 1.0)
        snapshot = None
        snapshot = host.do_save(step, trained)  # kept while it is copied to peers
    return status("VmHWM") - before

share_heap()
keep_memory()
import torch
torch.set_num_threads(1)
folder, (config, weights, tokens) = Path(sys.argv[1]), json.loads(sys.argv[2])
small = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "vocab_size": 8192}
peak(graph_of(config | small | {"num_attention_heads": 2, "num_key_value_heads": 1}, weights, 128))
graph = graph_of(config, weights, tokens)
print(peak(graph), host_bytes(graph, tokens=tokens))
"""


def measure(folder: Path, config: dict[str, Any], weights: str, tokens: int) -> tuple[int, int]:
    arguments = [str(folder), json.dumps([config, weights, tokens])]
    done = subprocess.run(
        [sys.executable, "-c", HOST, *arguments], capture_output=True, timeout=RUN_S, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    peak, reserved = map(int, done.stdout.split())
    return peak, reserved


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.more
@pytest.mark.alone  # memory pressure from other tests changes the page sizes
@pytest.mark.parametrize(
    ("weights", "tokens"),
    [
        ("int4", 2048),
        pytest.param("all", 512, marks=pytest.mark.release),
        *(
            pytest.param(kind, 1024, marks=pytest.mark.release)
            for kind in ("float32", "bfloat16", "int8")
        ),
    ],
)
def test_reservation_is_close_above_the_peak(tmp_path: Path, weights: str, tokens: int) -> None:
    peak, reserved = measure(tmp_path, LLAMA, weights, tokens)
    assert peak <= reserved <= RESERVED_MAX * peak, f"{peak >> 20} MiB, reserved {reserved >> 20}"
