"""The components of membership in isolation: ring, IP groups, local health, rumours and probes."""

from __future__ import annotations

import pytest
from gossip_world import keypair

from p2pnet.gossip.failure_detector import LocalHealth, Watch, suspicion_s
from p2pnet.gossip.member_ring import Ring, position
from p2pnet.gossip.messages import Rumours
from p2pnet.gossip.timings import GossipConfig
from p2pnet.net.multiaddr import ip_group


def test_ring_is_ordered_by_hash_and_wraps_around() -> None:
    ring = Ring()
    peers = [keypair(number).peer_id for number in range(1, 8)]
    for peer_id in peers:
        ring.add(peer_id)
    order = sorted(peers, key=position)
    third = order[2]
    assert list(ring.after(third)) == order[3:] + order[:2]
    assert list(ring.before(third)) == [*order[:2][::-1], *order[3:][::-1]]
    ring.remove(order[3])
    assert next(ring.after(third)) == order[4]
    assert list(ring.all()) == [p for p in order if p != order[3]]


@pytest.mark.parametrize(
    ("addr", "group"),
    [
        ("/ip4/8.8.4.4/tcp/1", "8.8.4.0/24"),
        ("/ip4/8.8.4.200/udp/7/quic", "8.8.4.0/24"),
        ("/ip6/2a00:1450:4001:81b::200e/tcp/1", "2a00:1450:4001::/48"),
        ("/ip4/127.0.0.1/tcp/1", "me"),
        ("/ip4/10.1.2.3/tcp/1", "me"),
        ("/ip6/fe80::1/tcp/1", "me"),
        ("/dns4/example.org/tcp/1", "me"),
        ("/ip4/999.1.1.1/tcp/1", "me"),
        ("/ip4", "me"),
        ("", "me"),
    ],
)
def test_public_addresses_group_by_network_and_others_by_peer(addr: str, group: str) -> None:
    assert ip_group("me", addr) == group


@pytest.mark.parametrize(
    ("confirmations", "possible", "members", "expected"),
    [
        (0, 3, 5, 6.0),  # no confirmations: the maximum
        (1, 3, 5, 4.25),  # 6 - 3.5 * log 2 / log 4
        (3, 3, 5, 2.5),  # all confirm: the minimum
        (0, 0, 2, 2.5),  # none are possible, so waiting is pointless
        (3, 3, 1000, 7.5),  # log10 of the members
        (0, 3, 100, 12.0),
    ],
)
def test_a_suspicion_lasts_longer_the_fewer_confirm_it(
    confirmations: int, possible: int, members: int, expected: float
) -> None:
    lasting = suspicion_s(confirmations, possible, members, min_s=2.5, max_s=6.0)
    assert lasting == pytest.approx(expected)


def test_local_health_drops_with_lateness_and_recovers_over_time() -> None:
    health = LocalHealth(1.0)
    assert health.score(0) == 0
    health.late(0.6, 10.0)
    assert health.score(10.5) == 1
    health.late(2.5, 10.5)
    assert health.score(10.6) == 4
    health.accused(10.6)
    assert health.score(10.6) == 4  # the maximum
    assert [health.score(t) for t in (11.7, 12.7, 14.7, 100.0)] == [3, 2, 0, 0]


def test_rumours_are_sent_a_limited_number_of_times_newest_first_and_are_bounded() -> None:
    rumours = Rumours(2)
    first, second, third = (bytes([n]) * 10 for n in range(3))
    rumours.add(("a", ""), first, 2)
    rumours.add(("b", ""), second, 3)
    assert [key for key, _ in rumours.next_statements(1000)] == [("b", ""), ("a", "")]
    assert [key for key, _ in rumours.next_statements(12)] == [("b", "")]
    assert len(rumours) == 2
    rumours.add(("c", ""), third, 1)  # evicts the oldest
    assert sorted(key for key, _ in rumours.next_statements(1000)) == [("b", ""), ("c", "")]
    assert rumours.next_statements(1000) == []


def test_accusations_back_off_for_a_peer_that_only_we_cannot_reach() -> None:
    config = GossipConfig()
    watch = Watch(0.0)
    needed = []
    for _ in range(3):
        probes = 0
        while not watch.refusing(config):
            watch.missed(float(probes), probes + 0.01, config)
            probes += 1
        needed.append(probes)
        watch.refuted(0.0)
    assert needed == [2, 4, 8]
    watch.answered()
    assert watch.backoff == 0
