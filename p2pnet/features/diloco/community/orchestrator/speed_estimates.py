"""How fast each member trains: as observed, or else as it advertises. Sans-I/O."""

from __future__ import annotations

import math
import statistics

from p2pnet.base.core import keep_latest
from p2pnet.features.diloco.community.orchestrator.roster import Roster
from p2pnet.features.diloco.orchestrator.participants import SPEEDS_MAX
from p2pnet.features.diloco.planning.trainer_slots import FAST_SHARE, capped
from p2pnet.orchestrator.controller_state import ControllerState


class SpeedEstimates:
    """The speeds by which a scheduler chooses trainers, and divides their samples.

    A `leader` is a trusted node. What a machine advertises counts only in comparison with it, and
    can only lower that machine's share.
    """

    def __init__(self, network: ControllerState, roster: Roster) -> None:
        self._network = network
        self._roster = roster
        self._passed_over: dict[str, int] = {}  # by peer, the rounds without a sample for it

    def observed(self, peers: list[str]) -> dict[str, float]:
        """In samples per second; 0 if unknown."""
        return {peer: self._roster.speeds.get(peer, 0.0) for peer in peers}

    def advertised(self, peers: list[str]) -> dict[str, float]:
        """In GFLOPS; 0 if unknown."""
        members = self._network.hosts.members
        return {
            peer: members[peer].gflops * members[peer].workers if peer in members else 0.0
            for peer in peers
        }

    def leader(self, peers: list[str]) -> str:
        """The fastest timekeeper among them; "" if there is none."""
        timekeepers = [peer for peer in peers if peer in self._roster.trust.timekeepers]
        observed, advertised = self.observed(timekeepers), self.advertised(timekeepers)
        return max(timekeepers, key=lambda peer: (observed[peer], advertised[peer]), default="")

    def expected(self, peers: list[str], leader: str) -> dict[str, float]:
        """Like `observed`, but an unknown speed is the median, or less if advertised so."""
        return self._with_unknown(self.observed(peers), leader)

    def lead(self, peers: list[str], leader: str) -> float:
        """How many times as fast as the average trainer the leader computes; at least 1.

        The planner counts transfers as a round's overhead. They make up most of a short round, so
        the observed speeds would suggest that the leader is better off alone. A false claim can
        only keep it from training alone.
        """
        claimed = self._roster.claimed_speeds
        known = {
            peer: max(speed, claimed.get(peer, 0.0)) for peer, speed in self.observed(peers).items()
        }
        speeds = self._with_unknown(known, leader)
        return max(1.0, speeds[leader] / statistics.fmean(capped(speeds, ()).values()))

    def observed_or_slow(self, peers: list[str], leader: str) -> dict[str, float]:
        """Like `observed`, but a machine that advertises to be far slower is believed."""
        observed = self.observed(peers)
        for peer in peers:
            if not observed[peer] and (share := self._advertised_share(peer, leader)) < FAST_SHARE:
                observed[peer] = share * observed[leader]
        return observed

    def got_no_sample(self, peer: str) -> None:
        """Notes that a peer seemed too slow for even one sample of a round."""
        self._raise(peer, statistics.median(self._roster.speeds.values() or [0.0]))

    def trained_alone(self, peers: list[str], leader: str) -> None:
        """Notes that all others seemed too slow to help in a round."""
        fastest = self._roster.speeds.get(leader, 0.0)
        for peer in peers:
            if peer != leader:
                self._raise(peer, fastest * self._advertised_share(peer, leader))

    def _with_unknown(self, known: dict[str, float], leader: str) -> dict[str, float]:
        usual = statistics.median([speed for speed in known.values() if speed] or [1.0])
        fastest = known[leader] or usual
        return {
            peer: speed or min(usual, fastest * self._advertised_share(peer, leader))
            for peer, speed in known.items()
        }

    def _raise(self, peer: str, speed_max: float) -> None:
        """Raises the assumed speed of a peer that was passed over.

        Otherwise a single slow round would exclude a peer for good. The speed grows with the root
        of the rounds missed, so a peer that really is slow delays a round ever more rarely.
        """
        speeds = self._roster.speeds
        if peer in speeds:
            times = self._passed_over.get(peer, 0) + 1
            keep_latest(self._passed_over, peer, times, SPEEDS_MAX)
            if speeds[peer] < speed_max:
                speeds[peer] = min(speed_max, speeds[peer] * math.sqrt((times + 1) / times))

    def _advertised_share(self, peer: str, leader: str) -> float:
        """A peer's advertised speed as a share of the leader's; 1 if that is more, or unknown."""
        gflops = self.advertised([peer, leader])
        return min(1.0, gflops[peer] / gflops[leader]) if all(gflops.values()) else 1.0
