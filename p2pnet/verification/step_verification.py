"""Finds faulty hosts by recomputing a random sample of steps. Sans-I/O.

For each step, every host of a verified network signs digests of its inputs and outputs
(`p2pnet.graph.attestations`). Only then does the orchestrator draw whether other replicas recompute
the step before it is decided::

    all have signed ─► draw ─► decided
                         └───► other replicas recompute ─► same result ─► decided
                                                        └► different result: dispute

After a dispute, the network rolls back to its last commit without the suspects. When it reaches the
same step again, two replicas agree on the correct result, and any host that had the same inputs but
other outputs is faulty. Colluding hosts would agree too, so a quarantine needs a trusted witness: a
registered host, or this node, which hosts a replica until the dispute is settled. If it lacks the
memory for that, hosts from four IP groups must have contradicted the suspect. See `Arbiter`.

At least one unpredictable step between two snapshots is verified, so a host that always cheats is
caught before a commit. How many more are verified depends on the hosts' reputations, as in BOINC's
adaptive replication.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pnet.base.core import keep_latest
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment, Replicas
from p2pnet.orchestrator.training.journal import Statement
from p2pnet.v1 import common_pb2
from p2pnet.verification.arbiter import Arbiter, Verdicts
from p2pnet.verification.attempts import (
    Attempt,
    Proof,
    TensorOrder,
    agree,
    by_others,
    contradicting,
    differ,
    proof_of,
)
from p2pnet.verification.comparison_plan import Comparisons, plan_comparisons

REGISTERED_SHARE = 0.25  # of intervals that get their mandatory step if all hosts are registered
INCOMPARABLE_MAX = 3
UNVERIFIED_MAX = 64  # steps
DISPUTES_MAX = 2 * UNVERIFIED_MAX


@dataclass(frozen=True, slots=True)
class StepPoint:
    """Identifies a step: its number, the last commit before it, and the feeder's stream."""

    step: int
    committed: int
    feeder: int | None


@dataclass(slots=True)
class _Interval:
    """The steps between two snapshots; step `secret` is always verified."""

    after: int
    secret: int
    spares: bool = False  # skip that step if all hosts are registered
    checked: bool = False


@dataclass(frozen=True, slots=True)
class _Dispute:
    """Conflicting results of a step, or conflicting states after it.

    It can be settled only if the network reaches the same point by the same steps since the last
    commit; `since` has the digests of the gradients that those applied.
    """

    point: StepPoint
    since: Mapping[int, bytes]
    attempts: tuple[Attempt, ...] = ()
    vnode: str = ""
    states: Mapping[str, bytes] = field(default_factory=dict)  # digests by host


# Outcomes for a step that all hosts have reported


@dataclass(frozen=True, slots=True)
class Approve:
    """Decide the step. `verdicts` settle earlier disputes about it."""

    verdicts: Mapping[str, bool] = field(default_factory=dict)
    proofs: Mapping[str, Proof] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Repeat:
    """Recompute the step with this replica assignment."""

    assignment: ReplicaAssignment


@dataclass(frozen=True, slots=True)
class Compare:
    """Have other replicas compare within a tolerance; see `StepVerification.compared`."""

    requests: Comparisons


@dataclass(frozen=True, slots=True)
class Disputed:
    """Roll back to the last commit; one of the suspects is faulty."""

    suspects: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Unverifiable:
    """The step must be verified, but no other replica can do that.

    `without` has the hosts that were repeatedly incomparable with the others.
    """

    without: tuple[str, ...] = ()


class StepVerification:
    """Verifies the steps of one network, across all terms of its orchestrator."""

    def __init__(self, graph: CompiledGraph, arbiter: Arbiter) -> None:
        self._graph = graph
        self._order = TensorOrder(graph)
        self.arbiter = arbiter
        self._current: dict[int, Attempt] = {}  # by step
        self._first: Attempt | None = None  # the first attempt at the step being recomputed
        self._applied: dict[int, bytes] = {}  # digests of the applied gradients, by step
        self._unverified: dict[int, Attempt] = {}  # applied steps that were not verified
        self._disputes: list[_Dispute] = []
        self._interval = _Interval(-1, 0)
        self._comparing: tuple[int, Attempt] | None = None  # a step, and its results
        self._compared: dict[tuple[str, str], bool] = {}  # (verifier, host) -> whether it agreed
        self._incomparable = Counter[str]()  # how often each host could not be compared
        self._disagreeing: dict[str, None] = {}  # suspects that this node is to verify
        # By host: the first step that it has computed since it was last verified.
        self._unverified_since: dict[str, int] = {}

    @property
    def disputed(self) -> bool:
        return bool(self._disputes or self._disagreeing)

    def taints(self, host: str, committed: int) -> bool:
        """Whether the last commit contains unverified work of a host."""
        return self._unverified_since.get(host, math.inf) <= committed

    def begin_term(self, committed: int) -> None:
        """Resets to the last commit."""
        self._unverified_since = {
            host: step for host, step in self._unverified_since.items() if step <= committed
        }
        self._current.clear()
        self._applied.clear()
        self._unverified.clear()
        self._first = self._comparing = None
        self._interval = _Interval(-1, 0)

    def stated(self, statement: Statement, step: int, assignment: ReplicaAssignment) -> None:
        """Records a host's statement about a step."""
        attempt = self._current.get(step)
        if attempt is None or attempt.assignment.number != assignment.number:
            attempt = self._current[step] = Attempt(assignment)
        attempt.statements[statement.host] = statement

    def complete(
        self, point: StepPoint, saved: int, *, is_last: bool
    ) -> Approve | Repeat | Compare | Disputed | Unverifiable:
        """Decides what to do with the next step, once all hosts have signed it.

        `saved` is the step of the last snapshot; `is_last` means that a snapshot follows this step.
        """
        attempt = self._current.pop(point.step)
        here = (point.committed, point.feeder)
        self._disputes = [
            known for known in self._disputes if (known.point.committed, known.point.feeder) == here
        ]
        if len(attempt.fingerprints) > 1:
            return self._compare(point, attempt, saved, is_last=is_last)
        if pair := attempt.contradiction():
            return self._open_dispute(point, (attempt,), pair)
        first, self._first = self._first, None
        earlier = [] if first is None else [first]
        earlier += (one for known in self._open(point) for one in known.attempts)
        for one in earlier:
            if by_others(self._graph, one.assignment, attempt.assignment) and agree(one, attempt):
                found = self._settle(point, one, attempt, must_blame=one is not first)
                if found is not None:
                    return found
        if first is not None and differ(first, attempt):
            return self._open_dispute(point, (first, attempt), self._suspects(first, attempt))
        must = self.arbiter.verifies_all or any(differ(one, attempt) for one in earlier)
        if must or self._is_due(point.step, saved, is_last, attempt.assignment):
            again = attempt.assignment.repeated(point.step)
            if again is not None:
                self._first = attempt
                return Repeat(again)
            is_exempt = self.arbiter.is_exempt and list(attempt.statements) == [self.arbiter.me]
            if must and not is_exempt:
                return Unverifiable()
        keep_latest(self._unverified, point.step, attempt, UNVERIFIED_MAX)
        return self._approve(point, attempt)

    def _approve(self, point: StepPoint, attempt: Attempt) -> Approve:
        """Approves a step without verifying it."""
        self._keep(point.step, attempt)
        for host in attempt.statements:
            self._unverified_since.setdefault(host, point.step)
        return Approve()

    def _compare(
        self, point: StepPoint, attempt: Attempt, saved: int, *, is_last: bool
    ) -> Approve | Repeat | Compare | Disputed | Unverifiable:
        """Like `complete`, for hosts that round differently."""
        assignment, must = attempt.assignment, self.arbiter.verifies_all
        self._first = None
        if not may_compare(attempt.fingerprints):
            # Their fingerprints are known now, so they are not placed together again, unless one
            # claims a different fingerprint each time.
            self._incomparable.update(list(attempt.statements))
            counts = self._incomparable.items()
            return Unverifiable(tuple(host for host, times in counts if times >= INCOMPARABLE_MAX))
        if not assignment.keeps:
            return Repeat(assignment.keeping(point.step))
        if pair := attempt.contradiction():
            return self._open_dispute(point, (), pair)
        if must or self._is_due(point.step, saved, is_last, assignment):
            if requests := plan_comparisons(attempt, self.arbiter.pick):
                self._comparing = point.step, attempt
                self._compared = dict.fromkeys(requests, False)
                return Compare(requests)
            if must:
                return Unverifiable()
        return self._approve(point, attempt)

    def compared(
        self, point: StepPoint, by: str, host: str, *, is_wrong: bool
    ) -> Approve | Disputed | None:
        """Takes the result of one comparison; None while others are outstanding."""
        if self._comparing is None:
            return None
        step, attempt = self._comparing
        if step != point.step or self._compared.get((by, host), True):
            return None
        if is_wrong:
            self._comparing = None
            return self._open_dispute(point, (), (by, host))
        self._compared[by, host] = True
        if not all(self._compared.values()):
            return None
        self._comparing = None
        hosts = dict.fromkeys((host for pair in self._compared for host in pair), False)
        for verified in self.arbiter.record(hosts):
            self._unverified_since.pop(verified, None)
        if self.arbiter.me in hosts and hosts.keys() & self._disagreeing:
            self._disagreeing.clear()
        self._keep(point.step, attempt)
        return Approve()

    def hosts_disagree(self, host: str, other: str) -> Verdicts:
        """Handles a failed comparison, which does not show who is faulty; returns verdicts.

        Unless only one is trusted, this node hosts a replica until it has verified one of them.
        """
        verdicts = self.arbiter.settle_pair(host, other)
        self._disagreeing = {} if verdicts else dict.fromkeys((host, other))
        return verdicts

    def states_differ(self, point: StepPoint, vnode: str, states: Mapping[str, bytes]) -> Verdicts:
        """Handles two replicas with different state digests after a step; returns verdicts."""
        if verdicts := self.arbiter.settle_pair(*states):
            return verdicts
        self._remember(_Dispute(point, self._steps(point), vnode=vnode, states=states))
        return {}

    def states_agree(
        self, point: StepPoint, states: Mapping[str, common_pb2.BlobRef], replicas: Replicas
    ) -> Verdicts:
        """Settles disputes about states, now that all replicas agree; returns verdicts."""
        verdicts: Verdicts = {}
        for known in self._open(point):
            right = states[known.vnode].digest if known.vnode else b""
            if right in known.states.values():  # otherwise the step itself had another result
                for host, digest in known.states.items():
                    if digest == right or self._can_blame(host, replicas[known.vnode], replicas):
                        verdicts[host] = digest != right
        return self.arbiter.record(verdicts)

    def _is_due(self, step: int, saved: int, is_last: bool, assignment: ReplicaAssignment) -> bool:
        if self._interval.after != saved:
            within = int(self.arbiter.draw() * self._graph.cut_every)
            spares = self.arbiter.draw() >= REGISTERED_SHARE
            self._interval = _Interval(saved, saved + 1 + within, spares)
        shards = range(assignment.shards)
        hosts = {assignment.host(vnode, shard) for vnode in assignment.replicas for shard in shards}
        always = not (self._interval.spares and all(map(self.arbiter.registered, hosts)))
        if (
            (always and step == self._interval.secret)
            or (always and is_last and not self._interval.checked)
            or self.arbiter.draw() < self.arbiter.rate(hosts)
        ):
            self._interval.checked = True
            return True
        return False

    def _keep(self, step: int, attempt: Attempt) -> None:
        """Records a digest of the gradients that a step applies."""
        digest = hashlib.sha256()
        for name, value in sorted(attempt.values().items()):
            if "+" in name:
                digest.update(f"{name}\0".encode() + value)
        self._applied[step] = digest.digest()

    def _steps(self, point: StepPoint) -> dict[int, bytes]:
        return {step: digest for step, digest in self._applied.items() if step > point.committed}

    def _open(self, point: StepPoint) -> list[_Dispute]:
        """The disputes about this step that started from the same state and batches."""
        since = self._steps(point)
        return [d for d in self._disputes if d.point == point and d.since == since]

    def _remember(self, dispute: _Dispute) -> None:
        """Keeps a dispute for when the network repeats these steps.

        The unverified steps since the last commit are kept too, and are compared then.
        """
        point, since = dispute.point, dispute.since
        for step, attempt in self._unverified.items():
            if step in since:
                before = {at: digest for at, digest in since.items() if at < step}
                there = StepPoint(step, point.committed, point.feeder)
                self._disputes.append(_Dispute(there, before, (attempt,)))
        self._disputes.append(dispute)
        del self._disputes[:-DISPUTES_MAX]

    def _open_dispute(
        self, point: StepPoint, attempts: tuple[Attempt, ...], suspects: Iterable[str]
    ) -> Disputed:
        self._remember(_Dispute(point, self._steps(point), attempts))
        return Disputed(tuple(sorted(suspects)))

    def _settle(
        self, point: StepPoint, one: Attempt, other: Attempt, *, must_blame: bool
    ) -> Approve | None:
        """Approves a step on which two attempts agree, and blames hosts that stated otherwise.

        If the witnesses are not enough to blame a host, it gets no verdict; with `must_blame`, the
        step is then not settled, and the result is None.
        """
        values = one.values() | other.values()
        disputed = [
            statement
            for known in self._open(point)
            for attempt in known.attempts
            for statement in attempt.statements.values()
        ]
        faulty = {each.host: each for each in disputed if self._order.is_at_fault(each, values)}
        witnesses = [*one.statements.values(), *other.statements.values()]
        against = {host: contradicting(stated, witnesses) for host, stated in faulty.items()}
        replicas = other.assignment.replicas
        unsure = [host for host in faulty if not self._can_blame(host, against[host], replicas)]
        if unsure and must_blame:
            return None
        verdicts = {s.host: s.host in faulty for s in disputed if s.host not in unsure}
        for known in self._open(point):
            self._separate(known, verdicts)
        for host in (*one.statements, *other.statements):
            if host not in faulty:
                self._unverified_since.pop(host, None)
        self.arbiter.record(dict.fromkeys((*one.statements, *other.statements), False) | verdicts)
        self._keep(point.step, other)
        blamed = (host for host in faulty if host not in unsure)
        return Approve(verdicts, {host: proof_of(faulty[host], against[host]) for host in blamed})

    def _separate(self, known: _Dispute, verdicts: Verdicts) -> None:
        """Handles a sender and a receiver that state different digests for one tensor.

        No third party can tell which is faulty, so there is no verdict, and they are only excluded
        for a while. A host that keeps doing this becomes a repeat offender.
        """
        pair = known.attempts[0].contradiction() if len(known.attempts) == 1 else ()
        if not pair or any(verdicts.get(host) for host in pair):
            return
        for host in pair:
            verdicts.pop(host, None)
        verdicts |= self.arbiter.repeat_offenders({pair[0]: pair[1:], pair[1]: pair[:1]})

    def _can_blame(self, suspect: str, witnesses: Iterable[str], replicas: Replicas) -> bool:
        is_here = any(self.arbiter.me in hosts for hosts in replicas.values())
        return self.arbiter.can_blame(suspect, witnesses, can_recompute=is_here)

    def _suspects(self, first: Attempt, again: Attempt) -> tuple[str, ...]:
        """The hosts that may be faulty when two attempts have different results.

        These are the hosts whose outputs differ on equal inputs, and those that recomputed them.
        """
        values = again.values()
        found: dict[str, None] = {}
        for statement in first.statements.values():
            if not self._order.is_at_fault(statement, values):
                continue
            found[statement.host] = None
            for vnode in self._graph.vnodes():
                for shard in range(self._graph.lanes):
                    if first.assignment.host(vnode, shard) == statement.host:
                        found[again.assignment.host(vnode, shard)] = None
        return tuple(found) or tuple({**first.statements, **again.statements})
