"""Which members are online, and which of them can train or verify right now. Sans-I/O."""

from __future__ import annotations

from collections.abc import Container, Iterable

from p2pnet.hops.refusals import BAD_REQUEST, clip
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.records.access import ANYONE
from p2pnet.rounds.algorithm.precision import Rounding, mixes_precisions
from p2pnet.rounds.community.orchestrator.assumed_speeds import AssumedSpeeds
from p2pnet.rounds.community.orchestrator.backoff import Backoff, Backoffs
from p2pnet.rounds.community.orchestrator.compatibility import Compatibility
from p2pnet.rounds.community.orchestrator.trust import Trust, TrustRecords
from p2pnet.rounds.orchestrator.participants import Participant, Participants
from p2pnet.rounds.planning.step_cost import StepCost

LOADING_S = 600.0  # how long a peer that is not ready can still be drawn as a verifier


class Roster(Participants):
    """The live members, as candidates for one network's rounds.

    Attributes:
        trust: what each of them may do.
        builds: whether their software computes what the referees' does.
        rejected: by peer, why its last update did not count.
        round: the number of the current round.
        weights_held: by peer, the digest of the newest starting weights that it says it has.
        assumed_speeds: the observed `speeds`, or higher guesses for peers that were passed over.
        trial_speeds: by peer, the most samples per second that its slow trial suggests.
        claimed_speeds: by peer, the samples per second of its last inner loop, by its own word.
            Unlike `speeds`, they do not include its transfers.
        step_costs: by peer, that of the same inner loop, if it has measured one.
        fast: the only peers that verify, if a few are much faster than all others together.
    """

    def __init__(self, network: ControllerState, records: TrustRecords) -> None:
        super().__init__(network)
        # The next round waits for a first update's replay, which only a packed network keeps short.
        by_seat = network.graph.is_packed
        self.trust = Trust(network.trusted, self.by_peer, records, admits_by_seat=by_seat)
        self.builds = Compatibility(network.graph)
        self.rejected: dict[str, str] = {}
        self.round = 0
        self.weights_held: dict[str, bytes] = {}
        self.assumed_speeds = AssumedSpeeds(self.speeds)
        self.trial_speeds: dict[str, float] = {}
        self.claimed_speeds: dict[str, float] = {}
        self.step_costs: dict[str, StepCost | None] = {}
        self.fast: Container[str] = ()
        self._undeclared: dict[str, Rounding] = {}  # by peer; see `states`
        self._backoffs = Backoffs()
        self._excused_until = -1  # the last round in which missing work is not held against anybody
        self._ready_at: dict[str, float] = {}  # when each peer joined, or was last ready

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        live = self.by_peer.keys()
        assert self._ready_at.keys() == live
        assert self.rejected.keys() <= live
        assert self.weights_held.keys() <= live
        assert self.trial_speeds.keys() <= live
        assert self.claimed_speeds.keys() <= live
        assert self.step_costs.keys() <= live
        assert self._undeclared.keys() <= live
        assert self.builds.declared.keys() <= live
        self.trust.check()
        self.builds.check()
        self._backoffs.check()

    # Who is online

    @property
    def admits_volunteers(self) -> bool:
        """Whether strangers may have the weights, without which they cannot train."""
        return self._network.access.export == ANYONE

    @property
    def excludes_strangers(self) -> bool:
        """Whether the job's data is only for trusted nodes and invited machines."""
        job = self._network.job
        return job is not None and job.begin.excludes_strangers and self.trust.is_public

    def _may_have_data(self, peer: str) -> bool:
        return not self.excludes_strangers or self.trust.is_invited(peer)

    def follow_members(self, working: Container[str] = ()) -> None:
        """Adds the members that have joined, and forgets those that are gone or leaving."""
        now = self._network.now
        candidates = dict.fromkeys(self._candidates())
        for peer in sorted(self.by_peer.keys() - candidates.keys()):
            if peer in working:
                self.interrupted(self.trust.group_of(peer))
            self._forget(peer)
        for peer in candidates:
            if peer not in self.by_peer:
                self.by_peer[peer] = Participant(heard_at=now)
            worker = self.by_peer[peer]
            if worker.ready or peer not in self._ready_at:
                self._ready_at[peer] = now
        self._follow_builds()

    def present(self) -> dict[str, Participant]:
        """All live peers. In a community it is `trust` that excludes the quarantined ones."""
        return self.by_peer

    def declares(self, peer: str, software: str) -> None:
        """Records the build that a ready peer declares."""
        fingerprint = self.by_peer[peer].fingerprint
        self.builds.declared[peer] = self.builds.build(
            software[:FINGERPRINT_CHARS_MAX], fingerprint
        )
        if peer in self.trust.referees:
            self._follow_builds()

    def states(self, peer: str, rounding: Rounding) -> None:
        """Records the rounding of a result. A card's differs when its memory splits a batch."""
        if peer in self.by_peer and rounding != self.rounding(peer):
            self._undeclared[peer] = rounding

    def _candidates(self) -> Iterable[str]:
        hosts, admits_volunteers = self._network.hosts, self.admits_volunteers
        for peer in hosts.alive:
            if hosts.is_leaving(peer) or not self._may_have_data(peer):
                continue
            if (admits_volunteers or peer in self.trust.exempt) and self._offers_work(peer):
                yield peer

    def _offers_work(self, peer: str) -> bool:
        """False for a node that only routes, since a poll would make it load the runtime."""
        member = self._network.hosts.members.get(peer)
        if member is None:
            return True
        is_ours = member.community == self._network.parsed_manifest.community
        return (is_ours or peer in self.trust.exempt) and member.memory_bytes > 0

    def _forget(self, peer: str) -> None:
        del self.by_peer[peer]
        self.rejected.pop(peer, None)
        self.weights_held.pop(peer, None)
        self.trial_speeds.pop(peer, None)
        self.claimed_speeds.pop(peer, None)
        self.step_costs.pop(peer, None)
        self._undeclared.pop(peer, None)
        self._ready_at.pop(peer, None)
        self.builds.forget(peer)
        self.trust.forget(peer)

    def _follow_builds(self) -> None:
        declared = self.builds.declared
        referees = self.ready(self.trust.referees)
        self.builds.trusted = frozenset(declared[peer] for peer in referees if peer in declared)

    # Who can work

    def is_assigned(self, peer: str) -> bool:
        """See `Participants`. A peer that may not train is polled only to be told why."""
        return (
            super().is_assigned(peer) and self.trust.may_train(peer) and self._may_have_data(peer)
        )

    def is_ready(self, peer: str) -> bool:
        """Whether a peer has loaded the job, and may run an inner loop."""
        return (
            peer in self.by_peer
            and self.by_peer[peer].ready
            and self.trust.may_train(peer)
            and not self.trust.is_faulty(peer)
        )

    def ready(self, among: Iterable[str] | None = None) -> dict[str, str]:
        """The peers that are ready, with the fingerprints of their rounding."""
        peers = self.by_peer if among is None else among
        return {peer: self.by_peer[peer].fingerprint for peer in peers if self.is_ready(peer)}

    def rounding(self, peer: str) -> Rounding:
        """What a live peer declares about its results."""
        software, _ = self.builds.declared.get(peer, ("", ""))
        return Rounding(self.by_peer[peer].fingerprint, software)

    @property
    def mixes_precisions(self) -> bool:
        """Whether the ready peers do. Strangers count only once they have passed their trial."""
        peers = [peer for peer in self.ready() if not self.trust.is_stranger(peer)]
        undeclared = (self._undeclared[peer] for peer in peers if peer in self._undeclared)
        return mixes_precisions((*map(self.rounding, peers), *undeclared))

    def lacks_weights(self, peer: str, digest: bytes) -> bool:
        """Whether a peer says that it is still fetching these starting weights."""
        return self.weights_held.get(peer) != digest

    def sits_out(self, peer: str) -> bool:
        """Whether a peer neither trains nor verifies in this round, whatever its status."""
        if peer in self.trust.exempt:
            return self.trust.is_faulty(peer)
        return self.backoff(peer) is not None or not self.builds.is_admitted(peer)

    @property
    def has_fast_pool(self) -> bool:
        """Whether only the `fast` peers verify. They are few, so a referee must be among them."""
        return any(peer in self.fast for peer in self.ready(self.trust.referees))

    def pool(self) -> list[str]:
        """The peers among which verifiers are drawn.

        It includes those that are still loading. Otherwise colluders could get ready first, and
        verify each other. Once most are ready, those that have been loading for long are left out.
        """
        workers = self.by_peer
        pool = [
            peer
            for peer, worker in workers.items()
            if not worker.why and self.trust.may_verify(peer) and not self.sits_out(peer)
        ]
        if self.has_fast_pool:
            pool = [peer for peer in pool if peer in self.fast]
        are_most_ready = 2 * sum(workers[peer].ready for peer in pool) > len(pool)
        if not are_most_ready:
            return pool
        since = self._network.now - LOADING_S
        return [peer for peer in pool if workers[peer].ready or self._ready_at[peer] > since]

    @property
    def trusted_speed(self) -> float:
        """The fastest trusted node's samples per second; 0 if none has trained yet."""
        return max(self.assumed_speeds.get(peer, 0.0) for peer in self.trust.referees)

    def _observe(self, peer: str, speed: float) -> None:
        super()._observe(peer, speed)
        self.assumed_speeds.drop_guess(peer)

    # Work that was not delivered

    def too_slow(self, peer: str, samples: float, elapsed_s: float) -> None:
        super().too_slow(peer, samples, elapsed_s)
        self.claimed_speeds.pop(peer, None)

    def backoff(self, peer: str) -> Backoff | None:
        """The failures of a peer's group, if it must sit out the current round for them."""
        return self._backoffs.current(self.trust.group_of(peer), self.round)

    def excuse_all(self) -> None:
        """Forgives late and missing work in this round and the next, since a trusted node stalled.

        Meanwhile updates were not fetched, and leases may have ended. A wrong result is
        penalized as always.
        """
        self._excused_until = self.round + 1

    def postpone(self, seconds: float) -> None:
        """Takes a stall of the orchestrator out of the time for which peers have been silent."""
        for worker in self.by_peer.values():
            worker.heard_at += seconds

    def late(self, peer: str) -> None:
        """Notes that a peer has missed a deadline. Its owner's chatting counts like a pause."""
        if peer in self.by_peer and self.by_peer[peer].is_preempted:
            self.interrupted(self.trust.group_of(peer))
        else:
            self.missed(self.trust.group_of(peer))

    def missed(self, group: str) -> None:
        """Notes that a group's work was late or unusable."""
        if self.round > self._excused_until:
            self._backoffs.missed(group, self.round, self._network.now)

    def interrupted(self, group: str) -> None:
        """Notes that a group's machine has paused or gone offline during its work."""
        if self.round > self._excused_until:
            self._backoffs.interrupted(group, self.round, self._network.now)

    def delivered(self, group: str) -> None:
        """Notes that a group's update or replay was right."""
        self._backoffs.delivered(group)

    def refused(self, peer: str, code: int, reason: str, after_step: int) -> None:
        """See `Participants`. A volunteer's claim that the job itself is at fault is ignored."""
        if code == BAD_REQUEST and not self.decides(peer):
            code = 0
        super().refused(peer, code, clip(reason), after_step)

    def decides(self, peer: str) -> bool:
        """See `Participants`. No round can end without an aggregator."""
        return peer in self.trust.aggregators
