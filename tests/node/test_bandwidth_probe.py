"""Bandwidth estimates from the timings of probe messages."""

from __future__ import annotations

import asyncio
import math
import random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from p2pnet.gossip.statements import Capabilities
from p2pnet.node import bandwidth_probe
from p2pnet.node.bandwidth_probe import (
    AT_FIRST,
    SIZES,
    BandwidthEstimate,
    BandwidthProbe,
    Measurement,
    ProbeTargets,
)
from p2pnet.v1.bandwidth_pb2 import EchoRequest

MBIT = 125_000


def rates(estimate: BandwidthEstimate) -> tuple[int, int, int]:
    advertised = estimate.advertise(Capabilities())
    return advertised.up_bytes_per_s, advertised.down_bytes_per_s, advertised.near_bytes_per_s


def timed(up: float, down: float, round_trip_s: float, size: int = SIZES[2]) -> Measurement:
    sent_s = round_trip_s + size / up
    return Measurement(round_trip_s, size, sent_s, sent_s + size / down)


def test_uplink_and_downlink_are_measured_separately() -> None:
    estimate = BandwidthEstimate(math.inf, math.inf)
    assert rates(estimate) == (0, 0, 0)
    estimate.add(timed(20 * MBIT, 100 * MBIT, 0.05))
    assert rates(estimate) == (2_500_000, 12_000_000, 0)


def test_nearby_peers_do_not_affect_the_internet_estimate() -> None:
    estimate = BandwidthEstimate(math.inf, math.inf)
    estimate.add(timed(900 * MBIT, 900 * MBIT, 0.001, SIZES[3]))
    assert rates(estimate) == (0, 0, 110_000_000)


def test_the_best_recent_measurement_counts_until_it_ages_out() -> None:
    estimate = BandwidthEstimate(math.inf, math.inf)
    for mbit in (10, 20, 8):
        estimate.add(timed(mbit * MBIT, 100 * MBIT, 0.05))
    assert rates(estimate)[0] == 2_500_000
    for _ in range(3):
        estimate.add(timed(8 * MBIT, 100 * MBIT, 0.05))
    assert rates(estimate)[0] == 1_000_000


def test_estimates_are_capped_at_the_configured_limits() -> None:
    estimate = BandwidthEstimate(5 * MBIT, 50 * MBIT)
    estimate.add(timed(20 * MBIT, 100 * MBIT, 0.05))
    estimate.add(timed(900 * MBIT, 900 * MBIT, 0.001))
    assert rates(estimate) == (620_000, 6_200_000, 620_000)


def test_noisy_timings_give_valid_estimates() -> None:
    estimate = BandwidthEstimate(math.inf, math.inf)
    estimate.add(Measurement(0.05, SIZES[0], 0.04, 0.03))
    assert all(0 <= rate < 1 << 62 for rate in rates(estimate))


def test_the_first_distant_peer_is_probed_soon() -> None:
    choice, near = ProbeTargets(random.Random(1)), {"a": 0.001, "b": 0.002}
    asked = [choice.peer(near, is_due=False) for _ in range(AT_FIRST + 1)]
    assert "" not in asked[:-1]
    assert asked[-1] == "", "all is known for now"
    assert [choice.peer({**near, "far": 0.05}, is_due=False) for _ in range(AT_FIRST + 1)] == [
        *["far"] * AT_FIRST, "",
    ]  # fmt: skip
    assert choice.peer(near, is_due=True) in near


@pytest.mark.parametrize(("limit", "largest"), [(2 * MBIT, SIZES[0]), (1000 * MBIT, SIZES[-1])])
def test_a_probe_on_a_fast_link_respects_the_upload_limit(limit: int, largest: int) -> None:
    node: Any = SimpleNamespace(config=SimpleNamespace(up_bytes_per_s=limit))
    probe: Any = BandwidthProbe(node, lambda: False)
    probe._took_s = AsyncMock(return_value=0.001)
    assert asyncio.run(probe._measure("peer")).size_bytes == largest


def test_the_heap_is_trimmed_once_after_a_series_of_echoes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def count_trims() -> int:
        trims = asyncio.Queue[None]()
        monkeypatch.setattr(bandwidth_probe, "TRIM_AFTER_S", 0.0)
        monkeypatch.setattr(bandwidth_probe, "trim_heap", lambda: trims.put_nowait(None))
        unused: Any = None
        node: Any = SimpleNamespace(record=SimpleNamespace(capabilities=Capabilities()))
        probe = BandwidthProbe(node, lambda: False)
        for size in SIZES:
            await probe._echo(EchoRequest(data=bytes(size)), unused)
        await asyncio.wait_for(trims.get(), 10.0)
        return 1 + trims.qsize()

    assert asyncio.run(count_trims()) == 1


@pytest.mark.runs_on("virtual trio")
@pytest.mark.parametrize("in_rounds", [False, True])
async def test_a_low_estimate_is_checked_again_during_a_job(in_rounds: bool) -> None:
    recovers_at, probed_at = trio.current_time() + 200, []

    async def measure(peer_id: str) -> Measurement:
        probed_at.append(now := trio.current_time())
        return timed(20e3, 20e3, 0.05) if now < recovers_at else timed(5e6, 5e6, 0.05)

    record = SimpleNamespace(capabilities=Capabilities(), accepts_vnodes=True)
    record.change = lambda changed: setattr(record, "capabilities", changed)
    peer = SimpleNamespace(peer_id="far", state=SimpleNamespace(live=True), member_record=record)
    node: Any = SimpleNamespace(
        config=SimpleNamespace(up_bytes_per_s=math.inf, down_bytes_per_s=math.inf),
        gossip=SimpleNamespace(members=lambda: [peer], round_trip_s=lambda *peers: 0.05),
        bridge=SimpleNamespace(to_asyncio=lambda work, *args, timeout_s: work(*args)),
        keypair=SimpleNamespace(peer_id="me"),
        record=record,
        rng=random.Random(1),
    )
    probe: Any = BandwidthProbe(node, lambda: in_rounds)
    probe._measure = measure
    with trio.move_on_after(1500):
        await probe.run()
    assert record.capabilities.up_bytes_per_s == (5e6 if in_rounds else 20e3)
    assert sum(at >= recovers_at for at in probed_at) == in_rounds
    assert len(probed_at) <= AT_FIRST + 4


def test_a_recheck_lowers_nothing_and_a_limit_needs_none() -> None:
    estimate = BandwidthEstimate(MBIT, math.inf)
    estimate.add(timed(10 * MBIT, 40 * MBIT, 0.05))
    before = rates(estimate)
    for _ in range(8):
        estimate.add(timed(1e3, 1e3, 0.05), may_lower=False)
    assert (rates(estimate), estimate.is_low) == (before, False)
