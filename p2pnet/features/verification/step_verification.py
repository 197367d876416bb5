"""Finds hosts that compute something else than they should. Pure (DESIGN D14).

Every host of a network that is checked states for each step what it got and what it made of that
(`p2pnet.graph.attestations`). Only then it is drawn whether the step counts at once, or whether
other copies compute it again first::

    all have stated ─► draw ─► decided
                         └───► other copies compute it again ─► the same ─► decided
                                                             └► another result: a dispute

After a dispute the network returns to its last commit, without the hosts that may have lied. When
it comes to the same step again, two copies have agreed on the right result, and whoever had got the
same as they, but made something else of it, has lied. As friends of a liar would tell the same lie,
two have nobody condemned unless one of them is sure to be honest: this node itself, which computes
a copy until the dispute is settled, or a registered host. Where it has no room for that, hosts of
four IP groups must have contradicted the liar.

Between two cuts at least one step is checked, which nobody can foresee: so a host that lies all the
time is found before a commit has its lies. How many more are checked depends on the hosts' records,
as in BOINC's adaptive replication.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pnet.base.core import keep_latest
from p2pnet.features.verification.arbiter import Arbiter, Verdicts
from p2pnet.features.verification.attempts import (
    Attempt,
    Proof,
    TensorOrder,
    agree,
    by_others,
    contradicting,
    differ,
    proof_of,
)
from p2pnet.features.verification.comparison_plan import Comparisons, plan_comparisons
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Copies, ReplicaAssignment
from p2pnet.orchestrator.training.journal import Statement
from p2pnet.v1 import common_pb2

REGISTERED_SHARE = 0.25  # of the steps that are always checked between two cuts, for such hosts
INCOMPARABLE_MAX = 3
UNVERIFIED_MAX = 64  # steps
DISPUTES_MAX = 2 * UNVERIFIED_MAX


@dataclass(frozen=True, slots=True)
class StepPoint:
    """A step, the step of the last commit before it, and the run that feeds the network."""

    step: int
    committed: int
    feeder: int | None


@dataclass(slots=True)
class _Interval:
    """The steps between two cuts, of which one is checked in any case."""

    after: int
    secret: int
    spares: bool = False  # no step needs to be checked if all hosts are registered
    checked: bool = False


@dataclass(frozen=True, slots=True)
class _Dispute:
    """Different results of a step, or different states after it.

    It can be settled only if the network comes to the same point with the same steps since the last
    commit: `since` has the digests of what was applied in them.
    """

    point: StepPoint
    since: Mapping[int, bytes]
    attempts: tuple[Attempt, ...] = ()
    vnode: str = ""
    states: Mapping[str, bytes] = field(default_factory=dict)  # digests by host


# What to do with a step that all hosts have reported


@dataclass(frozen=True, slots=True)
class Approve:
    """The step counts. `verdicts`: whether hosts have lied in earlier disputes about it."""

    verdicts: Mapping[str, bool] = field(default_factory=dict)
    proofs: Mapping[str, Proof] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Repeat:
    """Others compute it again, in this lineup."""

    assignment: ReplicaAssignment


@dataclass(frozen=True, slots=True)
class Compare:
    """Others repeat parts of it, and compare: see `StepVerification.compared`. `repeats`: the
    lineup's.
    """

    requests: Comparisons


@dataclass(frozen=True, slots=True)
class Disputed:
    """The network returns to its last commit; one of the suspects has lied."""

    suspects: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Unverifiable:
    """The step must be computed again, but VNodes have no other copy for that.

    `without`: hosts that could not be compared with others several times.
    """

    without: tuple[str, ...] = ()


class StepVerification:
    """The checks of one network, in all epochs of its orchestrator."""

    def __init__(self, graph: CompiledGraph, arbiter: Arbiter) -> None:
        self._graph = graph
        self._order = TensorOrder(graph)
        self.arbiter = arbiter
        self._now: dict[int, Attempt] = {}  # by step
        self._first: Attempt | None = None  # at the step that is computed again
        self._since: dict[int, bytes] = {}  # digests of what was applied, by step
        self._unchecked: dict[int, Attempt] = {}  # of those steps
        self._disputes: list[_Dispute] = []
        self._interval = _Interval(-1, 0)
        self._comparing: tuple[int, Attempt] | None = None  # a step, and its results
        self._compared: dict[tuple[str, str], bool] = {}  # (verifier, host) -> whether it agreed
        self._strange = Counter[str]()  # how often hosts could not be compared with others
        self._disagreeing: dict[str, None] = {}  # hosts of which one has lied; this node finds out
        self._unsure: dict[str, int] = {}  # host -> its first step since one of it was checked

    @property
    def disputed(self) -> bool:
        """Whether a third host is needed to settle a dispute."""
        return bool(self._disputes or self._disagreeing)

    def taints(self, host: str, committed: int) -> bool:
        """Whether the last commit has work of a host that nobody has checked."""
        return self._unsure.get(host, math.inf) <= committed

    def begin_term(self, committed: int) -> None:
        """The network starts from its last commit."""
        self._unsure = {host: step for host, step in self._unsure.items() if step <= committed}
        self._now.clear()
        self._since.clear()
        self._unchecked.clear()
        self._first = self._comparing = None
        self._interval = _Interval(-1, 0)

    def stated(self, said: Statement, step: int, assignment: ReplicaAssignment) -> None:
        """A host has reported a step."""
        attempt = self._now.get(step)
        if attempt is None or attempt.assignment.number != assignment.number:
            attempt = self._now[step] = Attempt(assignment)
        attempt.statements[said.host] = said

    def complete(
        self, point: StepPoint, saved: int, *, is_last: bool
    ) -> Approve | Repeat | Compare | Disputed | Unverifiable:
        """All hosts have stated what they did for the step after the last decided one.

        `saved`: the step of the last cut; `is_last`: a cut follows this step.
        """
        attempt = self._now.pop(point.step)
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
                found = self._settle(point, one, attempt, must_condemn=one is not first)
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
            if must:
                return Unverifiable()
        keep_latest(self._unchecked, point.step, attempt, UNVERIFIED_MAX)
        return self._approve(point, attempt)

    def _approve(self, point: StepPoint, attempt: Attempt) -> Approve:
        """A step counts without being checked."""
        self._keep(point.step, attempt)
        for host in attempt.statements:
            self._unsure.setdefault(host, point.step)
        return Approve()

    def _compare(
        self, point: StepPoint, attempt: Attempt, saved: int, *, is_last: bool
    ) -> Approve | Repeat | Compare | Disputed | Unverifiable:
        """Like `complete`, for hosts that round differently."""
        assignment, must = attempt.assignment, self.arbiter.verifies_all
        self._first = None
        if not may_compare(attempt.fingerprints):
            # By now they have said how they round, and are not placed together again; unless one
            # says something else each time.
            self._strange.update(list(attempt.statements))
            return Unverifiable(
                tuple(it for it, times in self._strange.items() if times >= INCOMPARABLE_MAX)
            )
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
        """A copy has repeated what a host computed; None: others have not answered yet."""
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
            self._unsure.pop(verified, None)
        if self.arbiter.me in hosts and hosts.keys() & self._disagreeing:
            self._disagreeing.clear()
        self._keep(point.step, attempt)
        return Approve()

    def hosts_disagree(self, host: str, other: str) -> Verdicts:
        """One of two hosts has lied, and nothing else tells which; returns verdicts.

        If neither is sure to be honest, this node computes a copy until it has met one of them.
        """
        verdicts = self.arbiter.settle_pair(host, other)
        self._disagreeing = {} if verdicts else dict.fromkeys((host, other))
        return verdicts

    def states_differ(self, point: StepPoint, vnode: str, states: Mapping[str, bytes]) -> Verdicts:
        """Two copies of a VNode have different states after a step; returns verdicts.

        `states` has digests by host.
        """
        if verdicts := self.arbiter.settle_pair(*states):
            return verdicts
        self._remember(_Dispute(point, self._steps(point), vnode=vnode, states=states))
        return {}

    def states_agree(
        self,
        point: StepPoint,
        states: Mapping[str, common_pb2.BlobRef],
        copies: Copies,
    ) -> Verdicts:
        """All `copies` have the same states after a step; returns verdicts like `Approve`."""
        verdicts: Verdicts = {}
        for known in self._open(point):
            right = states[known.vnode].digest if known.vnode else b""
            if right in known.states.values():  # else the step itself came out differently
                for host, digest in known.states.items():
                    if digest == right or self._can_condemn(host, copies[known.vnode], copies):
                        verdicts[host] = digest != right
        return self.arbiter.record(verdicts)

    def _is_due(self, step: int, saved: int, is_last: bool, assignment: ReplicaAssignment) -> bool:
        if self._interval.after != saved:
            within = int(self.arbiter.draw() * self._graph.cut_every)
            spares = self.arbiter.draw() >= REGISTERED_SHARE
            self._interval = _Interval(saved, saved + 1 + within, spares)
        shards = range(assignment.shards)
        hosts = {assignment.host(vnode, shard) for vnode in assignment.copies for shard in shards}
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
        """Notes which gradients are applied in a step."""
        digest = hashlib.sha256()
        for name, value in sorted(attempt.values().items()):
            if "+" in name:
                digest.update(f"{name}\0".encode() + value)
        self._since[step] = digest.digest()

    def _steps(self, point: StepPoint) -> dict[int, bytes]:
        return {step: digest for step, digest in self._since.items() if step > point.committed}

    def _open(self, point: StepPoint) -> list[_Dispute]:
        """Disputes about this step, from the same state and the same batches."""
        since = self._steps(point)
        return [it for it in self._disputes if it.point == point and it.since == since]

    def _remember(self, dispute: _Dispute) -> None:
        """Keeps what is to be compared when the network comes to the same steps again.

        That is also what was not checked since the last commit.
        """
        point, since = dispute.point, dispute.since
        for step, attempt in self._unchecked.items():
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
        self, point: StepPoint, one: Attempt, other: Attempt, *, must_condemn: bool
    ) -> Approve | None:
        """Two hosts have the same result of everything: whoever said otherwise has lied.

        If they cannot have somebody condemned for that, there is no verdict on him, or with
        `must_condemn` no result at all.
        """
        values = one.values() | other.values()
        said = [
            statement
            for known in self._open(point)
            for attempt in known.attempts
            for statement in attempt.statements.values()
        ]
        liars = {it.host: it for it in said if self._order.lied(it, values)}
        witnesses = [*one.statements.values(), *other.statements.values()]
        against = {host: contradicting(it, witnesses) for host, it in liars.items()}
        copies = other.assignment.copies
        unsure = [host for host in liars if not self._can_condemn(host, against[host], copies)]
        if unsure and must_condemn:
            return None
        verdicts = {it.host: it.host in liars for it in said if it.host not in unsure}
        for known in self._open(point):
            self._separate(known, verdicts)
        for host in (*one.statements, *other.statements):
            if host not in liars:
                self._unsure.pop(host, None)
        self.arbiter.record(dict.fromkeys((*one.statements, *other.statements), False) | verdicts)
        self._keep(point.step, other)
        return Approve(
            verdicts,
            {host: proof_of(it, against[host]) for host, it in liars.items() if host not in unsure},
        )

    def _separate(self, known: _Dispute, verdicts: Verdicts) -> None:
        """Deals with two hosts of which one has sent the other something else than it states.

        Nobody else can know which, so there is no verdict, and they stay apart for a while. But who
        does that contradicts ever more others.
        """
        pair = known.attempts[0].contradiction() if len(known.attempts) == 1 else ()
        if not pair or any(verdicts.get(host) for host in pair):
            return
        for host in pair:
            verdicts.pop(host, None)
        verdicts |= self.arbiter.repeat_offenders({pair[0]: pair[1:], pair[1]: pair[:1]})

    def _can_condemn(self, suspect: str, witnesses: Iterable[str], copies: Copies) -> bool:
        is_here = any(self.arbiter.me in hosts for hosts in copies.values())
        return self.arbiter.can_blame(suspect, witnesses, can_recompute=is_here)

    def _suspects(self, first: Attempt, again: Attempt) -> tuple[str, ...]:
        """The hosts of which one must have lied, as two attempts have come to different results.

        These are whoever made something else of what others got, too, and who computed the same
        VNodes the second time.
        """
        values = again.values()
        found: dict[str, None] = {}
        for said in first.statements.values():
            if not self._order.lied(said, values):
                continue
            found[said.host] = None
            for vnode in self._graph.vnodes():
                for shard in range(self._graph.lanes):
                    if first.assignment.host(vnode, shard) == said.host:
                        found[again.assignment.host(vnode, shard)] = None
        return tuple(found) or tuple({**first.statements, **again.statements})
