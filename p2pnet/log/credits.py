"""Credits: how much work each host has contributed to committed steps, according to the log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from copy import deepcopy

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.entries import HOSTS_MAX, placement_of, standbys_of
from p2pnet.v1 import log_pb2


def credits(entries: Iterable[log_pb2.LogEntry], graph: CompiledGraph) -> list[log_pb2.Credit]:
    """Totals each host's work over a log's valid entries; the result is sorted by peer id.

    The replicas of a VNode get equal shares of its work. A step with a wrong result is committed
    only after two other hosts have agreed on it, so wrong results earn nothing.
    """
    work = _Work(graph)
    for entry in entries:
        work.add(entry)
    return work.done()


class _Work:
    def __init__(self, graph: CompiledGraph) -> None:
        self._graph = graph
        self._totals: dict[str, log_pb2.Credit] = {}
        self._claim = log_pb2.Claim()  # the last claim
        self._step = 0  # of the last commit
        self._steps = self._commits = 0  # under the last claim

    def add(self, entry: log_pb2.LogEntry) -> None:
        match entry.WhichOneof("what"):
            case "claim":
                self._settle()
                self._claim = entry.claim
                self._step = min(self._step, entry.claim.from_step or self._step)
            case "commit":
                self._steps += entry.commit.step - self._step
                self._commits += 1
                self._step = entry.commit.step
            case "checkpoint":  # has the totals so far, including compacted entries
                self._steps = self._commits = 0
                self._totals = {
                    credit.peer_id: deepcopy(credit) for credit in entry.checkpoint.credits
                }

    def done(self) -> list[log_pb2.Credit]:
        self._settle()
        largest = sorted(
            self._totals.values(), key=lambda credit: (-credit.flops_per_sample, credit.peer_id)
        )
        return sorted(largest[:HOSTS_MAX], key=lambda credit: credit.peer_id)

    def _settle(self) -> None:
        """Credits the work done under the last claim to its hosts."""
        steps, commits = self._steps, self._commits
        self._steps = self._commits = 0
        if not commits:
            return
        flops: Counter[str] = Counter()
        states: Counter[str] = Counter()
        standbys = standbys_of(self._claim)
        for vnode, host in placement_of(self._claim).items():
            peers = (host, *standbys.get(vnode, ()))
            nodes = [self._graph.node(node) for node in self._graph.entries(vnode)]
            per_sample = sum(node.flops_forward + node.flops_backward for node in nodes)
            for peer in peers:
                flops[peer] += steps * per_sample // len(peers)
                states[peer] += commits * self._graph.node(vnode).state_bytes
        for peer in flops:
            total = self._totals.setdefault(peer, log_pb2.Credit(peer_id=peer))
            total.steps += steps
            total.flops_per_sample += flops[peer]
            total.stored_bytes += states[peer]
