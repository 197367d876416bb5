"""What each host has computed in committed steps, as a network's log says."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from copy import deepcopy

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.entries import HOSTS_MAX, placement_of, standbys_of
from p2pnet.v1 import log_pb2


def credits(entries: Iterable[log_pb2.LogEntry], graph: CompiledGraph) -> list[log_pb2.Credit]:
    """The work of each host according to the entries that count, in order; sorted by peer id.

    With copies, a VNode's work counts in equal shares. What a host has lied about still counts as
    committed only if two others agreed, so lies earn nothing.
    """
    work = _Work(graph)
    for entry in entries:
        work.add(entry)
    return work.done()


class _Work:
    def __init__(self, graph: CompiledGraph) -> None:
        self._graph = graph
        self._totals: dict[str, log_pb2.Credit] = {}
        self._claim = log_pb2.Claim()  # the last one
        self._step = 0  # the last commit's
        self._steps = self._commits = 0  # under that claim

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
            case "checkpoint":  # counts what came before, of which a part may be forgotten
                self._steps = self._commits = 0
                self._totals = {it.peer_id: deepcopy(it) for it in entry.checkpoint.credits}

    def done(self) -> list[log_pb2.Credit]:
        self._settle()
        most = sorted(self._totals.values(), key=lambda it: (-it.flops_per_sample, it.peer_id))
        return sorted(most[:HOSTS_MAX], key=lambda it: it.peer_id)

    def _settle(self) -> None:
        """Shares out the work done under a claim."""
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
            a_sample = sum(node.flops_forward + node.flops_backward for node in nodes)
            for peer in peers:
                flops[peer] += steps * a_sample // len(peers)
                states[peer] += commits * self._graph.node(vnode).state_bytes
        for peer in flops:
            total = self._totals.setdefault(peer, log_pb2.Credit(peer_id=peer))
            total.steps += steps
            total.flops_per_sample += flops[peer]
            total.stored_bytes += states[peer]
