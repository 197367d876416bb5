"""The choice of a log's replicas: few, close to the network, alive, and able to take it over."""

from __future__ import annotations

import pytest
from memory_wire import keypair_of

from p2pnet.log.replication.quorum import LOG_REPLICAS, first_log_replicas, next_log_replicas

NETWORK = "0123456789abcdef" * 2
PEERS = [keypair_of(f"peer{n}").peer_id for n in range(12)]


@pytest.mark.parametrize("alive", range(1, 12))
def test_replica_set_is_odd_and_deterministic(alive: int) -> None:
    for chosen in (
        first_log_replicas("small", PEERS[:alive]),
        next_log_replicas(NETWORK, (), PEERS[:alive]),
    ):
        assert len(chosen) == min(LOG_REPLICAS, alive if alive % 2 else max(1, alive - 1))
        assert list(chosen) == sorted({*chosen})
    backwards = PEERS[:alive][::-1]
    assert first_log_replicas("small", backwards) == first_log_replicas("small", PEERS[:alive])


def test_live_replicas_stay_and_dead_ones_are_replaced() -> None:
    before = next_log_replicas(NETWORK, (), PEERS[:LOG_REPLICAS])
    # even though closer peers have joined
    assert next_log_replicas(NETWORK, before, PEERS) == before
    dead = before[0]
    after = next_log_replicas(NETWORK, before, [peer for peer in PEERS if peer != dead])
    assert {*before} - {*after} == {dead}
    assert len(after) == LOG_REPLICAS


def test_partial_membership_view_does_not_shrink_the_set_to_one() -> None:
    before = next_log_replicas(NETWORK, (), PEERS[:7])
    for alive in (PEERS[:1], PEERS[:2]):
        after = next_log_replicas(NETWORK, before, alive)
        assert len(after) == 3
        assert {*after} & {*alive}
        assert {*after} <= {*before, *alive}
    assert len(next_log_replicas(NETWORK, PEERS[:1], PEERS[:2])) == 1  # there were never more


def test_granted_orchestrators_are_preferred_as_replicas() -> None:
    homes = first_log_replicas("small", PEERS)[:2]  # behind NAT, so other peers are preferred
    assert not {*homes} & {*first_log_replicas("small", PEERS, relayed=homes)}
    assert {*homes} <= {*first_log_replicas("small", PEERS[:3], relayed=homes)} | {*PEERS[3:]}
    # current replicas stay
    assert {*homes} <= {*next_log_replicas(NETWORK, homes, PEERS, relayed=homes)}
    far = [peer for peer in PEERS if peer not in first_log_replicas("small", PEERS)][:2]
    assert {*far} <= {*first_log_replicas("small", PEERS, far)}
    before = next_log_replicas(NETWORK, (), PEERS)
    strangers = [peer for peer in PEERS if peer not in before][:2]
    assert {*strangers} <= {*next_log_replicas(NETWORK, before, PEERS, strangers)}
    alive = [peer for peer in PEERS if peer != strangers[0]]
    assert strangers[0] not in next_log_replicas(NETWORK, before, alive, strangers)
