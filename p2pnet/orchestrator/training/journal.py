"""What is kept of the steps between two commits, for audits long after. Pure.

A commit names the losses of its steps, which are no work to anybody. In a network that is checked,
hosts have also signed what they got and made in each step (`p2pnet.graph.attestations`). These
statements become a blob, whose digest is in the commit: so nobody can change them afterwards.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from p2pnet.base.keys import STEP, peer_id_of, sha256, verify
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.graph.attestations import parse_name
from p2pnet.log.entries import LOSSES_MAX
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2

BYTES_MAX = 4 << 20  # of statements
# While the log takes no commits, what goes beyond these is left out.
WAITING_BYTES_MAX, WAITING_MAX = 64 << 20, 100_000  # statements, and steps
HOLDERS = 3


@dataclass(frozen=True, slots=True)
class Statement:
    """What a host has signed about a step."""

    host: str
    got: Mapping[str, bytes]
    made: Mapping[str, bytes]
    fingerprint: str  # of how it rounds
    signed: common_pb2.Signed


def open_statement(
    signed: common_pb2.Signed, host: str, network_id: str, term: int, step: int
) -> Statement:
    """Opens a host's statement of a step.

    Raises:
        MalformedError, ForgedError: it is not one, or of something else.
    """
    if verify(STEP, signed) != host:
        raise ForgedError("a host's statement is signed by another")
    try:
        said = orchestrator_pb2.StepStatement.FromString(signed.payload)
    except DecodeError:
        raise MalformedError("a host's statement cannot be read") from None
    if (said.network_id, said.epoch, said.step) != (network_id, term, step):
        raise ForgedError("a host's statement is of another step")
    for name in (*said.got, *said.made):
        parse_name(name)
    return Statement(host, dict(said.got), dict(said.made), said.fingerprint, signed)


class Journal:
    """The steps since the last commit."""

    def __init__(self) -> None:
        self._losses: dict[int, float] = {}
        self._said: dict[int, dict[tuple[str, int], common_pb2.Signed]] = {}
        self._said_bytes = 0
        self._units: dict[int, Sequence[common_pb2.Signed]] = {}

    def trained_apart(self, step: int, units: Sequence[common_pb2.Signed]) -> None:
        """What peers have trained in a round gives the states after this step."""
        self._units[step] = units

    def stated(self, step: int, said: Statement, repeats: int) -> None:
        """A host has signed what it did; `repeats`: see `ReplicaAssignment`."""
        if self._said_bytes < WAITING_BYTES_MAX:
            self._said.setdefault(step, {})[said.host, repeats] = said.signed
            self._said_bytes += said.signed.ByteSize()

    def decided(self, step: int, loss: float) -> None:
        """A step counts."""
        if len(self._losses) < WAITING_MAX:
            self._losses[step] = loss

    def forget(self, step: int | None = None) -> None:
        """Drops all steps up to this one, or all."""
        for known in (self._losses, self._said, self._units):
            for at in [at for at in known if step is None or at <= step]:
                del known[at]
        self._said_bytes = sum(it.ByteSize() for at in self._said.values() for it in at.values())

    def losses(self, after: int, step: int, fingerprint: str) -> log_pb2.Losses | None:
        """The losses of the steps from one commit to the next; None if one is not known."""
        found = [self._losses.get(at, math.nan) for at in steps_of(after, step)]
        if not found or not all(map(math.isfinite, found)):
            return None
        return log_pb2.Losses(after_step=after, losses=found, fingerprint=fingerprint)

    def statements(self, step: int) -> bytes:
        """What hosts have signed up to a step: of whole steps, the first ones if it is too much."""
        journal = orchestrator_pb2.StepJournal(units=self._units.get(step, ()))
        size_bytes = 0
        for at in sorted(at for at in self._said if at <= step):
            said = [self._said[at][place] for place in sorted(self._said[at])]
            size_bytes += sum(it.ByteSize() + 8 for it in said)
            if size_bytes > BYTES_MAX:
                break
            journal.statements.extend(said)
        return journal.SerializeToString(deterministic=True)


def steps_of(after: int, step: int) -> range:
    """The steps after one commit, up to the next, whose losses that has: all, or some of them."""
    every = max(1, -(-(step - after) // LOSSES_MAX))
    return range(after + every, step + 1, every)


def reference(data: bytes, holders: tuple[str, ...]) -> common_pb2.BlobRef | None:
    """How a commit names a journal; None: it is empty."""
    if not data:
        return None
    return common_pb2.BlobRef(digest=sha256(data), size_bytes=len(data), holders=holders)


def open_journal(
    data: bytes, network_id: str, term: int, hosts: Mapping[str, object]
) -> dict[int, list[Statement]]:
    """What these hosts have signed about steps of an epoch, by step.

    Raises:
        MalformedError, ForgedError: it has something else.
    """
    try:
        journal = orchestrator_pb2.StepJournal.FromString(data)
        found: dict[int, list[Statement]] = {}
        for signed in journal.statements:
            step = int(orchestrator_pb2.StepStatement.FromString(signed.payload).step)
            host = peer_id_of(signed.public_key)
            if host in hosts:
                said = open_statement(signed, host, network_id, term, step)
                found.setdefault(step, []).append(said)
    except DecodeError:
        raise MalformedError("a journal of steps cannot be read") from None
    return found
