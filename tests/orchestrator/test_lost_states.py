"""States of a commit that hosts cannot find: lost, or stored only on offline peers."""

from __future__ import annotations

from collections.abc import Sequence

from controller_rig import A, B, C, D
from memory_wire import keypair_of
from replicas_rig import ALONE, Swarm, primary

from p2pnet.log.new_entries import new_access
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import Phase
from p2pnet.orchestrator.lost_states import CONFIRM_LOSS_S, LostStates
from p2pnet.records.access import Access


def train_until(swarm: Swarm, steps: int, committed: int) -> None:
    swarm.steps(swarm.core.network.committed_step + 1, steps)
    assert swarm.core.network.committed_step == committed


def test_lost_states_roll_back_one_commit_and_are_reported() -> None:
    swarm = Swarm(graph=ALONE)
    swarm.begin()
    train_until(swarm, 10, 10)
    train_until(swarm, 20, 20)
    swarm.lost_step = 20
    swarm.dies(primary(swarm))
    swarm.run(swarm.now + CONFIRM_LOSS_S / 2)
    assert swarm.core.network.committed_step == 20  # the states may reappear soon
    swarm.run(swarm.now + CONFIRM_LOSS_S)
    rolled = [note for note in swarm.effects_of(m.EmitEvent) if note.event == "rolled_back"]
    assert [note.fields["step"] for note in rolled] == [10]
    assert "fc1 is nowhere to be had" in str(rolled[0].fields["reason"])
    assert [event.step for event in swarm.notified("committed")] == [
        10,
        20,
    ]  # a rollback is not a commit
    assert swarm.core.network.committed_step == 10
    assert swarm.entries()[-1].claim.from_step == 10
    swarm.lost_step = -1
    assert swarm.core.network.phase is Phase.READY
    assert "back to step 10" in swarm.core.network.detail
    assert swarm.notified("ready")[-1].step == 10
    train_until(swarm, 20, 20)  # repeated
    assert "back to" not in swarm.core.network.detail


def test_without_an_earlier_commit_the_network_waits_for_a_holder() -> None:
    swarm = Swarm(graph=ALONE)
    swarm.begin()
    swarm.lost_step = 0
    swarm.dies(primary(swarm))
    swarm.run(swarm.now + 600.0)
    assert swarm.core.network.state == "lost"
    assert "fc1" in swarm.core.network.detail
    assert swarm.notified("refused")
    assert len(swarm.entries()) < 6  # and it makes no further claims
    swarm.feed(m.FeederConnected(2, D))
    assert len(swarm.notified("refused")) == 2


def test_states_that_reappear_in_time_cause_no_rollback() -> None:
    swarm = Swarm(graph=ALONE)
    swarm.begin()
    train_until(swarm, 10, 10)
    train_until(swarm, 20, 20)
    swarm.lost_step = 20
    swarm.dies(primary(swarm))
    swarm.run(swarm.now + CONFIRM_LOSS_S / 2)
    swarm.lost_step = -1
    swarm.run(swarm.now + CONFIRM_LOSS_S)
    assert swarm.core.network.phase is Phase.READY
    assert swarm.notified("ready")[-1].step == 20
    assert not any(entry.claim.from_step for entry in swarm.entries())


def with_offline_holders(holders: Sequence[str]) -> Swarm:
    """Hosts cannot find states of the last commit, whose holders are still offline."""
    swarm = Swarm((A, B, C), graph=ALONE)
    swarm.holders = tuple(holders)
    swarm.begin()
    train_until(swarm, 10, 10)
    train_until(swarm, 20, 20)
    swarm.lost_step = 20
    for peer in holders:
        swarm.alive.remove(peer)
        swarm.feed(m.MemberGone(peer, "has failed"))
    swarm.dies(primary(swarm))
    return swarm


def comes_back(swarm: Swarm, peer: str) -> None:
    swarm.alive.append(peer)
    swarm.feed(m.MemberJoined(peer))
    swarm.run(swarm.now + 1.0)


def test_offline_holders_are_awaited_indefinitely() -> None:
    swarm = with_offline_holders([D])
    network, entries = swarm.core.network, len(swarm.entries())
    swarm.run(swarm.now + 12 * 3600.0)
    assert (network.state, network.committed_step) == ("waiting", 20)
    assert list(swarm.core.status().waits_for) == [D]
    assert "p2pnet revert" in network.detail
    assert len(swarm.entries()) <= entries + 1  # it makes no further claims
    swarm.lost_step = -1
    comes_back(swarm, D)
    assert network.phase is Phase.READY
    assert swarm.notified("ready")[-1].step == 20
    assert not swarm.core.status().waits_for


def test_holder_that_returns_without_the_states_ends_the_wait() -> None:
    swarm = with_offline_holders([D])
    swarm.run(swarm.now + 3600.0)
    comes_back(swarm, D)
    swarm.run(swarm.now + 3 * CONFIRM_LOSS_S)
    assert swarm.core.network.phase is Phase.READY
    assert swarm.core.network.committed_step == 10


def test_owner_may_revert_before_the_holders_return() -> None:
    swarm = with_offline_holders([D])
    swarm.run(swarm.now + 3600.0)
    owner, network = keypair_of("owner"), swarm.core.network
    terms = new_access(owner, network.network_id, Access(), 1, revert_to=10)
    swarm.feed(m.StatementRequested(9, "access", terms))
    swarm.run(swarm.now + 1.0)
    assert (network.phase, network.committed_step) == (Phase.READY, 10)
    assert [answer.refusal for answer in swarm.effects_of(m.Answer)] == [None]


def test_states_count_as_lost_after_two_attempts_some_time_apart() -> None:
    lost = LostStates()
    lost.reported(20, 3, "fc1", 100.0)
    assert lost.wait_s(20, 100.0) == CONFIRM_LOSS_S
    assert not lost.certain(20, 100.0 + CONFIRM_LOSS_S)  # one attempt is never enough
    lost.reported(20, 4, "fc1", 101.0)
    assert not lost.certain(20, 101.0)
    assert lost.certain(20, 100.0 + CONFIRM_LOSS_S)
    assert not lost.certain(30, 100.0 + CONFIRM_LOSS_S)
    assert lost.wait_s(20, 100.0 + CONFIRM_LOSS_S) == 0.0
    lost.reported(30, 5, "fc1", 200.0)  # another commit resets the count
    assert not lost.certain(20, 300.0)
    assert not lost.certain(30, 300.0)
