"""Plans the verification of a step whose replicas round differently. Sans-I/O.

Their digests never match, so hosts keep a step's tensors until it is applied
(`ReplicaAssignment.keeps`). If the step is sampled, another replica of each VNode fetches the
host's inputs, recomputes them, and compares within a tolerance (`comparison`). All replicas apply
the results of the host that computed a shard first, so they never drift apart.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from p2pnet.errors import MalformedError
from p2pnet.graph.attestations import result_name, unpack_result
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.v1.vnode_pb2 import CompareRequest
from p2pnet.verification.attempts import Attempt

Comparisons = dict[tuple[str, str], CompareRequest]  # by verifier and verified host


def plan_comparisons(attempt: Attempt, pick: Callable[[Sequence[str]], str]) -> Comparisons:
    """Draws a verifier for each host's share of each VNode; empty if a VNode has one replica.

    The requests do not name the network, term and step yet.
    """
    assignment = attempt.assignment
    stated = {host: {**each.got, **each.made} for host, each in attempt.statements.items()}
    answers = _answers(assignment, stated)
    requests: Comparisons = {}
    for vnode in assignment.replicas:
        shards: dict[str, list[int]] = {}
        for shard in range(assignment.shards):
            shards.setdefault(assignment.host(vnode, shard), []).append(shard)
        for host, computed in shards.items():
            others = [other for other in assignment.living(vnode) if other != host]
            if not others:
                return {}
            pair = pick(others), host
            if pair not in requests:
                requests[pair] = CompareRequest(
                    repeats=assignment.repeats, host=host, stated=stated[host], answers=answers
                )
            requests[pair].parts.add(vnode=vnode, shards=computed)
    return requests


def _answers(assignment: ReplicaAssignment, stated: Mapping[str, Mapping[str, bytes]]) -> int:
    total = 0
    for statement in stated.values():
        for shard in range(assignment.shards):
            if result_name(shard) in statement:
                with suppress(MalformedError):  # comparing the loss exposes that host
                    total += unpack_result(statement[result_name(shard)])[2]
    return total
