"""The controller's core alone, with event sequences that a whole swarm rarely produces."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from controller_rig import GRAPH, KEYS, NAMES, A, B, C, D, SingleController, manifest, member
from memory_wire import keypair_of

from p2pnet.base.core import Tick
from p2pnet.base.keys import MANIFEST
from p2pnet.hops.refusals import STILL_STORING
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_access, new_cancellation, new_claim
from p2pnet.log.replication.quorum import LOG_REPLICAS
from p2pnet.log.timings import IDLE_HEARTBEAT_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import Controller
from p2pnet.orchestrator.controller_state import Phase
from p2pnet.orchestrator.heartbeats import HEARTBEAT_TIMEOUT_S, IDLE_AFTER_S
from p2pnet.orchestrator.host_health import HEARTBEATS_MISSED_MAX
from p2pnet.orchestrator.migrations import MORE_LOG_REPLICAS_S
from p2pnet.orchestrator.requests import SNAPSHOT_S
from p2pnet.orchestrator.training.snapshots import copies_of
from p2pnet.records.access import Access
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, records_pb2, vnode_pb2
from p2pnet.v1.pnode_pb2 import DropRequest, HeartbeatRequest


def ready(**fields: Any) -> SingleController:
    one = SingleController(**fields)
    one.feed(m.Begin("submitted"))
    assert one.core.network.phase is Phase.READY
    return one


def test_first_claim_has_all_that_a_successor_needs() -> None:
    one = ready()
    [entry] = one.entries()
    assert entry.claim.genesis.graph == GRAPH.to_json()
    assert [entry.claim.hosts[entry.claim.placement[v]] for v in GRAPH.vnodes()] == [
        one.core.network.placement[v] for v in GRAPH.vnodes()
    ]


def test_dead_log_replica_is_replaced_although_a_plan_lists_it_as_alive() -> None:
    one = ready(hosts=(B, D))
    [entry] = one.entries()
    assert B in entry.log_replicas
    one.hosts.remove(B)
    one.feed(m.MemberGone(B, "has failed"))  # `one.alive`, which plans use, lags behind
    assert one.core.network.phase is Phase.READY
    assert B not in one.entries()[-1].log_replicas
    one.feed(m.MemberJoined(B))
    one.hosts = [C]
    one.feed(m.MemberGone(D, "has failed"))
    assert D not in one.entries()[-1].log_replicas


def test_owner_limits_are_enforced_and_reported() -> None:
    one = ready(limits=records_pb2.Limits(claims_max=1))
    one.hosts = [A, C]
    one.feed(m.HostLeaving(7, B))
    [answer] = one.effects_of(m.Answer)
    assert "no more claims" in answer.refusal.detail
    assert one.core.network.phase is Phase.READY  # and the network stays where it is
    one.feed(m.MemberGone(B, "has failed"))
    assert one.core.network.phase is Phase.WAITING
    assert "allows 1 claims" in one.core.network.detail
    assert not one.effects_of(m.Stopped)


def test_without_a_grant_nothing_is_claimed() -> None:
    owner = keypair_of("owner")
    body = records_pb2.Manifest.FromString(manifest().payload)
    body.any_orchestrator = False
    body.orchestrators.append(B)
    one = SingleController()
    one.manifest = owner.sign(MANIFEST, body.SerializeToString(deterministic=True))
    one.core = Controller(KEYS[A], History(network_id_of(one.manifest)), one.manifest, GRAPH)
    one.feed(m.Begin("submitted"))
    [over] = one.effects_of(m.Stopped)
    assert "does not let" in over.reason
    assert not one.effects_of(m.Append)


@pytest.mark.parametrize("code", ["BUSY", "NO_MEMORY"])
def test_refusing_host_is_retried_with_backoff(code: str) -> None:
    one = SingleController(hosts=(B,))
    one.refuses[B] = common_pb2.RefusalCode.Value(f"REFUSAL_CODE_{code}")
    one.feed(m.Begin("submitted"))
    one.run(3600.0)
    assert len(one.entries()) < 80  # each attempt adds a log entry
    one.refuses.clear()
    one.run(3600.0 + 1000.0)
    assert one.core.network.phase is Phase.READY


def test_host_that_is_busy_twice_is_excluded() -> None:
    """A host that cannot read the network's log always answers BUSY."""
    one = SingleController(hosts=(B, C))
    one.refuses[B] = common_pb2.REFUSAL_CODE_BUSY
    one.feed(m.Begin("submitted"))
    one.run(60.0)
    assert one.core.network.phase is Phase.READY
    assert one.core.network.current_hosts == (C,)


def test_hosts_of_a_failed_allocation_are_probed_for_memory() -> None:
    one = SingleController(hosts=(B, C))
    one.refuses[C] = common_pb2.REFUSAL_CODE_NO_MEMORY
    one.feed(m.Begin("submitted"))
    one.run(100.0)
    assert [plan.probe for plan in one.effects_of(m.MakePlan)][:2] == [(), (B,)]


def test_unwritable_log_only_ends_the_lease() -> None:
    one = ready()
    assert one.core.holds(one.now)
    one.log_answers = False
    one.hosts = [A, C]
    one.feed(m.MemberGone(B, "has failed"))
    one.run(100.0)
    assert not one.core.holds(one.now)
    one.log_answers = True
    one.run(200.0)
    assert one.core.holds(one.now)
    assert one.core.network.phase is Phase.READY


def test_controller_waits_for_a_lost_quorum() -> None:
    one = ready(hosts=(A, D))
    one.log_answers = False
    log_replicas = one.core.network.history.log_replicas
    gone = [peer for peer in log_replicas if peer not in (A, D)][: len(log_replicas) // 2 + 1]
    for peer in gone:
        one.alive.remove(peer)
        one.feed(m.MemberGone(peer, "has failed"))
    one.run(300.0)
    assert one.core.network.phase is Phase.READY  # hosts keep serving meanwhile
    assert len(one.asked(HeartbeatRequest)) > 200
    one.log_answers = True
    one.alive.append(gone[0])
    one.feed(m.MemberJoined(gone[0]))
    one.run(400.0)
    assert len(one.entries()) == 2
    assert not {*gone[1:]} & {*one.entries()[-1].log_replicas}


def test_idle_network_adds_log_replicas_when_peers_join() -> None:
    one = SingleController()
    one.alive = [A, B, C]
    one.feed(m.Begin("submitted"))
    for peer in list(NAMES.values())[3:]:
        one.alive.append(peer)
        one.feed(m.MemberJoined(peer, member(peer)))
    one.run(one.now + MORE_LOG_REPLICAS_S - 1)
    assert [len(entry.log_replicas) for entry in one.entries()] == [
        3
    ]  # the new peers may leave again
    one.run(one.now + 10 * MORE_LOG_REPLICAS_S)
    assert [len(entry.log_replicas) for entry in one.entries()] == [3, LOG_REPLICAS]
    assert one.core.network.phase is Phase.READY


def test_each_host_copies_its_states_to_other_peers() -> None:
    one = ready(hosts=(A, B, C))
    one.feed(m.HostLeaving(1, D), m.SnapshotRequested(2))
    copies = {call.host: tuple(call.request.copy_to) for call in one.asked(vnode_pb2.SaveRequest)}
    assert sorted(copies) == sorted((A, B, C))
    assert len({*copies.values()}) > 1
    for host, peers in copies.items():
        assert len({*peers} - {host, D}) == copies_of(0)


def test_idle_network_sends_few_heartbeats() -> None:
    one = ready(hosts=(A, D))
    one.run(one.now + IDLE_AFTER_S)
    before = len(one.asked(HeartbeatRequest))
    assert before >= 2 * (IDLE_AFTER_S - 2)
    one.run(one.now + 100.0)
    assert len(one.asked(HeartbeatRequest)) - before <= 2 * (100 / IDLE_HEARTBEAT_S + 1)
    one.feed(m.FeederConnected(1, B))
    one.run(one.now + IDLE_HEARTBEAT_S)
    before = len(one.asked(HeartbeatRequest))
    one.run(one.now + 10.0)
    assert len(one.asked(HeartbeatRequest)) - before >= 2 * 9, "somebody trains it"


def test_a_host_that_has_missed_heartbeats_gets_longer_timeouts() -> None:
    one = ready(hosts=(A, D))
    one.run(one.now + 2.0)
    heartbeats = {call.host: call for call in one.asked(HeartbeatRequest)}
    for _ in range(HEARTBEATS_MISSED_MAX):
        one.feed(m.HostFailed(heartbeats[D], "no answer in time"))
    one.run(one.now + 60.0)
    timeouts = {call.host: call.timeout_s for call in one.asked(HeartbeatRequest)}
    assert timeouts == {A: HEARTBEAT_TIMEOUT_S, D: 2 * HEARTBEAT_TIMEOUT_S}


def test_every_request_is_answered_when_the_controller_stops() -> None:
    one = ready()
    one.log_answers = False
    one.feed(m.SnapshotRequested(1), m.Resign(2))
    other = History(one.core.network.network_id)
    other.extend(one.core.network.history.entries)
    claim = new_claim_of(other, D, one.manifest, one.core.network.placement)
    one.feed(m.LogRead((claim,)))
    if one.core.network.phase is not Phase.OVER:  # a pending append will reveal it
        one.feed(m.Appended(claim))
    assert one.core.network.phase is Phase.OVER
    assert {answer.ask for answer in one.effects_of(m.Answer)} == {1, 2}
    one.feed(m.SnapshotRequested(3), m.FeederConnected(4, B))
    assert one.effects_of(m.Answer)[-1].ask == 3
    assert one.effects_of(m.SendToFeeder)[-1].event.HasField("refused")


def request_to_log(kind: str, network_id: str) -> m.Request:
    owner = keypair_of("owner")
    if kind == "closing":
        return m.CancelRequested(1, new_cancellation(owner, network_id, "", 1))
    return m.StatementRequested(1, "access", new_access(owner, network_id, Access(), 1))


@pytest.mark.parametrize("kind", ["closing", "access"])
@pytest.mark.parametrize("claim", ["placed", "refused by its host", "not written"])
def test_a_request_that_arrives_during_a_claim_is_written_after_it(kind: str, claim: str) -> None:
    one = ready()
    answer = one.answer
    one.answer = lambda effect: None if isinstance(effect, m.Append) else answer(effect)
    one.hosts = [C]
    one.feed(m.MemberGone(B, "has failed"))
    assert one.core.network.phase is Phase.CLAIMING
    one.feed(request_to_log(kind, one.core.network.network_id))
    assert not one.effects_of(m.Answer)

    one.answer = answer
    if claim == "refused by its host":
        one.refuses[C] = common_pb2.REFUSAL_CODE_NO_MEMORY
    entry = one.effects_of(m.Append)[-1].entry
    one.feed(m.NotAppended("no majority") if claim == "not written" else m.Appended(entry))
    assert one.effects_of(m.Answer) == [m.Answer(1, None)]
    assert one.entries()[-1].HasField(kind)
    if (kind, claim) == ("closing", "placed"):
        assert C in [call.host for call in one.asked(DropRequest)]


def test_a_commit_that_times_out_in_a_recovery_may_be_asked_for_again() -> None:
    one = ready()
    one.answer = lambda effect: None  # the recovery takes long
    one.core.network.recover("it has failed", B)
    one.feed(m.SnapshotRequested(1))
    one.now += SNAPSHOT_S
    one.feed(Tick())
    [answer] = one.effects_of(m.Answer)
    assert answer.refusal.code == STILL_STORING
    assert answer.refusal.detail.startswith(f"{GRAPH.name} is recovering: its hosts are still")


def new_claim_of(
    history: History, peer: str, signed: common_pb2.Signed, placement: Mapping[str, str]
) -> common_pb2.Signed:
    return new_claim(
        history,
        KEYS[peer],
        signed,
        placement=placement,
        log_replicas=history.log_replicas,
        reason="I want it",
    )
