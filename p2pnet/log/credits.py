"""Credits: how much work each host has contributed to committed steps, according to the log."""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import replicas_of
from p2pnet.log.entries import HOSTS_MAX, placement_of, standbys_of
from p2pnet.v1 import log_pb2


def credits(entries: Iterable[log_pb2.LogEntry], graph: CompiledGraph) -> list[log_pb2.Credit]:
    """Totals each host's work over a log's valid entries; the result is sorted by peer id.

    The replicas of a VNode get equal shares of its work. A step with a wrong result is committed
    only after two other hosts have agreed on it, so wrong results earn nothing. A community's
    rounds are credited to the peers that their commits name.
    """
    totals: dict[str, log_pb2.Credit] = {}

    def add_work(claim: log_pb2.Claim, steps: int, commits: int) -> None:
        """Adds the work done under one claim to its hosts' totals."""
        replicas = replicas_of(placement_of(claim), standbys_of(claim)) if commits else {}
        for peer in dict.fromkeys(peer for peers in replicas.values() for peer in peers):
            totals.setdefault(peer, log_pb2.Credit(peer_id=peer)).steps += steps
        for vnode, peers in replicas.items():
            nodes = map(graph.node, graph.entries(vnode))
            per_sample = sum(node.flops_forward + node.flops_backward for node in nodes)
            for peer in peers:
                totals[peer].flops_per_sample += steps * per_sample // len(peers)
                totals[peer].stored_bytes += commits * graph.node(vnode).state_bytes

    def add_round(part: log_pb2.Credit) -> None:
        total = totals.setdefault(part.peer_id, log_pb2.Credit(peer_id=part.peer_id))
        total.steps += part.steps
        total.flops_per_sample += part.steps * whole_flops
        total.updates += part.updates
        total.samples += part.samples
        total.replays += part.replays

    whole_flops = sum(node.flops_forward + node.flops_backward for node in graph.nodes)
    claim = log_pb2.Claim()  # the last one
    step = steps = commits = 0  # the last commit's step; steps and commits under that claim
    for entry in entries:
        match entry.WhichOneof("what"):
            case "claim":
                add_work(claim, steps, commits)
                claim, steps, commits = entry.claim, 0, 0
                if claim.HasField("from_step"):
                    step = min(step, claim.from_step)
                if claim.genesis.HasField("inherited"):
                    totals, step = _by_peer(claim.genesis.inherited.credits), claim.genesis.step
            case "commit":
                for part in entry.commit.contributions:
                    add_round(part)
                steps += 0 if entry.commit.contributions else entry.commit.step - step
                step, commits = entry.commit.step, commits + 1
            case "checkpoint":  # has the totals so far, including compacted entries
                steps = commits = 0
                totals = _by_peer(entry.checkpoint.credits)
    add_work(claim, steps, commits)
    largest = sorted(totals.values(), key=lambda credit: (-credit.flops_per_sample, credit.peer_id))
    return sorted(largest[:HOSTS_MAX], key=lambda credit: credit.peer_id)


def _by_peer(totals: Iterable[log_pb2.Credit]) -> dict[str, log_pb2.Credit]:
    return {credit.peer_id: deepcopy(credit) for credit in totals}
