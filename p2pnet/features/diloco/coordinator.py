"""Has peers train a network in rounds, as long as its feeder wants more steps.

A part of `Controller`. Whoever has room takes part, from the next round on: it is asked again and
again, first to get ready, then for its part of the round, and at the end to make the next states of
all updates that count. `Round` decides which these are, and `RoundVerification` who repeats others'
work, which may go on while the next round is trained. See `p2pnet.features.diloco.rounds`.
"""

from __future__ import annotations

import hashlib
import logging
import math
from dataclasses import replace
from typing import cast

from p2pnet.base.core import Tick
from p2pnet.base.keys import short
from p2pnet.errors import RemoteError
from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.forecast import forecast
from p2pnet.features.diloco.participants import Participant, Participants
from p2pnet.features.diloco.verified_rounds import Finding, RoundVerification, SignedUpdate
from p2pnet.features.verification.verifier_shell import NodeVerifier
from p2pnet.hops.refusals import BAD_REQUEST, BUSY
from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.orchestrator.training.feeder_state import refused
from p2pnet.orchestrator.training.snapshots import States
from p2pnet.orchestrator.training.step_ledger import Decide, Saved
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2, vnode_pb2

logger = logging.getLogger(__name__)

ASK_TIMEOUT_S = 20.0  # a peer waits a little for something to tell
EVERY_S = 0.5
WAITING_EVERY_S = 2.0  # once it has done its part
IDLE_EVERY_S = 5.0
GATHER_S = 20.0  # after the first peer is ready, for others that get ready
SILENT_S = 30.0
RETRY_S = 5.0
LOAD_TIMEOUT_S = 10.0
SAID_MAX = 3  # peers, in a sentence


class DilocoTraining(TrainingStrategy):
    """Trains a network in rounds, one after another; every round is committed."""

    forecast = staticmethod(forecast)

    def __init__(self, network: ControllerState, verifier: Verifier | None) -> None:
        super().__init__(network, verifier)
        self._step = network.committed_step
        self._verification = None
        if verifier is not None:
            assert isinstance(verifier, NodeVerifier)
            self._verification = RoundVerification(verifier.arbiter(network.graph))
        self._participants = Participants(network)
        self._round: rounds.Round | None = None
        self._base = b""
        self._after = self._steps = 0  # the commit that the round begins with, and its length
        self._made: dict[str, common_pb2.Signed] = {}  # units, by peer
        self._units: tuple[common_pb2.Signed, ...] = ()  # those that count, once it has ended
        self._job = b""
        self._given_up = ""  # why the last round had no result
        self._gather_until: float | None = None
        self._waits_until = self._began = 0.0

    @property
    def step(self) -> int:
        """The last step of the last finished round."""
        return self._step

    def request_snapshot(self, *, last: bool = False) -> None:
        """Does nothing: every round is stored anyway."""

    def why_no_feeder(self) -> str:
        """Workers read the dataset themselves."""
        name = self._network.graph.name
        return (
            f"{name} trains in rounds (DiLoCo), so it cannot be fed step by step: name its "
            f"dataset, as in `p2pnet train {name} --data REF`"
        )

    def _reset(self) -> None:
        self._step = self._network.committed_step

    def _start_run(self) -> None:
        network = self._network
        if network.history.commit is None:
            self.snapshot_now()  # a round starts from a commit
            return
        super()._start_run()
        if self._feeder.feeds and network.job is not None:
            self._metrics.began(network.job, network.now)

    def _data_ends(self, last_step: int) -> None:
        if self._feeder.feeds and self._network.committed_step >= last_step:
            self._finishing = self._network.committed_step
            self._finish()

    @property
    def _wanted(self) -> bool:
        """Whether the feeder wants more steps than are committed, or on their way into the log."""
        network, feeder = self._network, self._network.feeder
        if self.commits.busy:
            return False
        upto = feeder.last_step if feeder.feeds and network.job is not None else None
        return network.ready and upto is not None and network.committed_step < upto

    def round_status(self) -> orchestrator_pb2.RoundStatus | None:
        """The present round, or the last one; None: there was none."""
        if self._round is None:
            return None
        return orchestrator_pb2.RoundStatus(
            after_step=self._after,
            steps=self._steps,
            trainers=[
                orchestrator_pb2.TrainerStatus(
                    host=peer,
                    samples=part.samples,
                    steps=self._steps if part.update else part.steps,
                    done=bool(part.update),
                    why=part.why,
                )
                for peer, part in self._round.parts.items()
            ],
        )

    @property
    def detail(self) -> str:
        """How far the present round is, for people; "" if there is none."""
        if not self._wanted:
            return super().detail
        if self._open is None:
            if self._given_up:
                return f"the last round had no result: {self._given_up}"
            why = next((it.why for it in self._participants.by_peer.values() if it.why), "")
            if self._round is not None and not why:
                return "the next round begins"
            return f"no peer trains it yet{why and ': '}{why}"
        parts = self._open.parts
        left_out = [f"{short(peer)} {part.why}" for peer, part in parts.items() if part.why]
        working = [part.steps for part in parts.values() if not part.update and not part.why]
        said = "what they have trained is put together"
        if any(part.unsure and not part.why for part in parts.values()):
            said = "their updates are being verified"
        if working:
            said = f"the slowest has done {min(working)} of {self._steps} steps"
        count = len(parts) - len(left_out)
        said = f"{'one peer trains' if count == 1 else f'{count} peers train apart'}, {said}"
        return "; ".join((said, *(f"left out: {it}" for it in left_out[:SAID_MAX])))

    def deadline(self) -> float | None:
        """When `tick` must be called next, while the network is ready."""
        now, retry_at = self._network.now, self.commits.retry_at
        times = [] if retry_at is None else [retry_at]
        if not self._wanted:
            times += [self._participants.by_peer[peer].at for peer in self._still_repeat()]
            return min(times, default=None)
        times += [it.at for it in self._participants.by_peer.values() if not it.asked]
        if any(peer not in self._participants.by_peer for peer in self._network.hosts.alive):
            times.append(now)
        if self._open:
            times.append(self._open.deadline() or math.inf)
        elif self._gather_until is not None:
            times.append(max(self._gather_until, self._waits_until))
        if self._verification is not None:
            times.append(self._verification.deadline())
        return min(times, default=None)

    def tick(self) -> None:
        """Does what is due; the network is ready."""
        self.commits.tick()
        self._advance()

    def _advance(self) -> None:
        if not self._wanted:
            for peer in self._still_repeat():
                if self._network.now >= self._participants.by_peer[peer].at:
                    self._ask(peer, self._participants.by_peer[peer])
            return
        network, now = self._network, self._network.now
        assert network.job is not None
        if network.job.signed.payload != self._job:
            self._job, self._round = network.job.signed.payload, None
            self._gather_until, self._given_up = None, ""
            self._participants.job_begins()
        if self._open and self._after != network.committed_step:
            self._round = None  # the network has gone back
        if self._open:
            for peer in self._open.peers:
                if peer not in network.hosts.alive:
                    self._tell(rounds.Failed(peer, "has left, or has failed"))
                elif not network.hosts.may_host(peer, now):  # it is not asked, so it has no vote
                    self._tell(rounds.Failed(peer, "is leaving, or is excluded"))
            self._tell(Tick())
        if self.commits.busy:
            return  # it is over, and will be committed
        if not self._open:
            self._begin()
        for peer in self._participants.by_peer.keys() - network.hosts.alive:
            del self._participants.by_peer[peer]
        if self._verification is not None:
            since = min((int(it.step) for it in network.history.commits.commits), default=0)
            for found in self._verification.without(self._participants.verifiers(), now, since):
                self._checked(found)
        count = sum(it.ready or it.asked for it in self._participants.by_peer.values())
        for peer in network.hosts.alive:
            it = self._participants.by_peer.setdefault(peer, Participant(heard_at=now))
            if it.asked or now < it.at:
                continue
            if network.hosts.may_host(peer, now) and (it.ready or count < rounds.TRAINERS_MAX):
                count += not it.ready
                self._ask(peer, it)
            else:
                it.at = now + IDLE_EVERY_S

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """A peer says how far it is, or why it takes no part."""
        if isinstance(event.asked.request, vnode_pb2.SaveRequest):
            if isinstance(self.commits.host_replied(event), Saved):
                self._network.flush_log()
            return
        if isinstance(event.asked.request, vnode_pb2.LoadRequest):
            is_now = event.asked.request.epoch == self._network.term
            if isinstance(event, m.HostFailed) and is_now:  # it begins anew from the commit
                self._network.trouble(event.reason, event.asked.host)
            return
        host, now = event.asked.host, self._network.now
        asked = cast(pnode_pb2.RoundRequest, event.asked.request)
        it = self._participants.by_peer.get(host)
        if it is None:
            return
        it.asked, is_now = False, asked.after_step == self._after and self._open is not None
        if isinstance(event, m.HostFailed):
            may_wait = event.code in (0, BUSY)
            if may_wait and now < it.heard_at + SILENT_S:
                it.at = now + EVERY_S
            else:
                self._participants.refused(host, event.code, event.reason, int(asked.after_step))
                if is_now:
                    self._tell(rounds.Failed(host, event.reason))
                if error := self._participants.final_error():
                    self._network.send_to_feeder(refused(BAD_REQUEST, error))
            self._advance()
            return
        reply: pnode_pb2.RoundReply = event.reply
        it.heard_at, it.ready, it.why = now, reply.ready or it.ready, ""
        it.kind, it.invited, it.code = reply.fingerprint, True, 0
        if reply.HasField("repeated"):
            self._has_repeated(host, asked, reply)
        takes_part = self._round is not None and host in self._round.peers
        if is_now and takes_part:
            if not self._units and (host in self._made or not asked.samples):
                it.at = now + WAITING_EVERY_S
            self._take(host, it, asked, reply)
        elif takes_part and self._open:
            it.at = now  # it was asked about the round before
        elif reply.ready:
            it.at = now + IDLE_EVERY_S
        self._advance()

    @property
    def _open(self) -> rounds.Round | None:
        """The round in progress, if any."""
        return self._round if self._round and self._round.phase is not rounds.Phase.OVER else None

    def _begin(self) -> None:
        """Begins a round once all that could take part are ready, or have had the time."""
        network, now = self._network, self._network.now
        shares = self._shares()
        if not shares or now < self._waits_until:
            return
        if self._gather_until is None:
            self._gather_until = now + GATHER_S
        late = [it for it in self._participants.present().values() if not it.ready and not it.why]
        unknown = len(self._participants.by_peer) < len(network.hosts.alive)
        if (late or unknown) and now < self._gather_until:
            return
        job = network.job
        assert job is not None
        graph, self._after = network.graph, network.committed_step
        self._steps = min(graph.rounds, job.last_step - self._after)
        assert network.history.commit is not None
        self._base = rounds.base_in(network.history, network.history.commit)
        self._units = ()
        self._made.clear()
        # Also who still gets ready: otherwise the quickest to get ready would be the majority.
        willing = [
            peer for peer, trainer in self._participants.present().items() if trainer.invited
        ]
        idle = [peer for peer in willing if peer not in shares]
        verified = self._verification is not None
        self._round = rounds.Round(shares, now, network.key.peer_id, idle, verified)
        self._began = now
        for peer in self._round.peers:
            self._participants.by_peer[peer].states, self._participants.by_peer[peer].at = None, now
        network.note("round_begun", step=self._after, steps=self._steps, hosts=sorted(shares))

    def _shares(self) -> dict[str, int]:
        """How many samples of a step each peer would take in a round that began now."""
        network = self._network
        assert network.job is not None
        ready = [
            peer
            for peer, it in self._participants.present().items()
            if it.ready and not self._repeats(peer)
        ]
        speeds = {peer: self._participants.speeds.get(peer, 0.0) for peer in ready}
        return rounds.divide_batch(
            network.job.begin.batch_size, speeds, network.graph.micro_batches
        )

    @property
    def _goes_on(self) -> bool:
        """Whether another round of the same length is wanted."""
        job = self._network.job
        return job is not None and self._after + 2 * self._steps <= job.last_step

    def _ask(self, peer: str, it: Participant) -> None:
        network = self._network
        part, takes_part = None, False
        if self._open:
            part, takes_part = self._open.parts.get(peer), peer in self._open.peers
        over = takes_part and bool(self._units)
        case = None
        if self._verification is not None and (part is None or part.update or part.why):
            case = self._verification.asked(peer, network.now)
        request = pnode_pb2.RoundRequest(
            manifest=network.manifest,
            keepers=network.history.log_replicas,
            after_step=self._after if takes_part or not self._wanted else network.committed_step,
            steps=self._steps if takes_part else 0,
            samples=part.samples if part else 0,
            units=(self._units or self._made.values()) if takes_part else (),
            over=over,
            base=self._base if takes_part else b"",
            next_samples=self._shares().get(peer, 0) if over and self._goes_on else 0,
            repeat=None if case is None else case.made.signed,
        )
        it.asked, it.invited, it.at = True, not it.why, network.now + EVERY_S
        network.out.append(m.CallHost(peer, request, ASK_TIMEOUT_S))

    def _take(
        self, host: str, it: Participant, asked: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply
    ) -> None:
        """A peer of the present round has answered."""
        network = self._network
        if asked.over and list(asked.units) == list(self._units) and _has_folded(reply):
            it.states = dict(reply.states)
            digest = _digest(it.states) if it.states else b""
            told = rounds.OuterStepDone(host, digest, tuple(reply.missing), tuple(reply.invalid))
            self._tell(told)
        elif not asked.samples:
            return
        elif reply.HasField("unit") and host not in self._made:
            try:
                peer, unit = rounds.open_unit(reply.unit, network.network_id, (self._base,))
            except RemoteError as error:
                self._tell(rounds.Failed(host, str(error)))
                return
            assert self._round is not None
            is_its_own = (peer, unit.steps) == (host, self._steps)
            # An orchestrator before this one may have asked for fewer samples.
            if not is_its_own or unit.samples > self._round.parts[host].samples:
                self._tell(rounds.Failed(host, "it shows something else than its part"))
                return
            self._made[host], count = reply.unit, int(unit.samples * unit.steps)
            seconds = self._participants.trained(
                host, count, reply.seconds, network.now - self._began
            )
            made = SignedUpdate(host, unit.update.digest, unit.fingerprint, reply.unit)
            waits = self._verification is not None and self._verification.made(
                made, self._after, seconds, self._participants.verifiers()
            )
            self._tell(rounds.Finished(host, count, waits))
        elif host not in self._made:
            self._tell(rounds.InnerProgress(host, min(reply.steps, self._steps)))

    # Checks

    def _repeats(self, peer: str) -> bool:
        """Whether a peer repeats what another has trained, or will."""
        return self._verification is not None and any(
            it.by == peer for it in self._verification.cases
        )

    def _still_repeat(self) -> list[str]:
        """Who may be asked for what it repeats, although no more steps are wanted."""
        network = self._network
        if self._verification is None or not network.ready or self.commits.busy:
            return []
        busy = {it.by for it in self._verification.cases if network.now < it.until}
        here = busy & self._participants.by_peer.keys() & set(network.hosts.alive)
        return [peer for peer in sorted(here) if not self._participants.by_peer[peer].asked]

    def _has_repeated(
        self, host: str, asked: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply
    ) -> None:
        assert self._verification is not None
        case = next((it for it in self._verification.cases if it.made.signed == asked.repeat), None)
        if case is None or case.by != host:
            return
        first = pnode_pb2.Unit.FromString(asked.repeat.payload)
        try:
            peer, unit = rounds.open_unit(
                reply.repeated, self._network.network_id, (first.base,), case.made.peer
            )
        except RemoteError as error:
            self._network.hosts.exclude_temporarily(host, self._network.now)
            logger.info("peer %s repeats something else: %s", short(host), error)
            return
        made = SignedUpdate(peer, unit.update.digest, unit.fingerprint, reply.repeated)
        if peer == host:
            self._checked(self._verification.repeated(case, made, self._participants.verifiers()))

    def _checked(self, found: Finding) -> None:
        """Others have repeated what a peer has trained, in this round or the one before."""
        network = self._network
        network.note("repeated", step=found.after, peer=found.peer, reason=found.why)
        left_out = {found.peer: found.why} | dict.fromkeys(found.liars, "has lied")
        for peer, why in left_out.items():
            is_relevant = found.after == self._after or peer in found.liars
            if is_relevant and self._open and peer in self._open.parts:
                self._tell(rounds.Verified(peer, why))
        if self._open and self._verification is not None:
            for peer, part in self._open.parts.items():
                if part.unsure and not self._verification.awaits(peer, self._after):
                    self._tell(rounds.Verified(peer))
        for peer, units in found.liars.items():
            if peer not in network.hosts.condemned:
                network.condemn(log_pb2.Verdict(host=peer, step=found.after, units=units))

    def _tell(self, event: rounds.Event) -> None:
        assert self._round is not None
        now = self._network.now
        for effect in self._round.handle(event, now):
            match effect:
                case rounds.RequestOuterStep(peers):
                    self._units = tuple(self._made[peer] for peer in peers)
                    for peer in self._round.peers:
                        if peer in self._participants.by_peer:
                            self._participants.by_peer[peer].at = now
                case rounds.Commit(holders):
                    self._commit(holders)
                case rounds.GiveUp(why):
                    self._over(why)
                    self._waits_until = now + RETRY_S

    def _commit(self, holders: tuple[str, ...]) -> None:
        network, done = self._network, self._round
        assert done is not None
        self._over("")
        made = self._participants.by_peer[holders[0]].states
        assert made is not None
        names = holders[:HOLDERS_MAX]
        new = {
            vnode: common_pb2.BlobRef(
                digest=ref.digest,
                size_bytes=ref.size_bytes,
                holders=() if network.charter.state_url else names,
            )
            for vnode, ref in made.items()
        }
        units = [pnode_pb2.Unit.FromString(it.payload) for it in self._units]
        samples = sum(unit.samples for unit in units)
        result = Decide(
            self._after + self._steps,
            math.fsum(unit.loss * unit.samples for unit in units) / samples,
            sum(unit.correct for unit in units) // self._steps,
            sum(unit.answers for unit in units) // self._steps,
        )
        for step in range(network.committed_step + 1, result.step):
            self._record(replace(result, step=step))
        self._step = result.step
        self._decided(result)
        self.commits.stored(result, {**network.states, **new}, self._units)

    def _after_commit(self) -> None:
        """Has the network's own hosts answer with the states after a round."""
        network = self._network
        first = {vnode: hosts[:1] for vnode, hosts in network.assignment.left.items()}
        for host, vnodes in by_host(first).items():
            request = vnode_pb2.LoadRequest(
                network_id=network.network_id,
                epoch=network.term,
                step=network.committed_step,
                states={vnode: network.states[vnode] for vnode in vnodes},
            )
            network.out.append(m.CallHost(host, request, LOAD_TIMEOUT_S))
        if self._feeder.last_step is not None:
            self._data_ends(self._feeder.last_step)

    def _over(self, why: str) -> None:
        """Notes how a round has ended."""
        done = self._round
        assert done is not None
        self._given_up = why
        left_out = {peer: part.why for peer, part in done.parts.items() if part.why}
        for peer, reason in left_out.items():
            self._network.note("left_out", step=self._after, host=peer, reason=reason)
        counted = [] if why else [peer for peer in done.counted if peer not in left_out]
        told = {"reason": why} if why else {}
        self._network.note("round_over", step=self._after, counted=counted, **told)


def _has_folded(reply: pnode_pb2.RoundReply) -> bool:
    return bool(reply.states or reply.missing)


def _digest(states: States) -> bytes:
    whole = hashlib.sha256()
    for vnode in sorted(states):
        ref = states[vnode]
        whole.update(f"{vnode}\0{ref.size_bytes}\0{ref.digest.hex()}\0".encode())
    return whole.digest()
