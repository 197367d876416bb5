"""What a line is found to carry, from how long messages take."""

from __future__ import annotations

import math
import random

from p2pnet.gossip.statements import Capabilities
from p2pnet.node.bandwidth_probe import (
    AT_FIRST,
    SIZES,
    BandwidthEstimate,
    Measurement,
    ProbeTargets,
)

MBIT = 125_000


def rates(line: BandwidthEstimate) -> tuple[int, int, int]:
    said = line.advertise(Capabilities())
    return said.up_bytes_per_s, said.down_bytes_per_s, said.near_bytes_per_s


def timed(up: float, down: float, round_trip_s: float, size: int = SIZES[2]) -> Measurement:
    sent_s = round_trip_s + size / up
    return Measurement(round_trip_s, size, sent_s, sent_s + size / down)


def test_a_home_line_is_measured_each_way() -> None:
    line = BandwidthEstimate(math.inf, math.inf)
    assert rates(line) == (0, 0, 0)
    line.add(timed(20 * MBIT, 100 * MBIT, 0.05))
    assert rates(line) == (2_500_000, 12_000_000, 0)


def test_peers_in_one_place_say_nothing_of_the_way_out() -> None:
    line = BandwidthEstimate(math.inf, math.inf)
    line.add(timed(900 * MBIT, 900 * MBIT, 0.001, SIZES[3]))
    assert rates(line) == (0, 0, 110_000_000)


def test_the_best_of_the_last_counts_until_it_is_long_past() -> None:
    line = BandwidthEstimate(math.inf, math.inf)
    for mbit in (10, 20, 8):
        line.add(timed(mbit * MBIT, 100 * MBIT, 0.05))
    assert rates(line)[0] == 2_500_000
    for _ in range(3):
        line.add(timed(8 * MBIT, 100 * MBIT, 0.05))
    assert rates(line)[0] == 1_000_000


def test_what_its_owner_lends_is_the_most_that_is_said() -> None:
    line = BandwidthEstimate(5 * MBIT, 50 * MBIT)
    line.add(timed(20 * MBIT, 100 * MBIT, 0.05))
    line.add(timed(900 * MBIT, 900 * MBIT, 0.001))
    assert rates(line) == (620_000, 6_200_000, 620_000)


def test_noise_never_gives_nonsense() -> None:
    line = BandwidthEstimate(math.inf, math.inf)
    line.add(Measurement(0.05, SIZES[0], 0.04, 0.03))
    assert all(0 <= rate < 1 << 62 for rate in rates(line))


def test_the_first_peer_elsewhere_is_measured_soon() -> None:
    choice, near = ProbeTargets(random.Random(1)), {"a": 0.001, "b": 0.002}
    asked = [choice.peer(near, is_due=False) for _ in range(AT_FIRST + 1)]
    assert "" not in asked[:-1]
    assert asked[-1] == "", "all is known for now"
    assert [choice.peer({**near, "far": 0.05}, is_due=False) for _ in range(AT_FIRST + 1)] == [
        *["far"] * AT_FIRST, "",
    ]  # fmt: skip
    assert choice.peer(near, is_due=True) in near
