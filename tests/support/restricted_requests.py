"""Requests that a host accepts only from authorized callers."""

from __future__ import annotations

from typing import Any

from small_network import batch

from p2pnet.hops.tensors import encode
from p2pnet.v1 import vnode_pb2


def requests(network_id: str, vnode: str) -> dict[str, tuple[Any, ...]]:
    """Restricted requests to a host, by the use that they need."""
    step = vnode_pb2.StepId(network_id=network_id, term=1, step=1)
    head, _ = encode(batch(1)[0])
    return {
        "train": (
            vnode_pb2.TrainRequest(
                id=step, vnode=vnode, source="x", direction=vnode_pb2.DIRECTION_FORWARD, tensor=head
            ),
            vnode_pb2.DecidedRequest(network_id=network_id, term=1, step=1),
            vnode_pb2.SubgraphsRequest(id=step),
            vnode_pb2.GradientRequest(id=step, vnode=vnode),
        ),
        "infer": (
            vnode_pb2.ForwardRequest(
                network_id=network_id, term=1, vnode=vnode, source="x", tensor=head
            ),
            vnode_pb2.CollectRequest(network_id=network_id, term=1, vnode=vnode),
            vnode_pb2.SubgraphRequest(network_id=network_id, term=1, part=vnode),
        ),
    }
