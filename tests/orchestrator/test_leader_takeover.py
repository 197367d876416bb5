"""Leader takeover: candidates act by rank, and only after the lease has lapsed."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair
from p2pnet.orchestrator.controller_events import CallHost, HostFailed, HostReplied
from p2pnet.orchestrator.leader_takeover import (
    DENIED_MAX,
    DEPARTED_GRACE_S,
    DEPARTED_S,
    LEASE_POLL_S,
    LEASE_TIMEOUT_S,
    SILENT_MAX,
    TAKEOVER_S,
    TURN_S,
    UNSEEN_GRACE_S,
    Alive,
    Effect,
    Event,
    Failed,
    Forget,
    KnownNetwork,
    LeaderTakeover,
    TakeOver,
)
from p2pnet.orchestrator.peer_timeouts import RESET_AFTER_S
from p2pnet.records.keyspace import network_key, peer_position, position
from p2pnet.v1.common_pb2 import REFUSAL_CODE_UNKNOWN_NETWORK, Signed
from p2pnet.v1.orchestrator_pb2 import LeaseReply
from p2pnet.v1.records_pb2 import Manifest

NETWORK = "0123456789abcdef" * 2
PEERS = sorted(
    (KeyPair.from_seed(bytes([n]) * 32).peer_id for n in range(1, 8)),
    key=lambda peer: peer_position(peer) ^ position(network_key(NETWORK)),
)
OLD, HEIRS = PEERS[-1], PEERS[:-1]

Answer = Callable[[CallHost], HostReplied | HostFailed]


def holds(asked: CallHost) -> HostReplied:
    return HostReplied(asked, LeaseReply(term=3))


def denies(asked: CallHost) -> HostFailed:
    return HostFailed(asked, "it has no such network", REFUSAL_CODE_UNKNOWN_NETWORK)


def is_silent(asked: CallHost) -> HostFailed:
    return HostFailed(asked, "no answer in time")


def known(
    term: int,
    orchestrator: str,
    log_replicas: Sequence[str],
    hosts: Sequence[str] = (),
    *,
    closed: bool = False,
    **parsed_manifest: Any,
) -> KnownNetwork:
    manifest = Manifest(**(parsed_manifest or {"any_orchestrator": True}))
    where = term, orchestrator, tuple(log_replicas), tuple(hosts)
    return KnownNetwork(NETWORK, Signed(), manifest, *where, closed)


class TakeoverDriver:
    """One peer's core, ticked at its own deadlines."""

    def __init__(self, me: str, candidates: Sequence[str] = tuple(sorted(PEERS))) -> None:
        self.core = LeaderTakeover(me)
        self.now = 0.0
        self.done: list[tuple[float, Effect]] = []
        self.feed(Alive(tuple(PEERS)))
        self.feed(known(3, OLD, tuple(candidates)))

    def feed(self, event: Event) -> list[Effect]:
        effects = self.core.handle(event, self.now)
        self.core.check()
        self.done += [(self.now, effect) for effect in effects]
        return effects

    def run(self, until: float, answer: Answer = holds) -> None:
        """Advances time; lease requests are answered immediately."""
        while (due := self.core.deadline()) is not None and due <= until:
            self.now = max(self.now, due)
            for effect in self.feed(Tick()):
                if isinstance(effect, CallHost):
                    self.feed(answer(effect))
        self.now = until

    def taken_at(self) -> list[float]:
        return [at for at, effect in self.done if isinstance(effect, TakeOver)]


def test_responsive_orchestrator_is_not_replaced() -> None:
    for me in HEIRS:
        one = TakeoverDriver(me)
        one.run(3600.0)
        assert one.taken_at() == []
        asks = sum(isinstance(effect, CallHost) for _, effect in one.done)
        assert asks == (pytest.approx(1800, abs=2) if me in HEIRS[:3] else 0)


@pytest.mark.parametrize("rank", range(len(HEIRS)))
def test_candidates_act_in_order_of_distance(rank: int) -> None:
    one = TakeoverDriver(HEIRS[rank])
    one.run(10.0)
    one.feed(Alive(tuple(HEIRS)))
    one.run(10.0 + TURN_S * len(HEIRS))
    assert one.taken_at() == [pytest.approx(10.0 + TURN_S * rank)]
    [taken] = [effect for _, effect in one.done if isinstance(effect, TakeOver)]
    assert (taken.network_id, taken.term) == (NETWORK, 3)
    assert "is gone" in taken.reason


def test_dead_candidates_are_not_waited_for() -> None:
    one = TakeoverDriver(HEIRS[3])
    one.feed(Alive((HEIRS[3], HEIRS[5])))
    assert one.taken_at() == [0.0]


@pytest.mark.parametrize(("answer", "times"), [(is_silent, SILENT_MAX), (denies, DENIED_MAX)])
def test_live_orchestrator_without_the_lease_is_replaced(answer: Answer, times: int) -> None:
    one = TakeoverDriver(HEIRS[0])
    one.run(60.0, answer)
    assert one.taken_at()[0] == pytest.approx(LEASE_POLL_S * times)


def test_one_reply_resets_the_timeouts() -> None:
    one = TakeoverDriver(HEIRS[0])
    for turn in range(50):
        answer = holds if turn % SILENT_MAX == SILENT_MAX - 1 else is_silent
        one.run(LEASE_POLL_S * (turn + 1), answer)
    assert one.taken_at() == []


def test_slow_orchestrator_keeps_the_network_after_a_few_takeovers() -> None:
    def answers_late(asked: CallHost) -> HostReplied | HostFailed:
        return holds(asked) if asked.timeout_s > 5.0 else is_silent(asked)

    one = TakeoverDriver(HEIRS[0])
    for term in range(4, 10):
        one.run(one.now + LEASE_POLL_S * SILENT_MAX, answers_late)
        one.feed(known(term, OLD, PEERS))
    assert len(one.taken_at()) == 2
    one.run(one.now + RESET_AFTER_S)
    assert one.done[-1][1].timeout_s == LEASE_TIMEOUT_S


def test_newer_claim_cancels_the_takeover() -> None:
    one = TakeoverDriver(HEIRS[2])
    one.feed(Alive(tuple(HEIRS)))
    one.feed(known(4, HEIRS[0], tuple(sorted(HEIRS))))
    one.run(600.0)
    assert one.taken_at() == []
    one.feed(known(3, OLD, tuple(PEERS)))  # an older one changes nothing
    one.run(1200.0)
    assert one.taken_at() == []


def test_orchestrator_that_returns_in_time_keeps_its_network() -> None:
    one = TakeoverDriver(HEIRS[2])
    one.feed(Alive(tuple(HEIRS)))
    one.run(TURN_S)
    one.feed(Alive(tuple(PEERS)))
    one.run(600.0)
    assert one.taken_at() == []


def test_unseen_orchestrator_gets_a_grace_period() -> None:
    core = LeaderTakeover(HEIRS[0])
    core.handle(known(3, OLD, tuple(PEERS)), 0.0)
    assert core.deadline() == UNSEEN_GRACE_S
    assert core.handle(Tick(), UNSEEN_GRACE_S - 0.1) == []
    core.handle(Alive(tuple(PEERS)), UNSEEN_GRACE_S - 0.1)
    assert not any(isinstance(effect, TakeOver) for effect in core.handle(Tick(), UNSEEN_GRACE_S))
    alone = LeaderTakeover(HEIRS[0])
    alone.handle(known(3, OLD, tuple(PEERS)), 0.0)
    assert any(isinstance(effect, TakeOver) for effect in alone.handle(Tick(), UNSEEN_GRACE_S))


@pytest.mark.parametrize(
    ("late_s", "grace_s"), [(1.0, DEPARTED_GRACE_S), (DEPARTED_S, UNSEEN_GRACE_S)]
)
def test_late_claim_of_a_departed_orchestrator(late_s: float, grace_s: float) -> None:
    """After a long absence, it has more probably come back than claimed before it left."""
    one = TakeoverDriver(HEIRS[0])
    one.feed(Alive(tuple(HEIRS)))
    one.now = late_s
    one.feed(known(4, OLD, tuple(PEERS)))
    one.run(late_s + UNSEEN_GRACE_S)
    assert one.taken_at() == [0.0, late_s + grace_s]


def test_failed_takeover_is_retried() -> None:
    one = TakeoverDriver(HEIRS[0])
    one.feed(Alive(tuple(HEIRS)))
    one.feed(Failed(NETWORK))
    one.run(5.0)
    assert len(one.taken_at()) == 2  # once more after its turn
    one.run(5.0 + 2 * TAKEOVER_S)
    assert len(one.taken_at()) == 4


def test_closed_network_is_not_taken_over() -> None:
    for news in (Forget(NETWORK), known(3, OLD, PEERS, closed=True)):
        one = TakeoverDriver(HEIRS[0])
        one.feed(news)
        one.feed(Alive(tuple(HEIRS)))
        one.run(600.0)
        assert one.taken_at() == []


def test_restarted_orchestrator_takes_its_own_network_over() -> None:
    one = TakeoverDriver(OLD)
    one.run(60.0, denies)
    assert one.taken_at()  # the log names this node, but it orchestrates nothing


def test_only_granted_peers_are_candidates() -> None:
    assert known(1, "", ["c", "a"], ["b", "a"]).candidates == ("a", "b", "c")
    assert known(1, "", ["c", "a"], ["b"], orchestrators=["b", "x"]).candidates == ("b",)


@pytest.mark.parametrize("seed", range(20))
def test_with_equal_views_one_candidate_acts_and_stops_the_others(seed: int) -> None:
    rng = random.Random(seed)
    alive = tuple(sorted(rng.sample(HEIRS, rng.randint(1, len(HEIRS)))))
    cores = {peer: TakeoverDriver(peer) for peer in alive}
    took: dict[str, None] = {}
    for one in cores.values():
        one.feed(Alive(alive))
    for tenth in range(200):
        for peer, one in cores.items():
            one.run(tenth / 10)
            if one.taken_at() and peer not in took:
                took[peer] = None
                for other in cores.values():
                    other.feed(known(4, peer, alive))
    assert list(took) == [min(alive, key=PEERS.index)]
    assert len(cores[next(iter(took))].taken_at()) == 1
