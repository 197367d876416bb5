"""What a round leaves behind: the states that its commit names, and their hosts. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.graph.training_mode import mode_of
from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.orchestrator.training.snapshots import States
from p2pnet.v1 import common_pb2, vnode_pb2

LOAD_TIMEOUT_S = 10.0
HOLDERS_MIN = 4


def with_holders(network: ControllerState, made: States, holders: Sequence[str]) -> States:
    """The states of a round's commit: those that `holders` have made, and the frozen ones."""
    each_max = mode_of(network.graph).holder_names_max // max(1, len(made))
    most = min(HOLDERS_MAX, max(HOLDERS_MIN, each_max))
    holders = sorted(holders, key=lambda peer: peer != network.parsed_manifest.owner_node)
    names = () if network.parsed_manifest.state_url else holders[:most]
    new = {
        vnode: common_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes, holders=names)
        for vnode, ref in made.items()
    }
    return {**network.states, **new}


def serve_commit(network: ControllerState) -> None:
    """Tells the network's own hosts to serve the states of its last commit."""
    first = {vnode: hosts[:1] for vnode, hosts in network.assignment.left.items()}
    for host, vnodes in by_host(first).items():
        request = vnode_pb2.LoadRequest(
            network_id=network.network_id,
            term=network.term,
            step=network.committed_step,
            states={vnode: network.states[vnode] for vnode in vnodes},
        )
        network.out.append(m.CallHost(host, request, LOAD_TIMEOUT_S))
