"""Kills a host at a chosen point of a training run."""

from __future__ import annotations

from collections.abc import Callable

from memory_swarm import MemorySwarm
from memory_wire import Hook, PendingCall

from p2pnet.v1 import vnode_pb2

Where = Callable[[PendingCall], bool]


def training(direction: vnode_pb2.Direction) -> Where:
    return lambda call: (
        call.method == "VNode/Train"
        and call.request.direction == direction
        and call.request.id.step == 5
    )


def report(call: PendingCall) -> bool:
    return call.method == "Orchestrator/Report" and call.request.id.step == 5


def save(call: PendingCall) -> bool:
    return call.method == "VNode/Save" and call.request.step == 6


DEATHS: dict[str, tuple[Where, str]] = {
    "in forward": (training(vnode_pb2.DIRECTION_FORWARD), "source"),
    "fed": (training(vnode_pb2.DIRECTION_FORWARD), "to"),
    "in backward": (training(vnode_pb2.DIRECTION_BACKWARD), "source"),
    "given a gradient": (training(vnode_pb2.DIRECTION_BACKWARD), "to"),
    "between held and decided": (report, "source"),
    "in a save": (save, "to"),
    "in a copy": (lambda call: call.method == "Blob/Put", "to"),
    "in a copy of its own": (lambda call: call.method == "Blob/Put", "source"),
    "in the first allocation": (lambda call: call.method == "PNode/Allocate", "to"),
    "as a keeper that promises": (lambda call: call.method == "LogReplica/Prepare", "to"),
    "as a keeper that accepts": (lambda call: call.method == "LogReplica/Accept", "to"),
    "as a keeper that learns": (lambda call: call.method == "LogReplica/Learn", "to"),
    "in a retain": (lambda call: call.method == "Blob/Retain", "to"),
}


def kill_once(swarm: MemorySwarm, hooks: list[Hook], where: Where, who: str) -> list[str]:
    """Kills the first matching host other than "a", the orchestrator; the list gets its name."""
    killed: list[str] = []

    def hook(call: PendingCall) -> None:
        peer_id = getattr(call, who)
        others = peer_id in swarm.nodes and peer_id != swarm["a"].peer_id
        if others and not killed and where(call):
            killed.append(peer_id)
            swarm.kill(peer_id)

    hooks.append(hook)
    return killed
