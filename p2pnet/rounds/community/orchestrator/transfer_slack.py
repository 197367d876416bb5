"""How long a round waits for a member's transfer before it goes on without that member. Sans-I/O.

A transfer itself times out only for lack of progress. But the other trainers must not wait for one
that crawls, so a round allows what the community's measured links need. If that proves too short
for most volunteers, it doubles, like TCP's retransmission timeout, up to the time at the minimum
rate of all transfers. So no size or link makes rounds impossible.
"""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_high

from p2pnet.base.progress import BYTES_PER_S_MIN
from p2pnet.graph.round_needs import state_bytes, trained_values
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds.community.orchestrator.round_clock import SLOWDOWN_MAX

SLACK_S = 20.0  # besides the time for the bytes
EXPECTED_BYTES_PER_S_MAX = 1e6  # no member is expected to be faster, whatever the others measure
SLACK_DECAY = 0.95  # with each round for which it was enough


class TransferSlack:
    """The time that one network's rounds allow for a transfer."""

    def __init__(self, network: ControllerState) -> None:
        self._network = network
        # The largest transfer.
        self._size_bytes = state_bytes(network.graph) * trained_values(network.graph)
        self._factor = 1.0

    def seconds(self, aggregator: str, trainers: Iterable[str]) -> float:
        """The allowance with these members."""
        own = self._uplink(aggregator)
        usual = median_high([*map(self._uplink, trainers)] or [own])
        # Volunteers could understate their links in order to hold rounds open.
        rate = min(own, max(usual, own / SLOWDOWN_MAX))
        return SLACK_S + self._size_bytes / max(BYTES_PER_S_MIN, rate / self._factor)

    def round_ended(self, *, was_too_short: bool) -> None:
        """Adapts the allowance to a round's outcome."""
        if was_too_short:
            self._factor = min(2 * self._factor, EXPECTED_BYTES_PER_S_MAX / BYTES_PER_S_MIN)
        else:
            self._factor = max(1.0, SLACK_DECAY * self._factor)

    def _uplink(self, peer: str) -> float:
        member = self._network.hosts.members.get(peer)
        if member is None or not member.up_bytes_per_s:
            return EXPECTED_BYTES_PER_S_MAX
        return min(member.up_bytes_per_s, EXPECTED_BYTES_PER_S_MAX)
