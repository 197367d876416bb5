"""The procedure that makes a network ready: plan, claim, allocate. Sans-I/O.

Part of `Controller`, whose module describes when it is used.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from itertools import pairwise

from p2pnet.errors import RemoteError
from p2pnet.graph.data_parallel import Replicas, others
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

WAIT_S = 5.0  # before retrying when hosts or log replicas are missing
FRUITLESS_MAX = 3  # recoveries without a commit before backing off; each adds a log entry
BACKOFF_S = 0.05
BACKOFF_MAX_S = 60.0
LIMITED_S = 60.0  # between retries while the owner's limits forbid another claim
STABLE_S = 60.0
RELOCATIONS_KEPT = 1000
DISPLACED_RETRY_S = 30.0
DISPLACED = (
    "a job or another model has its memory: try again when that is done, or raise a trusted "
    "node's --memory"
)


class Recovery:
    """Places a network whenever it is not ready.

    Args:
        ready: called when all hosts have accepted.
        over: called when a new network cannot be placed.

    Attributes:
        pending: the placement that is being allocated.
        relocations: the latest moves of VNodes, oldest first.
        resume_at: the time of the next attempt.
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
        self._noticed_at: float | None = None  # when the current failure was detected
        self._fruitless = 0  # recoveries since the last commit
        self._tries = 0  # consecutive failed allocations
        self._plans: dict[m.Purpose, None] = {}  # plans in progress
        self._rollback_note = ""  # describes a rollback until the next commit
        self._ready_at = 0.0

    def load_relocations(self) -> None:
        """Reads earlier relocations from the log, which does not record their durations."""
        for (_, old), (_, new) in pairwise(self._network.history.claims):
            if new.term == old.term + 1:  # otherwise the claims in between were compacted
                before, after = placement_of(old), placement_of(new)
                self.relocations += _relocations(before, after, new.term, new.reason)

    def recover(self, reason: str, host: str = "") -> None:
        """Fails over from a host if possible, or else starts a recovery. Only acts when ready."""
        network = self._network
        if not network.ready or (host and host in network.assignment.gone):
            return
        if not host or not self._training.fail_over(host, reason):
            self.start(reason)

    def start(self, reason: str) -> None:
        """Starts a recovery, with exponential backoff if earlier ones led to no commit."""
        network = self._network
        if network.ready and network.now >= self._ready_at + STABLE_S:
            self._fruitless = 0  # it was stable for a while, even without commits
        self._interrupt(reason)
        self._fruitless += 1
        if lost_wait_s := self._lost_wait_s:
            self.wait(self._reason, lost_wait_s)
        elif self._fruitless > FRUITLESS_MAX:
            network.phase = Phase.WAITING
            backoff_s = BACKOFF_S * 2 ** min(self._fruitless - FRUITLESS_MAX + 1, 20)
            self.resume_at = network.now + min(backoff_s, BACKOFF_MAX_S)
        else:
            self.plan()

    def move(self, replicas: Replicas, reason: str) -> None:
        """Claims a placement whose hosts have already fetched their states."""
        self.pending.choose(replicas)
        self._interrupt(reason)
        self._network.phase = Phase.CLAIMING
        self._network.flush_log()

    def wait(self, reason: str, wait_s: float = WAIT_S) -> None:
        """Schedules another attempt."""
        network = self._network
        network.phase, network.blocked, network.why = Phase.WAITING, True, reason
        self.resume_at = network.now + wait_s
        network.emit("waiting", reason=reason)

    def displace(self) -> None:
        """Has the hosts drop a ready network, whose memory other work needs."""
        network = self._network
        network.out += [network.release(host, network.term) for host in network.current_hosts]
        self._reason = "it has memory again"
        self._wait_for_memory()
        self._training.interrupt(DISPLACED)

    def wanted(self) -> None:
        """Plans a displaced network now."""
        if self._network.displaced and self._network.phase is Phase.WAITING:
            self.resume_at = None
            self.plan()

    def _wait_for_memory(self) -> None:
        network = self._network
        if not network.displaced:
            network.emit("stored", reason=DISPLACED, peer="")
        network.phase, network.displaced, network.why = Phase.WAITING, True, DISPLACED
        self.resume_at, self._noticed_at = network.now + DISPLACED_RETRY_S, None
        network.flush_log()

    def member_joined(self, peer_id: str) -> None:
        """Retries early, in case the new member is what the network was waiting for."""
        network = self._network
        soon = network.now + BACKOFF_S
        is_lost = network.phase is Phase.LOST and network.is_holder(peer_id)
        if is_lost or (self._awaits_holders and not network.waits_for):
            network.lost.forget()
            self.resume_at = soon
        elif (
            network.phase is Phase.WAITING and self.resume_at is not None and not network.displaced
        ):
            self.resume_at = min(self.resume_at, soon)

    def reverted(self) -> None:
        """Starts a recovery because the owner has reverted to an earlier commit."""
        network = self._network
        if network.ready or self._awaits_holders:
            network.lost.forget()
            self.start(f"its owner reverted it to step {network.history.revert_to}")

    def member_gone(self, peer_id: str, reason: str) -> None:
        """Handles a member that has left or failed."""
        if self._network.phase is Phase.ALLOCATING:
            if self.pending.gone(peer_id, reason):
                self._all_answered()
        elif peer_id in self._network.required_hosts:
            self.recover(reason, peer_id)

    def committed(self) -> None:
        """Resets the failure counters, because a commit shows progress."""
        network = self._network
        self._fruitless = 0
        network.hosts.forget_blames()
        network.lost.forget()
        if self._rollback_note and network.why == self._rollback_note:
            network.why = ""
        self._rollback_note = ""

    def _interrupt(self, reason: str) -> None:
        network = self._network
        if self._noticed_at is None:
            self._noticed_at = network.now
        self._reason = reason[:REASON_CHARS_MAX]
        network.phase, network.blocked = Phase.PLANNING, False
        network.emit("recovering", reason=self._reason, epoch=network.term)
        self._training.interrupt(self._reason)

    @property
    def _lost_wait_s(self) -> float:
        """How long to wait before looking for missing states again."""
        network, step = self._network, self._network.committed_step
        return 0.0 if network.waits_for else network.lost.wait_s(step, network.now)

    @property
    def _awaits_holders(self) -> bool:
        """Whether the recovery waits for holders of missing states, with no timeout."""
        return self._network.phase is Phase.WAITING and self.resume_at is None

    def stop(self) -> None:
        """Cancels the recovery, because the controller stops."""
        self.resume_at = None
        self.pending.forget()

    # Plans

    def plan(self) -> None:
        """Requests a placement, unless it must first wait for holders of missing states."""
        network = self._network
        if network.waits_for:
            network.phase, network.blocked, self.resume_at = Phase.WAITING, True, None
            network.emit("waiting", reason=network.detail)
            return
        network.phase = Phase.PLANNING
        probe = dict.fromkeys((*network.current_hosts, *network.hosts.former(network.now)))
        self.make_plan(m.Purpose.PLACE, tuple(probe))

    def make_plan(self, purpose: m.Purpose, probe: tuple[str, ...] = ()) -> None:
        """Requests a plan, unless one for this purpose is in progress."""
        network = self._network
        if purpose not in self._plans:
            self._plans[purpose] = None
            barred = network.hosts.excluded(network.now)
            verifier = self._training.commits.verifier
            disputed = verifier is not None and verifier.disputed
            current, pace = network.assignment.left, self._training.pace.measured
            network.out.append(m.MakePlan(purpose, current, barred, probe, disputed, pace))

    def planned(self, event: m.Planned) -> None:
        """Handles a finished plan; `Migrations` acts on those for migrations."""
        network = self._network
        self._plans.pop(event.purpose, None)
        network.hosts.planned(event, network.now)
        if event.purpose is not m.Purpose.PLACE or network.phase is not Phase.PLANNING:
            return
        if event.is_displaced:
            self._wait_for_memory()
            return
        network.displaced = False
        if event.replicas is None:
            if network.history.term == 0:
                self._over(FAILED, event.reason)
            else:
                self.wait(event.reason)
        elif not network.may_host(event.replicas):
            self.plan()  # a host failed meanwhile
        else:
            self.pending.choose(event.replicas)
            network.phase = Phase.CLAIMING
            network.flush_log()

    # Claims

    def claim(self) -> common_pb2.Signed | None:
        """Builds the claim for the chosen placement; None if no claim is possible now."""
        network, history = self._network, self._network.history
        from_step, before = history.revert_to, history.before
        if network.rolls_back and before is not None and before.step:
            from_step = int(before.step)
        if network.lost.certain(network.committed_step, network.now):
            from_step = 0 if before is None else int(before.step)
            if not from_step:
                self._give_up()
                return None
        entry = new_claim(
            history,
            network.key,
            network.manifest,
            placement=primaries(self.pending.replicas),
            standbys=others(self.pending.replicas),
            log_replicas=network.next_log_replicas,
            reason=self._reason,
            genesis=self._genesis() if history.next_slot == 1 else None,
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

    def _genesis(self) -> log_pb2.Genesis:
        """What a new network starts from. Verdicts that it inherits get entries of their own."""
        network, given = self._network, self._network.submitted
        genesis = log_pb2.Genesis(
            graph=network.graph.to_json(), states=given.states, step=given.step
        )
        if given.HasField("access"):
            genesis.access.CopyFrom(given.access)
        if (inherited := given.inherited).ByteSize() and network.parsed_manifest.community:
            score = inherited.score if inherited.score.step else None
            genesis.inherited.CopyFrom(log_pb2.Inheritance(credits=inherited.credits, score=score))
            genesis.inherited.unverified.extend(inherited.unverified)
            if inherited.HasField("job"):
                genesis.inherited.job.CopyFrom(inherited.job)
            if inherited.HasField("run_start"):
                genesis.inherited.run_start.CopyFrom(inherited.run_start)
            if inherited.HasField("provenance"):
                genesis.inherited.provenance.CopyFrom(inherited.provenance)
        return genesis

    def _give_up(self) -> None:
        """Gives up: the last commit's states are lost, and there is no earlier commit.

        Another attempt starts only when a holder of those states rejoins.
        """
        network = self._network
        network.phase = Phase.LOST
        self.resume_at = None
        why = f"a state of step {network.committed_step} is lost, and there is no earlier commit"
        network.why = f"{why}: {network.lost.why}"
        network.emit("waiting", reason=network.why)
        self._training.end(FAILED, network.why)

    def claimed(self, entry: common_pb2.Signed) -> None:
        """Allocates the VNodes, now that the log has our claim."""
        network = self._network
        network.term, network.rolls_back = network.history.term, False
        slot = network.history.next_slot - 1
        network.emit("claimed", epoch=network.term, slot=slot, reason=self._reason)
        self._note_rollback()
        network.phase = Phase.ALLOCATING
        self.pending.ask(entry)

    def _note_rollback(self) -> None:
        network = self._network
        if not network.history.claims[-1][1].HasField("from_step"):
            return
        self._rollback_note = f"back to step {network.committed_step}"
        if network.lost.why:
            self._rollback_note += f": states of a later commit are lost: {network.lost.why}"
        step, term = network.committed_step, network.term
        why = network.lost.why or self._reason
        network.emit("rolled_back", step=step, epoch=term, reason=why)
        network.lost.forget()

    # Hosts

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """Handles a host's answer to its allocation."""
        host = event.call.host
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
        self._tries += 1  # each attempt adds a log entry
        wait_s = min(BACKOFF_S * 2 ** min(self._tries, 20), BACKOFF_MAX_S)
        self.wait(self.pending.why_not, max(wait_s, self._lost_wait_s))

    def _placed(self) -> None:
        network, pending = self._network, self.pending
        since = network.now if self._noticed_at is None else self._noticed_at
        after, term, why = primaries(pending.replicas), network.term, self._reason
        for row in _relocations(network.placement, after, term, why, network.now - since):
            self.relocations.append(row)
            hosts = {"from_host": row.from_host, "to_host": row.to_host}
            network.emit("relocated", vnode=row.vnode, **hosts, epoch=term, reason=why)
        pending.settle()
        network.phase, network.blocked, network.why = Phase.READY, False, self._rollback_note
        if network.lacks_verifier:
            network.why = self._rollback_note or "no second host can verify results: add peers"
        self._noticed_at, self._tries = None, 0
        self._ready_at = network.now
        self._ready()


def _relocations(
    before: Mapping[str, str], after: Mapping[str, str], term: int, reason: str, seconds: float = 0
) -> list[Relocation]:
    """The VNodes whose hosts differ between two placements."""
    return [
        Relocation(
            vnode=vnode, from_host=old, to_host=host, term=term, reason=reason, seconds=seconds
        )
        for vnode, host in sorted(after.items())
        if (old := before.get(vnode, host)) != host
    ]
