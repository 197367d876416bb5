"""The orchestrator's view of DiLoCo workers: readiness, speed and failures. Sans-I/O."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import keep_latest
from p2pnet.hops.refusals import BAD_REQUEST, DRAINING, NO_MEMORY, NOT_GRANTED, NOT_IN_SERVICE
from p2pnet.log.jobs import has_own_loss
from p2pnet.orchestrator.controller_events import CallHost
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.repeated_failures import RepeatedFailures
from p2pnet.orchestrator.training.snapshots import States
from p2pnet.rounds.timings import BUSY_POLL_S, POLL_TIMEOUT_S
from p2pnet.v1.pnode_pb2 import RoundRequest

FIRST_RETRY_S = 0.5  # after a peer's first failure to train
REFUSED_S = 30.0  # before a peer that refused is polled again
PAUSED_RETRY_S = 2.0  # at first, for a peer that has paused
FASTER_MAX = 4.0  # a claimed speed counts up to this multiple of the observed one
SPEEDS_MAX = 1024
_UNABLE = (NO_MEMORY, NOT_GRANTED, NOT_IN_SERVICE)  # refusals that retrying will not change


@dataclass(slots=True)
class Participant:
    """A worker, or a candidate for one. Times are on the node's clock."""

    at: float = 0.0  # when it is polled next
    is_polled: bool = False
    invited: bool = False  # it was polled and has not refused
    ready: bool = False
    fingerprint: str = ""  # of its floating-point rounding
    heard_at: float = 0.0
    states: States | None = None
    why: str = ""  # why it does not take part
    code: int = 0  # that refusal's code
    has_failed: bool = False  # since its last update
    is_preempted: bool = False  # by its own word; see `RoundReply.preempted`


class Participants:
    """The workers of one network.

    Attributes:
        by_peer: the live peers.
        speeds: as observed, in samples per second, including peers that are offline.
    """

    def __init__(self, network: ControllerState) -> None:
        self.by_peer: dict[str, Participant] = {}
        self.speeds: dict[str, float] = {}
        self._network = network
        self._failures = RepeatedFailures()

    def present(self) -> dict[str, Participant]:
        """The live peers that are not quarantined."""
        hosts = self._network.hosts
        return {
            peer: worker
            for peer, worker in self.by_peer.items()
            if peer in hosts.alive and peer not in hosts.quarantined
        }

    def is_assigned(self, peer: str) -> bool:
        """Whether a peer is being asked to load the job, or has agreed to."""
        worker = self.present().get(peer)
        return worker is not None and (worker.is_polled or worker.invited)

    def verifiers(self) -> dict[str, str]:
        """The peers that could recompute others' updates, with their fingerprints."""
        hosts, now = self._network.hosts, self._network.now
        return {
            peer: worker.fingerprint
            for peer, worker in self.present().items()
            if worker.invited and hosts.may_host(peer, now)
        }

    def poll(self, peer: str, request: RoundRequest) -> None:
        """Sends a request, whose reply the peer's next poll waits for."""
        worker, network = self.by_peer[peer], self._network
        worker.is_polled, worker.invited = True, not worker.why
        worker.at = network.now + BUSY_POLL_S
        request.log_replicas.extend(network.history.log_replicas)
        self.tell(peer, request)

    def tell(self, peer: str, request: RoundRequest) -> None:
        """Sends a request besides the polls."""
        request.manifest.CopyFrom(self._network.manifest)
        self._network.out.append(CallHost(peer, request, POLL_TIMEOUT_S))

    def job_begins(self) -> None:
        """Polls all peers again, since earlier refusals and failures may not apply to this job."""
        self._failures.forget()
        job = self._network.job
        for worker in self.by_peer.values():
            if job is not None and has_own_loss(job.begin):  # which it may have to refuse
                worker.ready = False
            worker.at = worker.heard_at = self._network.now
            worker.why, worker.code, worker.has_failed = "", 0, False

    def trained(self, peer: str, samples: float, claimed_s: float, elapsed_s: float) -> float:
        """Records a finished inner loop; returns its estimated duration in seconds."""
        self.by_peer[peer].has_failed = False
        # Otherwise a peer that claims to be very fast would get the others' work, too.
        elapsed_s = max(1e-3, elapsed_s)
        seconds = min(max(elapsed_s / FASTER_MAX, claimed_s), elapsed_s)
        self._observe(peer, samples / seconds)
        return seconds

    def too_slow(self, peer: str, samples: float, elapsed_s: float) -> None:
        """Records that a peer has not even trained one step of these samples in a round."""
        if peer in self.by_peer and self.by_peer[peer].ready:
            self._observe(peer, samples / max(1e-3, elapsed_s))

    def _observe(self, peer: str, speed: float) -> None:
        keep_latest(self.speeds, peer, speed, SPEEDS_MAX)

    def refused(self, peer: str, code: int, reason: str, after_step: int) -> None:
        """Records a refusal for the round after a step. A first failure is retried promptly."""
        worker, now = self.by_peer[peer], self._network.now
        worker.at, worker.why, worker.code = now + REFUSED_S, reason, code
        worker.ready = worker.invited = False
        if code == DRAINING:
            # Most pauses are short, so the wait is in proportion to the pause so far.
            worker.at = now + min(REFUSED_S, max(PAUSED_RETRY_S, (now - worker.heard_at) / 4))
        if code == BAD_REQUEST:
            self._failures.failed(peer, after_step, reason)
            if not worker.has_failed:
                worker.at, worker.has_failed = now + FIRST_RETRY_S, True

    def decides(self, peer: str) -> bool:
        """Whether a peer's failures, or its efforts, determine if the job can continue."""
        return True

    def final_error(self) -> str:
        """The error that ends the job once no peer is still trying; "" if it continues."""
        network, step = self._network, self._network.committed_step
        present = {peer: worker for peer, worker in self.present().items() if self.decides(peer)}
        for peer, worker in present.items():
            is_trying = worker.ready or worker.invited or worker.code == BAD_REQUEST
            if is_trying and not self._failures.keeps_failing(peer, step):
                return ""
        unable = {peer for peer, worker in present.items() if worker.code in _UNABLE}
        known = filter(self.decides, (*network.hosts.alive, *self.speeds))  # some may rejoin
        excluded = unable.union(network.hosts.quarantined)
        return self._failures.final_error(step, (peer for peer in known if peer not in excluded))
