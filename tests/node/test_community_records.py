"""Strangers cannot hide a community's DHT records, displace them, or fill its members' disks."""

import random
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from communities import GOVERNOR, amended, new_community
from dht_samples import WALL_MS, keypair, manifest, network_record
from memory_network import MemoryFabric

from p2pnet.dht import snapshot
from p2pnet.dht.extra_holders import ExtraHolders
from p2pnet.dht.wire import Kind, Message
from p2pnet.gossip.statements import Capabilities
from p2pnet.net.network import PeerInfo
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.records import charter as charters
from p2pnet.records import display_names
from p2pnet.records.community import Community
from p2pnet.records.credentials import revocations_id
from p2pnet.records.keyspace import by_distance, name_key, service_key
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.records.proposals import board_id, open_list_or_proposal, ranks_by_key
from p2pnet.records.record import AUTHORS_MAX, SERVICE, OwnRecords, serialise_set
from p2pnet.records.service import REVOKED, make_payload, sign
from p2pnet.records.validators import open_record
from p2pnet.v1.records_pb2 import SignedService

pytestmark = pytest.mark.runs_on("virtual trio")

NAME_KEY = name_key("digits")
KEYS = {key.peer_id: key for key in map(keypair, range(16))}
# The members are the farthest from the key, and all others withhold records.
*SYBILS, MEMBER, READER, SECOND, TRUSTED = by_distance(NAME_KEY, KEYS)
CLUB = new_community([TRUSTED, SECOND], now_ms=WALL_MS)
CHARTER_KEY = service_key(CLUB.community_id)
BOARD_KEY = service_key(board_id(CLUB.community_id))


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    """Virtual time would run on while a thread writes a file."""

    async def run_sync(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


def wall_ms():
    return WALL_MS + round(trio.current_time() * 1000)


def addrs_of(peer_id):
    return (f"/ip4/127.0.0.1/tcp/{4000 + list(KEYS).index(peer_id)}",)


def new_node(peer_id, community=CLUB, directory=None, fabric=None):
    network = (fabric or MemoryFabric()).network(KEYS[peer_id], *addrs_of(peer_id))
    dht = NodeDht(
        network, rng=random.Random(peer_id), keypair=KEYS[peer_id], directory=directory,
        now=trio.current_time, wall_ms=wall_ms,
    )  # fmt: skip
    dht.policy, dht.addrs_of = lambda: community or SWARM_POLICY, addrs_of
    if community is not None and community.charter is not None:
        dht.lists.known.add(community.charter.signed)
    return dht


@asynccontextmanager
async def eclipsed(community, reader=None):
    fabric = MemoryFabric()
    nodes = {peer: new_node(peer, None, fabric=fabric) for peer in SYBILS}
    for sybil in nodes.values():
        sybil._core.local.extra = ExtraHolders(complete=lambda key, held: [])
    for peer in (TRUSTED, SECOND, MEMBER, READER):
        nodes[peer] = new_node(peer, (peer == READER and reader) or community, fabric=fabric)
    async with trio.open_nursery() as nursery:
        for peer, dht in nodes.items():
            await nursery.start(dht.run)
            for sybil in SYBILS if peer not in SYBILS else ():
                await dht.meet(sybil, addrs_of(sybil))
        yield nodes
        nursery.cancel_scope.cancel()


def network_of(author, community=CLUB.community_id):
    """The record of a network "digits", by its orchestrator."""
    grant = manifest(author.peer_id, owner=author, community=community)
    return network_record(grant, author=author, orchestrator=author.peer_id)


def proposal(by=GOVERNOR, at_ms=WALL_MS + 1, of=CLUB):
    """A proposal that lacks the signature of the governor whom it adds."""
    newcomer = keypair(99) if by is GOVERNOR else by
    changes = charters.Changes(add=(newcomer.public_key,), threshold=2)
    payload = charters.next_manifest(
        of.charter.payload, changes, proposer=by.public_key, now_ms=at_ms
    ).SerializeToString(deterministic=True)
    return SignedService(payload=payload, signatures=[sign(payload, by)])


def carrying(signed, author, key=None):
    ranks = ranks_by_key(open_list_or_proposal(signed))
    key = key or next(iter(ranks))
    body = signed.SerializeToString(deterministic=True)
    return key, OwnRecords(author).sign(
        key, SERVICE, term=ranks[key], ttl_s=3600, now_ms=wall_ms(), body=body
    )


def put(dht, key, signed, subnet=1, age_s=0.0):
    """A stranger's write."""
    record = replace(open_record(signed, key, wall_ms()), age_s=age_s)
    message, addr = Message(Kind.PUT_VALUE, key, serialise_set([record])), f"/ip4/9.9.{subnet}.1"
    dht._core.local.answer(SYBILS[0], message, trio.current_time(), wall_ms(), f"{addr}/tcp/1")
    dht._core.check(full=True)


def get(dht, key):
    """A stranger's read."""
    local = dht._core.local
    reply = local.answer(SYBILS[0], Message(Kind.GET_VALUE, key), trio.current_time(), wall_ms())
    return local.open(key, reply.value, wall_ms())


@pytest.mark.parametrize("community", [CLUB, None], ids=["community", "plain swarm"])
async def test_the_peers_nearest_to_a_key_cannot_hide_its_records(community):
    async with eclipsed(community) as nodes:
        await nodes[TRUSTED].put(network_of(KEYS[TRUSTED]))
        await nodes[MEMBER].publish(NAME_KEY, lambda: network_of(KEYS[MEMBER]))
        authors = [record.author for record in await nodes[READER].get(NAME_KEY)]
        assert authors == ([TRUSTED, MEMBER] if community else [])


@pytest.mark.parametrize("members", [3, 1])
async def test_a_visitor_without_the_link_asks_the_hosts_if_most_peers_are_members(members):
    async with eclipsed(CLUB) as nodes:
        await nodes[TRUSTED].put(network_of(KEYS[TRUSTED]))
        offers = dict.fromkeys(SYBILS[:2], Capabilities())
        for peer in (TRUSTED, SECOND, MEMBER)[:members]:
            offers[peer] = Capabilities(community=CLUB.community_id, vnodes=int(peer == TRUSTED))
        nodes[READER].policy, nodes[READER].offers = lambda: SWARM_POLICY, lambda: offers
        await trio.sleep(1)
        found = [record.author for record in await nodes[READER].get(NAME_KEY)]
        assert found == [TRUSTED] * (members == 3)


async def test_one_trusted_node_suffices():
    async with eclipsed(CLUB) as nodes:
        await nodes[TRUSTED].put(network_of(KEYS[TRUSTED]))
        nodes[READER].addrs_of = lambda peer: addrs_of(peer) if peer == SECOND else ()
        nodes[TRUSTED]._nursery.cancel_scope.cancel()
        assert [record.author for record in await nodes[READER].get(NAME_KEY)] == [TRUSTED]


async def test_a_newcomer_asks_the_addresses_of_its_link_for_the_charter():
    async with eclipsed(CLUB, reader=Community(CLUB.community_id)) as nodes:
        nodes[READER].first_peers = [PeerInfo(MEMBER, addrs_of(MEMBER))]
        assert nodes[READER].extra_holders() == nodes[READER].first_peers
        found = await nodes[READER].get(CHARTER_KEY)
        assert CLUB.charter.signed in [record.content for record in found]


async def test_one_trusted_node_serves_all_proposals_and_revocations():
    payload = make_payload(REVOKED, 1, [GOVERNOR.public_key], version=1, owners=[bytes(32)])
    revocations = SignedService(payload=payload, signatures=[sign(payload, GOVERNOR)])
    proposals = [proposal(at_ms=WALL_MS + 2), proposal()]
    async with eclipsed(CLUB) as nodes:
        for signed in (*proposals, revocations):
            await nodes[MEMBER].lists.publish(signed)
        nodes[MEMBER]._nursery.cancel_scope.cancel()
        for key, expected in (
            (BOARD_KEY, proposals),
            (service_key(revocations_id(GOVERNOR.peer_id)), [revocations]),
        ):
            found = [record.content for record in await nodes[READER].get(key)]
            assert all(signed in found for signed in expected)


async def test_strangers_displace_no_record_of_a_trusted_node():
    dht = new_node(SECOND)
    dht._core.local.store.records_max = AUTHORS_MAX + 4
    flood = [network_of(keypair(100 + n)) for n in range(2 * AUTHORS_MAX)]
    for subnet, signed in enumerate(flood[:AUTHORS_MAX]):
        put(dht, NAME_KEY, signed, subnet)
    put(dht, NAME_KEY, network_of(KEYS[TRUSTED]), age_s=59)
    for subnet, signed in enumerate(flood):
        put(dht, NAME_KEY, signed, 100 + subnet)
        name = display_names.choose(keypair(100 + subnet), "x", WALL_MS)
        put(dht, *carrying(name, keypair(100)), subnet)
    await trio.sleep(30)
    assert get(dht, NAME_KEY)[0].author == TRUSTED


async def test_copies_of_an_old_charter_do_not_keep_out_the_new_one():
    dht, newer = new_node(TRUSTED), amended(CLUB, verifiers=3).charter.signed
    for subnet in range(AUTHORS_MAX):
        put(dht, *carrying(CLUB.charter.signed, keypair(100 + subnet), CHARTER_KEY), subnet)
    put(dht, *carrying(newer, KEYS[MEMBER], CHARTER_KEY), subnet=200)
    assert newer in [record.content for record in get(dht, CHARTER_KEY)]


@pytest.mark.parametrize("community", [CLUB, None], ids=["community", "plain swarm"])
async def test_a_member_writes_nothing_of_strangers_to_its_disk(tmp_path, community):
    dht, stranger = new_node(MEMBER, community, tmp_path), keypair(100)
    await dht.lists.save()
    before = sorted(tmp_path.iterdir())
    impostor = charters.next_manifest(
        new_community([stranger.peer_id], stranger).charter.payload, charters.Changes(),
        proposer=stranger.public_key, now_ms=WALL_MS + 1,
    )  # fmt: skip
    impostor.charter.community.id = CLUB.community_id
    payload = impostor.SerializeToString(deterministic=True)
    for signed in (
        display_names.choose(stranger, "x", WALL_MS),
        SignedService(payload=payload, signatures=[sign(payload, stranger)]),
        proposal(by=stranger),
    ):
        put(dht, *carrying(signed, stranger))
    put(dht, NAME_KEY, network_of(stranger))
    assert get(dht, NAME_KEY)  # it still serves them from memory
    await dht.lists.save()
    assert (sorted(tmp_path.iterdir()) == before) == (not dht.held().records) == bool(community)


async def test_a_strangers_proposal_is_not_shown():
    async with eclipsed(CLUB) as nodes:
        put(nodes[TRUSTED], *carrying(proposal(by=keypair(100)), keypair(100)))
        assert get(nodes[TRUSTED], BOARD_KEY)
        assert await nodes[READER].get(BOARD_KEY) == []


async def test_a_trusted_node_has_the_records_after_a_restart(tmp_path):
    dht = new_node(SECOND, directory=tmp_path)
    put(dht, NAME_KEY, network_of(KEYS[TRUSTED]))
    put(dht, *carrying(proposal(), KEYS[MEMBER]))
    await dht.lists.save()
    saved = snapshot.serialise(dht.held(), wall_ms())

    again = new_node(SECOND, directory=tmp_path)
    for part in snapshot.parse(saved, wall_ms, open_record):
        again.restore(part)
    assert [record.pinned for record, _ in again.held().records] == [True]
    assert [record.author for record in get(again, NAME_KEY)] == [TRUSTED]
    assert [record.content for record in get(again, BOARD_KEY)] == [proposal()]
