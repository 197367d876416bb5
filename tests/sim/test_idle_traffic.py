"""An idle volunteer's traffic is under 2 kB/s, whatever the number of networks and members.

Membership and the DHT run apart, in virtual time, since the DHT's timers need hours. The row `idle`
of `make bench` measures real nodes.
"""

import asyncio
from dataclasses import replace
from functools import cache

import pytest
from communities import GOVERNOR, amended, new_community
from dht_samples import manifest

from p2pnet.community.policies import service_policy
from p2pnet.community.policies.community_policy import CommunityFollower
from p2pnet.community.policies.service_file import Pin
from p2pnet.dht import maintenance
from p2pnet.gossip import local_member
from p2pnet.gossip.timings import GossipConfig
from p2pnet.node.event_bus import EventBus
from p2pnet.orchestrator.controller_shell import SETTLED_TTL_S_MAX
from p2pnet.records.keyspace import name_key
from p2pnet.records.manifest import network_id_of
from p2pnet.records.record import NETWORK, OwnRecords
from p2pnet.sim.community.members import _Dht
from p2pnet.sim.swarm_builder import converged_swarm, fill_routing_tables
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.environment.machine import WALL_MS
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes import gossip_node
from p2pnet.testing.nodes.dht_node import DhtNode
from p2pnet.v1.records_pb2 import NetworkRecord

BYTES_PER_S_MAX = 2000
FRAMING_BYTES = 32  # of a message: yamux, Noise and the lengths
HANDSHAKE_BYTES = 1500  # of a connection: Noise, multistream-select and identify
RECORD_BYTES = 900  # that a real member record has more than a simulated one
HOUR_S = 3600.0


def bytes_per_s(world, machines, seconds):
    """The mean traffic of these machines in the next seconds, in both directions together."""
    total, chosen, wire = 0, {machine.peer_id for machine in machines}, world.wire
    request = wire.request

    def counted(sender, peer_id, protocol, message, *, done, **options):
        def count(payload, extra_bytes=0):
            nonlocal total
            size = 0 if payload is None else sender.programs[protocol].size_bytes(payload)
            ends = (sender.peer_id in chosen) + (peer_id in chosen)
            total += ends * (size + FRAMING_BYTES + extra_bytes)

        def answered(reply, who):
            count(reply)
            done(reply, who)

        count(message, 0 if peer_id in sender.connections else HANDSHAKE_BYTES)
        request(sender, peer_id, protocol, message, done=answered, **options)

    wire.request = counted
    world.run_for(seconds)
    return total / seconds / len(machines)


@cache
def membership_bytes_per_s(members):
    describe, world, idle_s = gossip_node._description, World(7), GossipConfig().idle_sync_s
    with pytest.MonkeyPatch.context() as patch:
        padding = {"grpc_certificate": bytes(RECORD_BYTES)}
        patch.setattr(gossip_node, "_description", lambda m: replace(describe(m), **padding))
        peers = converged_swarm(world, members, dht=False)
    for peer in peers:  # as in a long-running swarm, whose members rarely announce a coordinate
        peer.gossip.core._local._slower = slower = local_member._SLOWER_MAX
        peer.gossip.core._local._coordinate_at = world.rng.uniform(0, slower * members)
    world.run_for(idle_s)
    return bytes_per_s(world, world.machines, idle_s + 10)


def network_record(machine, records, number):
    grant = manifest(machine.peer_id, owner=GOVERNOR, name=f"job-{number}")
    body = NetworkRecord(
        network_id=network_id_of(grant), name=f"job-{number}", manifest=grant, term=1,
        orchestrator=machine.peer_id,
    ).SerializeToString(deterministic=True)  # fmt: skip
    return lambda: records.sign(
        name_key(f"job-{number}"), NETWORK, term=1, ttl_s=SETTLED_TTL_S_MAX,
        now_ms=machine.wall_ms, body=body,
    )  # fmt: skip


async def follow(policy, first_s):
    await asyncio.sleep(first_s)
    while True:
        await policy.refresh()
        await asyncio.sleep(policy.next_pause_s())


def dht_bytes_per_s(members, releases, seconds=HOUR_S):
    """The DHT of a long-running community, with a charter and two networks for each release."""
    world, errors = World(7), []
    trusted, *volunteers = machines = [world.machine() for _ in range(members)]
    charters = [new_community([trusted.peer_id], now_ms=WALL_MS)]
    for number in range(releases):
        charters.append(amended(charters[-1], verifiers=2 + number % 2))
    nodes = [DhtNode(machine) for machine in machines]
    dhts = [_Dht(node) for node in nodes]
    fill_routing_tables(nodes)
    for machine, node, dht in zip(machines, nodes, dhts, strict=True):
        dht.policy, dht.addrs_of = lambda: charters[-1], lambda peer: world.by_id[peer].addrs
        for each in charters:
            dht.lists.known.add(each.charter.signed)
        policy = CommunityFollower(Pin(charters[0].community_id), dht, EventBus(None), world.rng)
        policy._pause_s = service_policy.VOLUNTEER_REFRESH_S_MAX
        first_s = 0 if machine is trusted else world.rng.uniform(0, policy._pause_s)
        ProcessLoop(machine, errors).create_task(follow(policy, first_s))
        upkeep = node.core._upkeep
        upkeep._refresh_s, upkeep._table_size = maintenance.REFRESH_S, len(node.core.local.table)
        upkeep._refresh_at = machine.now + world.rng.uniform(0, maintenance.REFRESH_S)
        for bucket in node.core.local.table._buckets.values():
            bucket.touched_at = machine.now - maintenance.REFRESH_S
        node.seen(trusted.peer_id, trusted.addrs)  # starts its timer
    records = OwnRecords(trusted.key)
    for number in range(2 * releases):
        dhts[0].keep(name_key(f"job-{number}"), network_record(trusted, records, number))
    found = bytes_per_s(world, volunteers, seconds)
    assert len(nodes[0].core.local.store) >= 2 * releases
    assert not errors
    world.power_off()
    return found


@pytest.mark.more
def test_releases_and_networks_cost_a_volunteer_nothing():
    few, many = (dht_bytes_per_s(4, releases) for releases in (1, 50))
    assert many < 1.1 * few
    assert many + membership_bytes_per_s(4) < BYTES_PER_S_MAX


def test_idle_mutant_whose_volunteers_store_all_records(monkeypatch):
    monkeypatch.setattr("p2pnet.dht.extra_holders.ExtraHolders.shared", lambda _, held: held)
    assert dht_bytes_per_s(4, 50, HOUR_S / 4) > 5 * dht_bytes_per_s(4, 1, HOUR_S / 4)


@pytest.mark.parametrize(
    "members",
    [pytest.param(20, marks=pytest.mark.more), pytest.param(1000, marks=pytest.mark.release)],
)
def test_more_members_do_not_exceed_the_goal(members):
    gossip, dht = membership_bytes_per_s(members), dht_bytes_per_s(members, 2, HOUR_S / 6)
    print(f"{members} members: gossip {gossip:.0f} B/s, DHT {dht:.0f} B/s")  # noqa: T201
    assert gossip + dht < BYTES_PER_S_MAX
