"""The step ledger: decides steps, and when the states after one are stored (a cut).

A step is decided when every VNode has reported that it holds the step's gradients; with
`chain` learning, VNodes do not apply them before. Several steps may be reported at a time
(`window`), and they are decided in order.

States are stored after each step divisible by `cut_every`, and on request. That takes long where
copies go over a slow line. Hosts keep such a state until the next one is there, so steps go on, and
decisions pause only before a host might drop what is being stored. After another step, or with
hosts of earlier versions, they pause at once. `local` VNodes do not wait for decisions: they keep
two states, and others cannot be cut (but for the last step of a run). Steps do not wait for the log
to take the cut.

For gradient clipping, the total norm is computed from the squared norms of all tensors, which
VNodes report. They are summed without rounding error, so their order does not matter.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from p2pnet.base.core import Tick

# A step that only some VNodes have reported for this long has lost a message or a host.
STALL_S = 10.0


@dataclass(frozen=True, slots=True)
class Reported:
    """VNodes of one host hold the gradients of a step. Loss is the mean over `samples`.

    `squares`: the squared norm of each gradient tensor, if the network clips. With several lanes
    `results` has the loss, correct answers and samples of some. If VNodes have copies, `vnodes` is
    the host, and `attempt` the number of the lineup that this was so in. `keeps`: it keeps the
    states of steps divisible by `cut_every` until the next ones are there.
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
    keeps: bool = False


@dataclass(frozen=True, slots=True)
class Saved:
    """Every state of the cut at `step` is stored; it may not be committed yet."""

    step: int


@dataclass(frozen=True, slots=True)
class Unsaved:
    """The cut at `step` could not be stored. Steps continue; the next cut must be requested."""

    step: int


@dataclass(frozen=True, slots=True)
class EndOfData:
    """The feeder has no more batches after `last_step`."""

    last_step: int


@dataclass(frozen=True, slots=True)
class SnapshotWanted:
    """Cut as soon as possible, if a decided step is not stored yet.

    `last`: decide nothing after that cut, because the network moves.
    """

    last: bool = False


@dataclass(frozen=True, slots=True)
class Approved:
    """A step that was `Complete` may be decided."""

    step: int


Event = Reported | Saved | Unsaved | EndOfData | SnapshotWanted | Approved | Tick


@dataclass(frozen=True, slots=True)
class Decide:
    """The step counts: tell the feeder. `norm`: of all gradients; 0 without clipping."""

    step: int
    loss: float
    correct: int
    samples: int
    norm: float = 0.0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Store every VNode's state as of a decided step."""

    decided: Decide

    @property
    def step(self) -> int:
        """The step of the stored states."""
        return self.decided.step


@dataclass(frozen=True, slots=True)
class Complete:
    """Everybody has reported the next step, which is decided once it is `Approved`."""

    step: int


@dataclass(frozen=True, slots=True)
class Finished:
    """Everything that was fed is decided and stored."""

    step: int


@dataclass(frozen=True, slots=True)
class Stalled:
    """A step makes no progress; `missing` VNodes have not reported."""

    step: int
    missing: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class NotFinite:
    """A step's gradients have no finite norm. Computing it again would not help."""

    step: int


Effect = Decide | Snapshot | Complete | Finished | Stalled | NotFinite


@dataclass(slots=True)
class StepLedger:
    """The steps of one network under one claim.

    Args:
        vnodes: all VNodes of the network; or if they have copies, all its hosts, as each reports
            that it holds all gradients.
        epoch: of the claim; reports of other epochs are ignored.
        step: the cut that the claim starts from.
        cut_every: there is a cut after each step divisible by this.
        window: how many undecided steps VNodes may work on.
        local: VNodes apply gradients before a step is decided.
        clips: reports have squared norms.
        norms_kept: how many decided steps' norms are remembered.
        attempt: the number of the present lineup; reports of others do not count.
        checked: a step is decided only once it is `Approved`.
        patience_s: how long hosts may work between two reports.
    """

    vnodes: tuple[str, ...]
    term: int
    step: int
    cut_every: int
    window: int = 2
    local: bool = False
    clips: bool = False
    norms_kept: int = 1
    attempt: int = 0
    checked: bool = False
    patience_s: float = STALL_S
    last: Decide | None = field(init=False, default=None)  # the last decision
    norms: tuple[float, ...] = field(init=False, default=())  # of the last decided steps
    decided: int = field(init=False)
    saved: int = field(init=False)
    _cutting: int | None = field(init=False, default=None)
    _keeps: bool = field(init=False, default=False)  # all hosts do; see `Reported`
    # Undecided steps: step -> VNode -> its report.
    _held: dict[int, dict[str, Reported]] = field(init=False, default_factory=dict)
    _progress_at: float | None = field(init=False, default=None)
    _last: int | None = field(init=False, default=None)  # the last step that will be fed
    _finished: bool = field(init=False, default=False)
    _wanted: bool = field(init=False, default=False)
    _failed: bool = field(init=False, default=False)  # the last cut failed: wait for a request
    _halting: bool = field(init=False, default=False)
    _spoilt: bool = field(init=False, default=False)  # a step can never be decided
    _complete: int = field(init=False, default=0)  # the last step that was said to be
    _approved: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.decided = self.saved = self.step

    def handle(self, event: Event, now: float) -> Sequence[Effect]:
        """See `p2pnet.base.core.Core`."""
        if isinstance(event, Reported):
            return self._reported(event, now)
        if isinstance(event, Saved):
            if event.step == self._cutting:
                self.saved, self._cutting, self._failed = event.step, None, False
            return self._advance(now)
        if isinstance(event, Unsaved):
            if event.step == self._cutting:
                self._cutting, self._failed = None, True
            return self._advance(now)
        if isinstance(event, Approved):
            self._approved = event.step
            return self._advance(now)
        if isinstance(event, EndOfData):
            self._last = event.last_step
            return self._advance(now)
        if isinstance(event, SnapshotWanted):
            self._wanted = True
            self._halting = self._halting or event.last
            return self._advance(now)
        if self._progress_at is not None and now >= self._progress_at + self.patience_s:
            self._progress_at = now
            is_checked = self._complete > self.decided  # which has a limit of its own
            if self._held and self._may_decide() and not is_checked:
                return [Stalled(self.decided + 1, self._missing())]
        return []

    def deadline(self) -> float | None:
        """See `p2pnet.base.core.Core`."""
        return None if self._progress_at is None else self._progress_at + self.patience_s

    def check(self) -> None:
        """See `p2pnet.base.core.Core`."""
        assert self.step <= self.saved <= self.decided
        if self._cutting is not None:
            assert self.saved < self._cutting <= self.decided
            if self.local:  # no VNode drops the state that is being stored
                assert self.decided <= self._cutting + self.cut_every
                assert (
                    self.decided == self._cutting
                    or self.decided + self.window < self._cutting + 2 * self.cut_every
                )
            else:
                assert self.decided < self._cutting + self.cut_every
                assert self.decided == self._cutting or self._cutting % self.cut_every == 0
        for step, reports in self._held.items():
            assert self.decided < step <= self.decided + self.window
            assert reports
            assert all(report.step == step for report in reports.values())
        assert not self._finished or self.saved == self.decided
        assert len(self.norms) <= self.norms_kept
        assert all(map(math.isfinite, self.norms))

    def snapshots_after(self, step: int) -> bool:
        """Whether the next step that is decided, this one, is to be followed by a cut."""
        return self._wanted or step == self._last or step % self.cut_every == 0

    def _missing(self) -> tuple[str, ...]:
        held = self._held.get(self.decided + 1, {})
        return tuple(vnode for vnode in self.vnodes if vnode not in held)

    def _reported(self, report: Reported, now: float) -> Sequence[Effect]:
        in_window = self.decided < report.step <= self.decided + self.window
        known = report.term == self.term and report.attempt == self.attempt
        if not known or not in_window or not report.vnodes:
            return []  # late, or of another claim
        held = self._held.get(report.step, {})
        if any(vnode in held or vnode not in self.vnodes for vnode in report.vnodes):
            return []  # duplicate, or of another network
        self._held[report.step] = held | dict.fromkeys(report.vnodes, report)
        self._progress_at = now
        return self._advance(now)

    def _advance(self, now: float) -> Sequence[Effect]:
        effects: list[Effect] = []
        while True:
            if self._cutting is None and self._snapshot_is_due() and self.last is not None:
                self._cutting = self.decided
                self._wanted = False
                effects.append(Snapshot(self.last))
            if not self._may_decide() or not self._is_held(self.decided + 1):
                break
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
        """Whether the VNodes have the states of the last decided step, to be stored."""
        return not self.local or self._at_end or self.decided % self.cut_every == 0

    def _snapshot_is_due(self) -> bool:
        if self.decided == self.saved or not self._has_states:
            return False
        if self._failed:
            return self._wanted
        return self._at_end or self._wanted or self.decided % self.cut_every == 0

    def _may_decide(self) -> bool:
        """Whether the next step may be decided once it is held."""
        if self._spoilt or (self._halting and self._has_states):
            return False
        if self._cutting is None:
            return True
        following, next_snapshot = self.decided + 1, self._cutting + self.cut_every
        if self.local:
            return (
                following <= next_snapshot
                and following + self.window < next_snapshot + self.cut_every
            )
        return self._keeps and self._cutting % self.cut_every == 0 and following < next_snapshot

    def _decide(self, now: float) -> Decide | NotFinite:
        step = self.decided + 1
        reports = self._held.pop(step)
        # VNodes of one host share a report, which counts once.
        whole = {report.vnodes: report for report in reports.values()}
        norm = _norm(square for report in whole.values() for square in report.squares)
        self._progress_at = now if self._held else None
        if self.clips and not math.isfinite(norm):
            self._spoilt = True
            return NotFinite(step)
        self.decided, self._keeps = step, all(report.keeps for report in reports.values())
        if self.clips:
            self.norms = (*self.norms, norm)[-self.norms_kept :]
        loss = _loss_of(list(whole.values()))
        self.last = Decide(step, loss.loss, loss.correct, loss.samples, norm if self.clips else 0.0)
        return self.last

    def assignment_changed(self, hosts: tuple[str, ...], attempt: int, now: float) -> None:
        """Other copies do the work of hosts that failed: `hosts` are left, and report anew."""
        self.vnodes, self.attempt = hosts, attempt
        self._complete = self._approved = 0
        self._held.clear()
        self._progress_at = now if self._may_decide() else None


def _loss_of(reports: Sequence[Reported]) -> Reported:
    """The report with the step's loss, or that of its lanes, in their order."""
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
    """The root of the sum; NaN if it cannot be computed."""
    try:
        return math.sqrt(math.fsum(squares))
    except (ValueError, OverflowError):
        return math.nan
