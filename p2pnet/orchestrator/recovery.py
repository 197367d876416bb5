"""From trouble to a ready network: a plan, a claim, and the agreement of all hosts. Pure.

A part of `Controller`, which tells what this is for.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from itertools import pairwise

from p2pnet.errors import RemoteError
from p2pnet.graph.data_parallel import Copies, others
from p2pnet.graph.draft import OFF
from p2pnet.hops.refusals import FAILED, REASON_CHARS_MAX
from p2pnet.log.entries import placement_of
from p2pnet.log.history import check_entry
from p2pnet.log.new_entries import new_claim
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.allocation import PendingAllocation
from p2pnet.orchestrator.controller_state import ControllerState, Phase, primaries
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.v1.orchestrator_pb2 import Relocation

WAIT_S = 5.0  # before trying again without enough hosts or log keepers
FUTILE_MAX = 3  # recoveries without a commit before backing off; each is an entry of the log
BACKOFF_S = 0.05
BACKOFF_MAX_S = 60.0
LIMITED_S = 60.0  # between checks whether the owner's limits allow another claim
STABLE_S = 60.0
RELOCATIONS_KEPT = 1000


class Recovery:
    """Places one network whenever it is not ready.

    Args:
        ready: called when all hosts have agreed; `over`: when the network cannot be placed at all.

    Attributes:
        pending: the placement that hosts are asked for.
        relocations: what was moved so far.
        resume_at: when it tries again.
    """

    def __init__(
        self,
        network: ControllerState,
        training: TrainingStrategy,
        ready: Callable[[], None],
        over: Callable[[common_pb2.RefusalCode, str], None],
    ) -> None:
        self.pending = PendingAllocation(network)
        self.relocations = deque[Relocation](maxlen=RELOCATIONS_KEPT)
        self.resume_at: float | None = None
        self._network = network
        self._training = training
        self._ready = ready
        self._over = over
        self._reason = ""
        self._noticed_at: float | None = None  # when the present trouble was noticed
        self._futile = 0  # recoveries since the last commit
        self._tries = 0  # failed allocations in a row
        self._plans: dict[m.Purpose, None] = {}  # plans being made
        self._setback = ""  # which steps were lost; "" after a commit
        self._ready_at = 0.0

    def load_relocations(self) -> None:
        """Reads earlier relocations from the log, which does not record their durations."""
        for (_, old), (_, new) in pairwise(self._network.history.claims):
            if new.epoch == old.epoch + 1:  # otherwise the claims in between were compacted
                before, after = placement_of(old), placement_of(new)
                self.relocations += _relocations(before, after, new.epoch, new.reason)

    def trouble(self, reason: str, host: str = "") -> None:
        """Goes on without a host that has failed, or starts a recovery; if it was ready."""
        network = self._network
        if not network.ready or (host and host in network.assignment.gone):
            return
        if not host or not self._training.fail_over(host, reason):
            self.start(reason)

    def start(self, reason: str) -> None:
        """Places the network anew."""
        network = self._network
        if network.ready and network.now >= self._ready_at + STABLE_S:
            self._futile = 0  # it was stable for a while, even without commits
        self._interrupt(reason)
        self._futile += 1
        if lost_wait_s := self._lost_wait_s:
            self.wait(self._reason, lost_wait_s)
        elif self._futile > FUTILE_MAX:
            network.phase = Phase.WAITING
            backoff_s = BACKOFF_S * 2 ** min(self._futile - FUTILE_MAX + 1, 20)
            self.resume_at = network.now + min(backoff_s, BACKOFF_MAX_S)
        else:
            self.plan()

    def move(self, copies: Copies, reason: str) -> None:
        """Claims a placement whose hosts have all they need."""
        self.pending.choose(copies)
        self._interrupt(reason)
        self._network.phase = Phase.CLAIMING
        self._network.flush_log()

    def wait(self, reason: str, wait_s: float = WAIT_S) -> None:
        """Tries again later."""
        network = self._network
        network.phase, network.hindered, network.why = Phase.WAITING, True, reason
        self.resume_at = network.now + wait_s
        network.note("waiting", reason=reason)

    def member_came(self, peer_id: str) -> None:
        """A member has joined or returned, which may be what was missing."""
        network = self._network
        soon = network.now + BACKOFF_S
        is_lost = network.phase is Phase.LOST and network.is_holder(peer_id)
        if is_lost or (self._holds and not network.waits_for):
            network.lost.forget()
            self.resume_at = soon
        elif network.phase is Phase.WAITING and self.resume_at is not None:
            self.resume_at = min(self.resume_at, soon)

    def reverted(self) -> None:
        """The owner returns to an earlier commit."""
        network = self._network
        if network.ready or self._holds:
            network.lost.forget()
            self.start(f"its owner returns to step {network.history.revert_to}")

    def member_gone(self, peer_id: str, reason: str) -> None:
        """A member has left or failed."""
        if self._network.phase is Phase.ALLOCATING:
            if self.pending.gone(peer_id, reason):
                self._all_answered()
        elif peer_id in self._network.needed:
            self.trouble(reason, peer_id)

    def committed(self) -> None:
        """The log has a new commit of ours: there is progress."""
        network = self._network
        self._futile = 0
        network.hosts.forget_blames()
        network.lost.forget()
        if self._setback and network.why == self._setback:
            network.why = ""
        self._setback = ""

    def _interrupt(self, reason: str) -> None:
        network = self._network
        if self._noticed_at is None:
            self._noticed_at = network.now
        self._reason = reason[:REASON_CHARS_MAX]
        network.phase, network.hindered = Phase.PLANNING, False
        network.note("recovering", reason=self._reason, epoch=network.term)
        self._training.interrupt(self._reason)

    @property
    def _lost_wait_s(self) -> float:
        """How long to wait before looking for missing states again."""
        network = self._network
        return (
            0.0 if network.waits_for else network.lost.wait_s(network.committed_step, network.now)
        )

    @property
    def _holds(self) -> bool:
        """Whether it waits for holders of missing states, and not until some time."""
        return self._network.phase is Phase.WAITING and self.resume_at is None

    def stop(self) -> None:
        """This orchestrator has finished with the network."""
        self.resume_at = None
        self.pending.forget()

    # Plans

    def plan(self) -> None:
        """Looks for hosts; first it waits for holders of states that hosts have missed."""
        network = self._network
        if network.waits_for:
            network.phase, network.hindered, self.resume_at = Phase.WAITING, True, None
            network.note("waiting", reason=network.detail)
            return
        network.phase = Phase.PLANNING
        probe = dict.fromkeys((*network.current_hosts, *network.hosts.former(network.now)))
        self.make_plan(m.Purpose.PLACE, tuple(probe))

    def make_plan(self, purpose: m.Purpose, probe: tuple[str, ...] = ()) -> None:
        """Has a plan made, unless one for this purpose is on its way."""
        network = self._network
        if purpose not in self._plans:
            self._plans[purpose] = None
            barred = network.hosts.barred(network.now)
            verifier = self._training.commits.verifier
            disputed = verifier is not None and verifier.disputed
            current, pace = network.assignment.left, self._training.pace.measured
            network.out.append(m.MakePlan(purpose, current, barred, probe, disputed, pace))

    def planned(self, event: m.Planned) -> None:
        """There is a plan; the conductor deals with those for moves."""
        network = self._network
        self._plans.pop(event.purpose, None)
        network.hosts.planned(event, network.now)
        if event.purpose is not m.Purpose.PLACE or network.phase is not Phase.PLANNING:
            return
        if event.copies is None:
            if network.history.term == 0:
                self._over(FAILED, event.reason)
            else:
                self.wait(event.reason)
        elif not network.may_host(event.copies):
            self.plan()  # a host failed meanwhile
        else:
            self.pending.choose(event.copies)
            network.phase = Phase.CLAIMING
            network.flush_log()

    # Claims

    def claim(self) -> common_pb2.Signed | None:
        """The entry that claims the network with the chosen placement; None: it has to wait."""
        network, history = self._network, self._network.history
        from_step, before = history.revert_to, history.before
        if network.returns and before is not None:
            from_step = int(before.step)
        if network.lost.certain(network.committed_step, network.now):
            from_step = 0 if before is None else int(before.step)
            if not from_step:
                self._give_up()
                return None
        genesis = None
        if history.next_slot == 1:
            genesis = log_pb2.Genesis(
                graph=network.graph.to_json(),
                states=network.submitted,
                step=network.submitted_step,
            )
        entry = new_claim(
            history,
            network.key,
            network.manifest,
            placement=primaries(self.pending.copies),
            standbys=others(self.pending.copies),
            log_replicas=network.next_log_replicas,
            reason=self._reason,
            genesis=genesis,
            from_step=from_step,
        )
        try:
            check_entry(entry, history)
        except RemoteError as error:  # not granted, or beyond the owner's limits
            if network.term:
                self.wait(str(error), LIMITED_S)
            else:
                self._over(FAILED, str(error))
            return None
        return entry

    def _give_up(self) -> None:
        """Waits, as the last commit's states are lost and there is no earlier commit.

        Only the return of a member that held one of them starts another try.
        """
        network = self._network
        network.phase = Phase.LOST
        self.resume_at = None
        why = f"a state of step {network.committed_step} is lost, and nothing is before it"
        network.why = f"{why}: {network.lost.why}"
        network.note("waiting", reason=network.why)
        self._training.end(FAILED, network.why)

    def claimed(self, entry: common_pb2.Signed) -> None:
        """The log has our claim: asks all hosts."""
        network = self._network
        network.term, network.returns = network.history.term, False
        slot = network.history.next_slot - 1
        network.note("claimed", epoch=network.term, slot=slot, reason=self._reason)
        self._note_rollback()
        network.phase = Phase.ALLOCATING
        self.pending.ask(entry)

    def _note_rollback(self) -> None:
        network = self._network
        if not network.history.claims[-1][1].from_step:
            return
        self._setback = f"back to step {network.committed_step}"
        if network.lost.why:
            self._setback += f": states of a later one are lost: {network.lost.why}"
        step, term = network.committed_step, network.term
        why = network.lost.why or self._reason
        network.note("rolled_back", step=step, epoch=term, reason=why)
        network.lost.forget()

    # Hosts

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """A host has agreed to its part of the placement, or not."""
        host = event.asked.host
        if isinstance(event, m.HostReplied):
            was_last = self.pending.accepted(host, event.reply.acceptances)
        else:
            was_last = self.pending.refused(host, event.reason, event.code)
        if was_last:
            self._all_answered()

    def _all_answered(self) -> None:
        if not self.pending.why_not:
            self._placed()
            return
        self.pending.fail()
        self._tries += 1  # each try is an entry of the log
        wait_s = min(BACKOFF_S * 2 ** min(self._tries, 20), BACKOFF_MAX_S)
        self.wait(self.pending.why_not, max(wait_s, self._lost_wait_s))

    def _placed(self) -> None:
        network, pending = self._network, self.pending
        since = network.now if self._noticed_at is None else self._noticed_at
        after, term, why = primaries(pending.copies), network.term, self._reason
        for row in _relocations(network.placement, after, term, why, network.now - since):
            self.relocations.append(row)
            hosts = {"from_host": row.from_host, "to_host": row.to_host}
            network.note("relocated", vnode=row.vnode, **hosts, epoch=term, reason=why)
        pending.settle()
        network.phase, network.hindered, network.why = Phase.READY, False, self._setback
        if network.graph.checked != OFF and not network.assignment.copied:
            network.why = self._setback or "no other host can check results: add peers"
        self._noticed_at, self._tries = None, 0
        self._ready_at = network.now
        self._ready()


def _relocations(
    before: Mapping[str, str], after: Mapping[str, str], term: int, reason: str, seconds: float = 0
) -> list[Relocation]:
    """The VNodes whose hosts differ between two placements."""
    return [
        Relocation(
            vnode=vnode, from_host=old, to_host=host, epoch=term, reason=reason, seconds=seconds
        )
        for vnode, host in sorted(after.items())
        if (old := before.get(vnode, host)) != host
    ]
