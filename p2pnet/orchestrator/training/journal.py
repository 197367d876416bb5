"""The journal: what is recorded about the steps between two commits, for later audits.

A commit includes the losses of its steps, which cost no extra work. In a verified network, hosts
also sign the digests of each step's inputs and outputs (`p2pnet.graph.attestations`). These
statements form a blob whose digest is in the commit, so they cannot be changed later. Sans-I/O.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base.keys import STEP, parse_message, peer_id_of, sha256, verify
from p2pnet.errors import ForgedError
from p2pnet.graph.attestations import parse_name
from p2pnet.log.entries import LOSSES_MAX
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2

JOURNAL_BYTES_MAX = 4 << 20  # of statements
# While commits fail, anything beyond these limits is dropped.
WAITING_BYTES_MAX, WAITING_STEPS_MAX = 64 << 20, 100_000  # bytes of statements; steps
HOLDERS = 3


@dataclass(frozen=True, slots=True)
class Statement:
    """A host's signed digests of its inputs (`got`) and outputs (`made`) in a step."""

    host: str
    got: Mapping[str, bytes]
    made: Mapping[str, bytes]
    fingerprint: str  # identifies how the host rounds
    signed: common_pb2.Signed


def open_statement(
    signed: common_pb2.Signed, host: str, network_id: str, term: int, step: int
) -> Statement:
    """Verifies and decodes a host's statement about a step.

    Raises:
        MalformedError, ForgedError: it is invalid, or has another signer or step.
    """
    if verify(STEP, signed) != host:
        raise ForgedError("a host's statement is signed by another peer")
    problem = "a host's statement cannot be read"
    body = parse_message(orchestrator_pb2.StepStatement, signed.payload, problem)
    if (body.network_id, body.term, body.step) != (network_id, term, step):
        raise ForgedError("a host's statement is about another step")
    for name in (*body.got, *body.made):
        parse_name(name)
    return Statement(host, dict(body.got), dict(body.made), body.fingerprint, signed)


class Journal:
    """Collects losses and signed statements since the last commit."""

    def __init__(self) -> None:
        self._losses: dict[int, float] = {}
        self._statements: dict[int, dict[tuple[str, int], common_pb2.Signed]] = {}
        self._statement_bytes = 0
        self._updates: dict[int, Sequence[common_pb2.Signed]] = {}

    def round_finished(self, step: int, reports: Sequence[common_pb2.Signed]) -> None:
        """Records the signed pseudo-gradients of the DiLoCo round that ends at `step`."""
        self._updates[step] = reports

    def forget_rounds(self) -> None:
        """Drops the rounds of a commit that was never appended."""
        self._updates.clear()

    def stated(self, step: int, statement: Statement, repeats: int) -> None:
        """Records a host's statement; for `repeats`, see `ReplicaAssignment`."""
        if self._statement_bytes < WAITING_BYTES_MAX:
            self._statements.setdefault(step, {})[statement.host, repeats] = statement.signed
            self._statement_bytes += statement.signed.ByteSize()

    def decided(self, step: int, loss: float) -> None:
        """Records the loss of a decided step."""
        if len(self._losses) < WAITING_STEPS_MAX:
            self._losses[step] = loss

    def forget(self, step: int | None = None) -> None:
        """Drops the steps up to `step`, or all steps."""
        for known in (self._losses, self._statements, self._updates):
            for at in [at for at in known if step is None or at <= step]:
                del known[at]
        self._statement_bytes = sum(
            signed.ByteSize() for at in self._statements.values() for signed in at.values()
        )

    def losses(self, after: int, step: int, fingerprint: str) -> log_pb2.Losses | None:
        """The losses between two commits; None if one is unknown or not finite."""
        found = [self._losses.get(at, math.nan) for at in steps_of(after, step)]
        if not found or not all(map(math.isfinite, found)):
            return None
        return log_pb2.Losses(after_step=after, losses=found, fingerprint=fingerprint)

    def statements(self, step: int) -> bytes:
        """Encodes the journal up to a step; beyond `JOURNAL_BYTES_MAX`, later steps are omitted."""
        rounds = self._updates.values() if step in self._updates else ()
        journal = orchestrator_pb2.StepJournal(
            reports=[report for each in rounds for report in each]
        )
        size_bytes = 0
        for at in sorted(at for at in self._statements if at <= step):
            in_step = [self._statements[at][place] for place in sorted(self._statements[at])]
            size_bytes += sum(signed.ByteSize() + 8 for signed in in_step)
            if size_bytes > JOURNAL_BYTES_MAX:
                break
            journal.statements.extend(in_step)
        return journal.SerializeToString(deterministic=True)


def steps_of(after: int, step: int) -> range:
    """The steps between two commits whose losses are recorded: all, or an even sample."""
    every = max(1, -(-(step - after) // LOSSES_MAX))
    return range(after + every, step + 1, every)


def reference(data: bytes, holders: tuple[str, ...]) -> common_pb2.BlobRef | None:
    """The reference to a journal in a commit; None if the journal is empty."""
    if not data:
        return None
    return common_pb2.BlobRef(digest=sha256(data), size_bytes=len(data), holders=holders)


def open_journal(
    data: bytes, network_id: str, term: int, hosts: Mapping[str, object]
) -> dict[int, list[Statement]]:
    """Decodes a journal; returns these hosts' statements by step.

    Raises:
        MalformedError, ForgedError: it is invalid, or from another network or term.
    """
    problem = "a journal of steps cannot be read"
    found: dict[int, list[Statement]] = {}
    for signed in parse_message(orchestrator_pb2.StepJournal, data, problem).statements:
        step = int(parse_message(orchestrator_pb2.StepStatement, signed.payload, problem).step)
        host = peer_id_of(signed.public_key)
        if host in hosts:
            statement = open_statement(signed, host, network_id, term, step)
            found.setdefault(step, []).append(statement)
    return found
