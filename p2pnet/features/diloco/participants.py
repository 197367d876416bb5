"""The peers that train a network in rounds: who is ready, how fast, and who keeps failing."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import keep_latest
from p2pnet.hops.refusals import BAD_REQUEST, NO_MEMORY, NOT_GRANTED, NOT_IN_SERVICE
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.repeated_failures import RepeatedFailures
from p2pnet.orchestrator.training.snapshots import States

RETRY_S = 0.5  # after a peer's first failure to train
REFUSED_S = 30.0  # until a peer that takes no part is asked again
FASTER_MAX = 4.0  # what a peer says of its speed, beside what is seen of it
SPEEDS_MAX = 1024
_UNABLE = (NO_MEMORY, NOT_GRANTED, NOT_IN_SERVICE)  # refusals of peers that will not train later


@dataclass(slots=True)
class Participant:
    """A peer that trains, or could. Times are of the node's clock."""

    at: float = 0.0  # when it is asked next
    asked: bool = False
    invited: bool = False  # it was asked to take part, and has not refused
    ready: bool = False
    kind: str = ""  # the fingerprint of how it rounds
    heard_at: float = 0.0
    states: States | None = None
    why: str = ""  # it takes no part
    code: int = 0  # of that refusal
    has_failed: bool = False  # to train, since its last update


class Participants:
    """What the orchestrator knows of a network's trainers.

    Attributes:
        by_peer: the living peers.
        speeds: in samples a second, also of peers that are away.
    """

    def __init__(self, network: ControllerState) -> None:
        self.by_peer: dict[str, Participant] = {}
        self.speeds: dict[str, float] = {}
        self._network = network
        self._failures = RepeatedFailures()

    def present(self) -> dict[str, Participant]:
        """Who trains, or could."""
        hosts = self._network.hosts
        return {
            peer: trainer
            for peer, trainer in self.by_peer.items()
            if peer in hosts.alive and peer not in hosts.condemned
        }

    def verifiers(self) -> dict[str, str]:
        """Who could repeat what others have trained, with their fingerprints."""
        hosts, now = self._network.hosts, self._network.now
        return {
            peer: trainer.kind
            for peer, trainer in self.present().items()
            if trainer.invited and hosts.may_host(peer, now)
        }

    def job_begins(self) -> None:
        """All are asked anew: what was refused or failed before may succeed in this job."""
        self._failures.forget()
        for trainer in self.by_peer.values():
            trainer.at = trainer.heard_at = self._network.now
            trainer.why, trainer.code, trainer.has_failed = "", 0, False

    def trained(self, peer: str, samples: int, claimed_s: float, elapsed_s: float) -> float:
        """A peer has finished its update; returns how many seconds that is believed to take."""
        self.by_peer[peer].has_failed = False
        # Who claims to be far faster than it was here would get the others' work, too.
        elapsed_s = max(1e-3, elapsed_s)
        seconds = min(max(elapsed_s / FASTER_MAX, claimed_s), elapsed_s)
        keep_latest(self.speeds, peer, samples / seconds, SPEEDS_MAX)
        return seconds

    def refused(self, peer: str, code: int, reason: str, after_step: int) -> None:
        """A peer takes no part in the round after a step. Its first failure is retried at once."""
        trainer, now = self.by_peer[peer], self._network.now
        trainer.at, trainer.why, trainer.code = now + REFUSED_S, reason, code
        trainer.ready = trainer.invited = False
        if code == BAD_REQUEST:
            self._failures.failed(peer, after_step, reason)
            if not trainer.has_failed:
                trainer.at, trainer.has_failed = now + RETRY_S, True

    def final_error(self) -> str:
        """The error that ends the job, once nobody is still trying; "": it goes on."""
        network, step, present = self._network, self._network.committed_step, self.present()
        for peer, trainer in present.items():
            is_trying = trainer.ready or trainer.invited or trainer.code == BAD_REQUEST
            if is_trying and not self._failures.keeps_failing(peer, step):
                return ""
        unable = {peer for peer, trainer in present.items() if trainer.code in _UNABLE}
        known = (*network.hosts.alive, *self.speeds)  # who has trained before may come back
        excluded = unable.union(network.hosts.condemned)
        return self._failures.final_error(step, (peer for peer in known if peer not in excluded))
