"""The step ledger: decides steps, and schedules snapshots. Sans-I/O.

A step is decided when every VNode has reported that it holds the step's gradients; with `chain`
learning, VNodes do not apply them earlier. Up to `window` steps may be in flight, and they are
decided in order.

A snapshot is taken after each step divisible by `cut_every`, on request, and when the last one is
too old. Replicating it takes long on a slow link. Hosts keep a periodic snapshot in memory until
the next one, so training continues, and decisions pause only before a host might drop the snapshot
that is being stored. For any other snapshot, or without `keeps_states`, decisions pause
immediately. `local` VNodes do not wait for decisions: they keep two periodic snapshots, and can
take no others except after a run's last step. Steps never wait for a snapshot to be committed.

For gradient clipping, VNodes report the squared norm of each tensor. These are summed exactly, so
the total norm does not depend on their order.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from p2pnet.base.core import Tick
from p2pnet.hops.timings import STEP_STALL_S

SNAPSHOT_SHARE = 0.1  # of the time, at most, for snapshots that are taken because of their age


@dataclass(frozen=True, slots=True)
class Reported:
    """A host's VNodes hold the gradients of a step; `loss` is the mean over `samples`.

    Attributes:
        vnodes: the VNodes, or just the host if the network has replicas.
        squares: the squared norm of each gradient tensor, if gradients are clipped.
        results: (shard, loss, correct, samples) for each data-parallel shard computed here.
        attempt: the number of the replica assignment under which the step was computed.
    """

    vnodes: tuple[str, ...]
    term: int
    step: int
    loss: float = 0.0
    correct: int = 0
    samples: int = 0
    squares: tuple[float, ...] = ()
    results: tuple[tuple[int, float, int, int], ...] = ()
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Saved:
    """The snapshot at `step` is fully stored, though perhaps not committed yet."""

    step: int


@dataclass(frozen=True, slots=True)
class Unsaved:
    """The snapshot at `step` failed. Steps continue; the next one must be requested."""

    step: int


@dataclass(frozen=True, slots=True)
class EndOfData:
    """The feeder has no more batches after `last_step`."""

    last_step: int


@dataclass(frozen=True, slots=True)
class SnapshotWanted:
    """Take a snapshot as soon as possible, if a decided step is not stored yet.

    `last`: decide no steps after it, because the term is ending.
    """

    last: bool = False


@dataclass(frozen=True, slots=True)
class Working:
    """A host is still working on a step, so that has not stalled."""


@dataclass(frozen=True, slots=True)
class Approved:
    """The verifier allows a `Complete` step to be decided."""

    step: int


Event = Reported | Saved | Unsaved | EndOfData | SnapshotWanted | Working | Approved | Tick


@dataclass(frozen=True, slots=True)
class Decide:
    """A step is decided. `norm` is the total gradient norm; 0 without clipping."""

    step: int
    loss: float
    correct: int
    samples: int
    norm: float = 0.0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Store every VNode's state after a decided step."""

    decided: Decide

    @property
    def step(self) -> int:
        """The step of the stored states."""
        return self.decided.step


@dataclass(frozen=True, slots=True)
class Complete:
    """All VNodes have reported the next step; it is decided once it is `Approved`."""

    step: int


@dataclass(frozen=True, slots=True)
class Finished:
    """All steps that were fed are decided and stored."""

    step: int


@dataclass(frozen=True, slots=True)
class Stalled:
    """A step makes no progress; `missing` VNodes have not reported."""

    step: int
    missing: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class NotFinite:
    """A step's gradient norm is not finite; recomputing it would not help."""

    step: int


Effect = Decide | Snapshot | Complete | Finished | Stalled | NotFinite


@dataclass(slots=True)
class StepLedger:
    """Tracks the steps of one network in one term.

    Args:
        vnodes: the reporters: all VNodes, or all hosts if the network has replicas.
        term: reports from other terms are ignored.
        step: the committed step that the term starts from.
        cut_every: the interval of periodic snapshots, in steps.
        window: how many undecided steps VNodes may work on.
        local: VNodes apply gradients before a step is decided.
        keeps_states: hosts keep each periodic snapshot in memory until the next one.
        clips: reports include squared norms.
        norms_kept: how many decided steps' norms are remembered.
        attempt: the current replica assignment's number; other reports are ignored.
        checked: a step is decided only once it is `Approved`.
        patience_s: how long to wait between two reports before a step counts as stalled.
        age_max_s: a snapshot follows the first step that ends this long after the last one.
        began_at: when the hosts were ready, which counts as the time of a snapshot.
    """

    vnodes: tuple[str, ...]
    term: int
    step: int
    cut_every: int
    window: int = 2
    local: bool = False
    keeps_states: bool = False
    clips: bool = False
    norms_kept: int = 1
    attempt: int = 0
    checked: bool = False
    patience_s: float = STEP_STALL_S
    age_max_s: float = math.inf
    began_at: float = 0.0
    last: Decide | None = field(init=False, default=None)  # the last decision
    norms: tuple[float, ...] = field(init=False, default=())  # of the last decided steps
    decided: int = field(init=False)
    saved: int = field(init=False)
    _storing: int | None = field(init=False, default=None)
    # Undecided steps: step -> VNode -> its report.
    _held: dict[int, dict[str, Reported]] = field(init=False, default_factory=dict)
    _progress_at: float | None = field(init=False, default=None)
    _last: int | None = field(init=False, default=None)  # the last step that will be fed
    _finished: bool = field(init=False, default=False)
    _wanted: bool = field(init=False, default=False)
    _failed: bool = field(init=False, default=False)  # the last snapshot failed: await a request
    _halting: bool = field(init=False, default=False)
    _diverged: bool = field(init=False, default=False)  # a step can never be decided
    _complete: int = field(init=False, default=0)  # the last step announced as `Complete`
    _approved: int = field(init=False, default=0)
    _storing_since: float = field(init=False, default=0.0)
    _too_old_at: float = field(init=False)
    _by_age: int = field(init=False, default=0)  # the step that a snapshot follows for that reason

    def __post_init__(self) -> None:
        self.decided = self.saved = self.step
        self._too_old_at = self.began_at + self.age_max_s

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        match event:
            case Reported():
                return self._reported(event, now)
            case Tick():
                return self._stalled(now)
            case Saved(step) if step == self._storing:
                self.saved, self._storing, self._failed = step, None, False
                took_s = now - self._storing_since
                self._too_old_at = now + max(self.age_max_s, took_s / SNAPSHOT_SHARE)
            case Unsaved(step) if step == self._storing:
                self._storing, self._failed = None, True
            case Working() if self._progress_at is not None:
                self._progress_at = now
            case Approved(step):
                self._approved = step
            case EndOfData(step):
                self._last = step
            case SnapshotWanted(last):
                self._wanted, self._halting = True, self._halting or last
        return self._advance(now)

    def _stalled(self, now: float) -> Sequence[Effect]:
        if self._progress_at is not None and now >= self._progress_at + self.patience_s:
            self._progress_at = now
            # Verification has its own timeout.
            if self._held and self._may_decide() and not self.is_verifying:
                held = self._held.get(self.decided + 1, {})
                return [Stalled(self.decided + 1, tuple(v for v in self.vnodes if v not in held))]
        return []

    def deadline(self) -> float | None:
        return None if self._progress_at is None else self._progress_at + self.patience_s

    def check(self) -> None:
        assert self.step <= self.saved <= self.decided
        if self._storing is not None:
            assert self.saved < self._storing <= self.decided
            if self.local:  # no VNode may drop the state that is being stored
                assert self.decided <= self._storing + self.cut_every
                assert (
                    self.decided == self._storing
                    or self.decided + self.window < self._storing + 2 * self.cut_every
                )
            else:
                assert self.decided < self._storing + self.cut_every
                assert self.decided == self._storing or self._storing % self.cut_every == 0
        for step, reports in self._held.items():
            assert self.decided < step <= self.decided + self.window
            assert reports
            assert all(report.step == step for report in reports.values())
        assert not self._finished or self.saved == self.decided
        assert len(self.norms) <= self.norms_kept
        assert all(map(math.isfinite, self.norms))

    @property
    def is_verifying(self) -> bool:
        """Whether the next step is `Complete`, but not decided."""
        return self._complete > self.decided

    def snapshots_after(self, step: int) -> bool:
        """Whether a snapshot follows this step, which is the last or the next to be decided."""
        return self._wanted or step in (self._last, self._by_age) or step % self.cut_every == 0

    def _reported(self, report: Reported, now: float) -> Sequence[Effect]:
        in_window = self.decided < report.step <= self.decided + self.window
        known = report.term == self.term and report.attempt == self.attempt
        if not known or not in_window or not report.vnodes:
            return []  # late, or from another term
        held = self._held.get(report.step, {})
        if any(vnode in held or vnode not in self.vnodes for vnode in report.vnodes):
            return []  # a duplicate, or from an unknown VNode
        self._held[report.step] = held | dict.fromkeys(report.vnodes, report)
        self._progress_at = now
        return self._advance(now)

    def _advance(self, now: float) -> Sequence[Effect]:
        effects: list[Effect] = []
        while True:
            if self._storing is None and self._snapshot_is_due() and self.last is not None:
                self._storing, self._storing_since = self.decided, now
                self._wanted = False
                effects.append(Snapshot(self.last))
            if not self._may_decide() or not self._is_held(self.decided + 1):
                break
            if now >= self._too_old_at and self._storing is None and not self.is_verifying:
                self._by_age = self.decided + 1
            if self.checked and self._approved <= self.decided:
                if self._complete <= self.decided:
                    self._complete = self.decided + 1
                    effects.append(Complete(self._complete))
                break
            decision = self._decide(now)
            effects.append(decision)
            if isinstance(decision, NotFinite):
                break
        if self._at_end and self.saved == self.decided and not self._finished:
            self._finished = True
            effects.append(Finished(self.decided))
        return effects

    def _is_held(self, step: int) -> bool:
        return len(self._held.get(step, ())) == len(self.vnodes)

    @property
    def _at_end(self) -> bool:
        return self._last is not None and self.decided >= self._last

    @property
    def _has_states(self) -> bool:
        """Whether the VNodes can still store their states of the last decided step."""
        return not self.local or self._at_end or self.decided % self.cut_every == 0

    def _snapshot_is_due(self) -> bool:
        if self.decided == self.saved or not self._has_states:
            return False
        if self._failed:
            return self._wanted
        return self._at_end or self.snapshots_after(self.decided)

    def _may_decide(self) -> bool:
        """Whether the next step may be decided once all VNodes hold it."""
        if self._diverged or (self._halting and self._has_states):
            return False
        if self._storing is None:
            return True
        following, next_snapshot = self.decided + 1, self._storing + self.cut_every
        if self.local:
            one_after = next_snapshot + self.cut_every
            return following <= next_snapshot and following + self.window < one_after
        is_kept = self.keeps_states and self._storing % self.cut_every == 0
        return is_kept and following < next_snapshot

    def _decide(self, now: float) -> Decide | NotFinite:
        step = self.decided + 1
        reports = self._held.pop(step)
        # VNodes of one host share a report, which counts once.
        whole = {report.vnodes: report for report in reports.values()}
        norm = _norm(square for report in whole.values() for square in report.squares)
        self._progress_at = now if self._held else None
        if self.clips and not math.isfinite(norm):
            self._diverged = True
            return NotFinite(step)
        self.decided = step
        if self.clips:
            self.norms = (*self.norms, norm)[-self.norms_kept :]
        loss = _loss_of(list(whole.values()))
        self.last = Decide(step, loss.loss, loss.correct, loss.samples, norm if self.clips else 0.0)
        return self.last

    def assignment_changed(self, hosts: tuple[str, ...], attempt: int, now: float) -> None:
        """Discards undecided reports after a reassignment; `hosts` must report again."""
        self.vnodes, self.attempt = hosts, attempt
        self._complete = self._approved = 0
        self._held.clear()
        self._progress_at = now if self._may_decide() else None


def _loss_of(reports: Sequence[Reported]) -> Reported:
    """The step's loss: from the report that has it, or combined over shards in order."""
    shards = sorted({result[0]: result for report in reports for result in report.results}.items())
    if not shards:
        return max(reports, key=lambda report: report.samples)
    samples = sum(result[3] for _, result in shards)
    loss = 0.0
    for _, (_, mean, _, count) in shards:
        loss += mean * count
    correct = sum(result[2] for _, result in shards)
    return Reported((), 0, 0, loss / samples if samples else math.nan, correct, samples)


def _norm(squares: Iterable[float]) -> float:
    """The square root of the sum; NaN if that cannot be computed."""
    try:
        return math.sqrt(math.fsum(squares))
    except (ValueError, OverflowError):
        return math.nan
