"""Compares hosts' signed statements within and between attempts at a step. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pnet.errors import MalformedError
from p2pnet.graph.attestations import Named, norms_name, parse_name, unpack_norms
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.packed import training_graph
from p2pnet.graph.settings import TARGET
from p2pnet.graph.training_mode import mode_of
from p2pnet.log.entries import EVIDENCE_MAX
from p2pnet.orchestrator.training.journal import Statement
from p2pnet.v1 import common_pb2

NORM_TOLERANCE = 1e-2  # relative, on squared norms; see `comparison`
PROOF_BYTES_MAX = 256 << 10

# A faulty host's statement, followed by those that contradict it.
Proof = tuple[common_pb2.Signed, ...]


@dataclass(slots=True)
class Attempt:
    """One computation of a step, by the hosts in `assignment`."""

    assignment: ReplicaAssignment
    statements: dict[str, Statement] = field(default_factory=dict)

    def values(self) -> dict[str, bytes]:
        """All known digests of the step, by tensor name; a producer's overrides a consumer's."""
        found: dict[str, bytes] = {}
        for statement in self.statements.values():
            found |= {name: value for name, value in statement.got.items() if name not in found}
        for statement in self.statements.values():
            found |= statement.made
        return found

    @property
    def fingerprints(self) -> dict[str, None]:
        return {statement.fingerprint: None for statement in self.statements.values()}

    def contradiction(self) -> tuple[str, ...]:
        """Two hosts that state different digests for one tensor; empty if there are none."""
        made: dict[str, tuple[bytes, str]] = {}
        alike = len(self.fingerprints) == 1
        for statement in self.statements.values():
            for name, value in statement.made.items():
                known, host = made.setdefault(name, (value, statement.host))
                if known != value and (alike or not _is_same_norm(name, known, value)):
                    return host, statement.host
        for statement in self.statements.values():
            for name, value in statement.got.items():
                known, host = made.get(name, (value, ""))
                if known != value:
                    return host, statement.host
        return ()


class TensorOrder:
    """The order of tensors in a step, so that a wrong output is not excused by its effects."""

    def __init__(self, graph: CompiledGraph) -> None:
        graph = training_graph(graph)
        nodes = (*graph.inputs, TARGET, *(node.id for node in graph.nodes), graph.loss.id)
        self._at = {node: at for at, node in enumerate(nodes)}
        self._shards = range(graph.lanes)
        self._in_shard = mode_of(graph).micro_batches // graph.lanes

    def is_at_fault(self, statement: Statement, values: Mapping[str, bytes]) -> bool:
        """Whether a host turned correct inputs into a wrong output, given correct `values`."""
        # The position of the earliest wrong input.
        in_micro_batch: dict[int, float] = {}
        in_shard = dict.fromkeys(self._shards, math.inf)
        for tensor in map(parse_name, differing(statement.got, values)):
            at, micro_batch = self._when(tensor), tensor.micro_batch
            if micro_batch is not None:
                in_micro_batch[micro_batch] = min(at, in_micro_batch.get(micro_batch, at))
            for shard in self._shards_of(tensor):
                in_shard[shard] = min(at, in_shard[shard])

        def excused_from(tensor: Named) -> float:
            if tensor.micro_batch is not None:
                return in_micro_batch.get(tensor.micro_batch, math.inf)
            return min((in_shard[shard] for shard in self._shards_of(tensor)), default=math.inf)

        made = map(parse_name, differing(statement.made, values))
        return any(self._when(tensor) < excused_from(tensor) for tensor in made)

    def first(self, names: Iterable[str]) -> str:
        """The earliest of these tensors."""
        return min(names, key=lambda name: (self._when(parse_name(name)), name))

    def _when(self, tensor: Named) -> int:
        node, last = self._at.get(tensor.node, 0), 2 * len(self._at)
        if tensor.micro_batch is not None:  # the backward pass runs in reverse order
            return node if tensor.slot is None else last - node
        if tensor.shards is None:  # norms depend on all sums
            return last + 1
        return last if tensor.node else len(self._at) - 1

    def _shards_of(self, tensor: Named) -> range:
        """The shards that a tensor may belong to; a pack's number does not tell."""
        if tensor.shards is not None:
            return self._shards[slice(*tensor.shards)]
        if tensor.micro_batch is None or not self._in_shard:
            return self._shards
        shard = tensor.micro_batch // self._in_shard
        return self._shards[shard : shard + 1]


def differing(stated: Mapping[str, bytes], values: Mapping[str, bytes]) -> list[str]:
    """The names of the tensors for which both have a digest, but not the same."""
    return [name for name, value in stated.items() if values.get(name, value) != value]


def _is_same_norm(name: str, one: bytes, other: bytes) -> bool:
    """Whether these are equal gradient norms up to rounding; each replica computes its own."""
    if name != norms_name(parse_name(name).node):
        return False
    try:
        squares = zip(unpack_norms(one), unpack_norms(other), strict=True)
        return all(math.isclose(a, b, rel_tol=NORM_TOLERANCE) for a, b in squares)
    except (MalformedError, ValueError):
        return False


def differ(one: Attempt, other: Attempt) -> bool:
    """Whether two attempts produced different digests for any tensor."""
    values = other.values()
    return any(differing(statement.made, values) for statement in one.statements.values())


def agree(one: Attempt, other: Attempt) -> bool:
    """Whether two attempts have the same results, and both state the same gradient sums."""
    sums, known = ({name for name in each.values() if "+" in name} for each in (one, other))
    return sums == known and not differ(one, other)


def by_others(graph: CompiledGraph, one: ReplicaAssignment, other: ReplicaAssignment) -> bool:
    """Whether every VNode and shard has a different host in the two assignments."""
    return all(
        one.host(vnode, shard) != other.host(vnode, shard)
        for vnode in graph.vnodes()
        for shard in range(one.shards)
    )


def contradicting(
    suspect: Statement, witnesses: Iterable[Statement]
) -> dict[str, common_pb2.Signed]:
    """The statements of other hosts whose outputs differ from the suspect's."""
    return {
        other.host: other.signed
        for other in witnesses
        if other.host != suspect.host and differing(suspect.made, other.made)
    }


def proof_of(suspect: Statement, against: Mapping[str, common_pb2.Signed]) -> Proof:
    """The evidence against a host for the log; empty if it would be too large."""
    proof = (suspect.signed, *list(against.values())[: EVIDENCE_MAX - 1])
    return proof if sum(signed.ByteSize() for signed in proof) <= PROOF_BYTES_MAX else ()
