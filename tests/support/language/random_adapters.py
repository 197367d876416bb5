"""Runners of LoRA networks whose adapters have random weights."""

import hashlib
import math

import numpy as np

from p2pnet.compute.state import PARAM, encode_state
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.graph.compiled import Node
from p2pnet.language.checkpoints.checkpoint import Checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.vnode.training.stage_runner import StageRunner


def random_state(adapter: Node, size: float = 0.1) -> bytes:
    """Weights between -size and size, the same on every machine."""
    weights = {}
    for name, shape in adapter.param_shapes.items():
        drawn = hashlib.shake_128(f"{adapter.id}{name}".encode()).digest(4 * math.prod(shape))
        values = np.frombuffer(drawn, "<i4") * (size / 2**31)
        weights[PARAM + name] = values.astype(np.float32).reshape(shape)
    return encode_state(weights, 0)


def adapted_runner(
    checkpoint: Checkpoint,
    weights: str = "",
    rank: int = 3,
    kernels: bool = True,
    context: int = 0,
    targets: tuple[str, ...] = (),
) -> StageRunner:
    """A runner with all VNodes of a checkpoint's LoRA network."""
    base, plan = network_of(checkpoint, "lm", context, weights)
    graph = with_adapters(base, Adaptation(rank, target_modules=targets))
    states = dict(States(base, checkpoint, plan))
    states |= {node.id: random_state(node) for node in adapters_of(graph).values()}
    made = StageRunner(graph, graph.vnodes())
    made.kernels = kernels
    for vnode in graph.vnodes():
        made.do_make(vnode, states.get(vnode))
    return made
