"""Random states for frozen VNodes, in the format that their network stores."""

from __future__ import annotations

import numpy as np

from p2pnet.compute.quantization import can_quantize, quantize
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.compiler import packed_as


def random_state(graph: CompiledGraph, node: Node) -> bytes:
    kind, tensors = packed_as(COMPONENTS[node.type], graph.weights, node.type), {}
    rng = np.random.default_rng(0)
    for name, shape in node.param_shapes.items():
        values = rng.normal(0, 0.1, shape).astype(np.float32)
        if kind != "float32" and can_quantize(shape, kind):
            tensors |= {
                f"{PARAM}{name}:{end}": part for end, part in quantize(values, kind).items()
            }
        else:
            tensors[PARAM + name] = values
    return encode_state(tensors, 0)
