"""What all rounds have in common: signed results, and progress. Sans-I/O.

Starting from the same weights, each peer trains the whole network locally for some steps (the inner
loop). The change of its weights is its pseudo-gradient, or *update*. The outer step combines the
updates that count into the next commit: see `p2pnet.rounds.algorithm.outer_step`.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field

from p2pnet.base import keys
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.log.history import History
from p2pnet.rounds.algorithm.assignments import (
    ASSIGNED_MAX,
    LOOP_STEPS_MAX,
    assignment_of,
)
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2

DIGEST_BYTES = 32  # SHA-256

# Units: a peer's signed description of its inner loop


def start_digest_of(
    step: int, states: Mapping[str, common_pb2.BlobRef], statements: Iterable[common_pb2.Signed]
) -> bytes:
    """Identifies a round's starting point: SHA-256 of a commit's step, states and `statements`.

    `statements`: see `job_statements`.
    """
    whole = hashlib.sha256(str(step).encode())
    for vnode in sorted(states):
        whole.update(b"\0" + vnode.encode() + b"\0" + states[vnode].digest)
    for signed in statements:
        whole.update(keys.sha256(signed.payload))
    return whole.digest()


def job_statements(history: History) -> tuple[common_pb2.Signed, ...]:
    """Returns the log's signed job, and its statements on learning rate and schedule."""
    job = () if history.job is None else (history.job.signed,)
    return (*job, *history.terms.signed)


def job_digest(statements: Iterable[common_pb2.Signed]) -> bytes:
    """Identifies the result of `job_statements`."""
    return start_digest_of(0, {}, statements)


def start_digest_in(history: History, commit: log_pb2.Commit) -> bytes:
    """Returns `start_digest_of` for a commit in a network's log."""
    return start_digest_of(int(commit.step), commit.states, job_statements(history))


def digest_of(states: Mapping[str, common_pb2.BlobRef]) -> bytes:
    """Identifies the result of an outer step."""
    whole = hashlib.sha256()
    for vnode in sorted(states):
        ref = states[vnode]
        whole.update(f"{vnode}\0{ref.size_bytes}\0{ref.digest.hex()}\0".encode())
    return whole.digest()


def open_update(
    signed: common_pb2.Signed, network_id: str, start_digests: Container[bytes], trainer: str = ""
) -> tuple[str, pnode_pb2.UpdateReport]:
    """Verifies and parses a signed report. Returns its signer and the report.

    Args:
        trainer: the peer whose inner loop the signer has replayed; "" for the signer's own.

    Raises:
        MalformedError, ForgedError: it is invalid, or its round starts from none of `bases`.
    """
    peer = keys.verify(keys.ROUND_UPDATE, signed)
    problem = "a peer's result of a round cannot be parsed"
    report = keys.parse_message(pnode_pb2.UpdateReport, signed.payload, problem)
    if (report.network_id, report.trainer) != (
        network_id,
        trainer,
    ) or report.start_digest not in start_digests:
        raise ForgedError("a peer's result is not the one that it was asked for")
    if assignment_of(report).steps > LOOP_STEPS_MAX or report.samples > ASSIGNED_MAX:
        raise MalformedError("a peer has trained no steps, or too many")
    if len(report.update.digest) != DIGEST_BYTES or not math.isfinite(report.loss):
        raise MalformedError("a peer's result lacks an update or a loss")
    return peer, report


# The peers' progress in a round

ROUND_GRACE_S = 5.0
ROUND_STALL_S = 600.0  # without a micro-batch, or an answer
RESTARTS_MAX = 8  # of a peer in a round; otherwise it could pretend to make progress for ever


@dataclass(slots=True)
class Contribution:
    """One peer's contribution to a round. `why` is set if it does not count."""

    samples: int  # per step
    steps: int = 0
    micro_batches: int = 0
    update: int = 0  # the samples of its pseudo-gradient; 0: none yet, or rejected
    unsure: bool = False  # in a swarm: its update does not count until it is verified
    why: str = ""
    progress_at: float = 0.0  # when it last made progress
    restarts: int = 0
    step_share: float = 0.0  # of the step after `steps`; it is only shown

    def advance(self, steps: int, micro_batches: int, now: float, step_share: float = 0.0) -> None:
        """Records its progress. A peer that was left out counts again, a few times."""
        if (steps, micro_batches) == (self.steps, self.micro_batches) and not self.why:
            return
        self.restarts += bool(self.why) or steps < self.steps or micro_batches < self.micro_batches
        if self.restarts <= RESTARTS_MAX:
            self.steps, self.micro_batches = steps, micro_batches
            self.why, self.progress_at = "", now
            self.step_share = step_share if 0 <= step_share <= 1 else 0.0


@dataclass
class Contributions:
    """The contributions to one round, whoever decides when it ends.

    Args:
        shares: each peer's samples per step; see `divide_batch`.
        slow_s: what a slow machine needs for a micro-batch, which is added to `ROUND_STALL_S`.

    Attributes:
        counted: the peers whose updates enter the outer step, once that is decided.
    """

    shares: Mapping[str, int]
    began: float
    slow_s: float = field(default=0.0, kw_only=True)

    def __post_init__(self) -> None:
        self.counted: tuple[str, ...] = ()
        self.parts = {
            peer: Contribution(share, progress_at=self.began)
            for peer, share in sorted(self.shares.items())
        }

    def _stalls_at(self, part: Contribution) -> float:
        return part.progress_at + ROUND_STALL_S + self.slow_s
