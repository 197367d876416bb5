"""A node's service: its manifest in the DHT and on disk, and the service file."""

from __future__ import annotations

import json
import logging
import random
import stat
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from memory_network import MemoryFabric

from p2pnet.base.keys import KeyPair
from p2pnet.base.versioned_files import HEAD_BYTES, seal
from p2pnet.community.policies import service_file
from p2pnet.community.policies import service_policy as shell
from p2pnet.community.policies.service_file import Pin
from p2pnet.community.policies.service_policy import ServiceFollower, publish_list
from p2pnet.errors import ForgedError, LocalError, UsageError
from p2pnet.node import list_store_shell
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.node.policy_source import load_source
from p2pnet.records import service as core
from p2pnet.records.keyspace import service_key
from p2pnet.records.record import SERVICE, make_record
from p2pnet.v1 import records_pb2

pytestmark = pytest.mark.runs_on("virtual trio")

WALL_MS = 1_800_000_000_000
GOVERNORS = sorted(
    (KeyPair.from_seed(bytes([n]) * 32) for n in (101, 102, 103)), key=lambda k: k.public_key
)
NODES = [KeyPair.from_seed(bytes([n]) * 32) for n in range(1, 4)]
STRANGER = KeyPair.from_seed(bytes([9]) * 32)
OWNER = STRANGER.public_key  # owns networks that no manifest lists by owner
KEYS = [governor.public_key for governor in GOVERNORS]
ID = core.service_id_of("club", 2, KEYS)
ONE, TWO = "1" * 32, "2" * 32
PIN = Pin(ID)


def signed(
    version: int, networks: Sequence[str], by: Sequence[KeyPair] = GOVERNORS[:2]
) -> records_pb2.SignedService:
    """Returns a manifest signed by two of three governors."""
    payload = core.make_payload("club", 2, KEYS, version=version, networks=networks)
    return records_pb2.SignedService(
        payload=payload, signatures=[core.sign(payload, governor) for governor in by]
    )


class World:
    """Three nodes of one DHT, on a virtual clock."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory = directory
        self.nursery = nursery
        self.dhts: list[NodeDht] = []

    async def start(self) -> None:
        """Connects all nodes through the first."""
        fabric = MemoryFabric()
        for n, node in enumerate(NODES):
            network = fabric.network(node, f"/ip4/127.0.0.1/tcp/{4000 + n}")
            dht = NodeDht(
                network, rng=random.Random(n), keypair=node, directory=self.directory / f"n{n}",
                now=trio.current_time, wall_ms=self.wall_ms,
            )  # fmt: skip
            if n:
                first = (NODES[0].peer_id, ["/ip4/127.0.0.1/tcp/4000"])
                await network.connect(*first, timeout_s=1)
                dht.seen(*first)
            await self.nursery.start(dht.run)
            await trio.testing.wait_all_tasks_blocked()
            self.dhts.append(dht)

    def wall_ms(self) -> int:
        """The same fixed time for all nodes."""
        return WALL_MS

    def policy(self, n: int, pin: Pin = PIN) -> ServiceFollower:
        """Returns node n's policy, from its data dir and the pin."""
        return ServiceFollower(pin, self.dhts[n], EventBus(), rng=random.Random(n))

    async def run(self, n: int, pin: Pin = PIN) -> ServiceFollower:
        """Like `policy`, but also starts polling for newer manifests."""
        policy = self.policy(n, pin)
        self.nursery.start_soon(policy.run)
        return policy


@asynccontextmanager
async def a_world(directory: Path) -> AsyncIterator[World]:
    """Yields three running nodes."""
    async with trio.open_nursery() as nursery:
        world = World(directory, nursery)
        await world.start()
        yield world
        nursery.cancel_scope.cancel()


async def eventually_hosts(policy: ServiceFollower, network_id: str) -> bool:
    """Whether the policy accepts the network after its next refresh."""
    await trio.sleep(2 * shell.LIST_REFRESH_S)
    return not policy.policy().why_unlisted(network_id, OWNER)


@pytest.fixture(autouse=True)
def inline_file_io(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs file I/O inline, because the virtual clock does not wait for threads."""

    async def run_sync(sync_fn: Callable[..., Any], *args: Any) -> Any:
        return sync_fn(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


async def test_an_unrestricted_node_hosts_any_network(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        policy = load_source("")(world.dhts[0], EventBus(), random.Random(0))
        await policy.run()  # has nothing to do
        assert policy.policy().why_unlisted(ONE, OWNER) == ""
        assert policy.describe() is None


async def test_nothing_is_hosted_until_a_manifest_is_found(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        pinned = await world.run(0)
        await trio.sleep(5)
        assert "not found" in pinned.policy().why_unlisted(ONE, OWNER)
        assert pinned.describe() == {"id": ID, "version": 0}
        await publish_list(world.dhts[1], signed(1, [ONE]))  # through an open node
        assert await eventually_hosts(pinned, ONE)
        assert "does not list" in pinned.policy().why_unlisted(TWO, OWNER)


async def test_a_sufficiently_signed_file_applies_immediately(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        policy = world.policy(0, Pin(ID, signed(1, [ONE])))
        assert policy.policy().why_unlisted(ONE, OWNER) == ""


async def test_a_newer_version_replaces_the_list(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        first, second = await world.run(0), await world.run(1)
        await publish_list(world.dhts[0], signed(1, [ONE]), first)
        assert (
            first.policy().why_unlisted(ONE, OWNER) == ""
        )  # the publisher does not wait for the DHT
        assert await eventually_hosts(second, ONE)
        await publish_list(world.dhts[0], signed(2, [TWO]), first)
        assert await eventually_hosts(second, TWO)
        assert second.policy().why_unlisted(ONE, OWNER) != ""


async def test_an_old_manifest_is_refused_even_after_a_restart(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        policy = world.policy(0)
        await publish_list(world.dhts[0], signed(1, [ONE]), policy)
        await publish_list(world.dhts[0], signed(2, [TWO]), policy)
        again = world.policy(0, Pin(ID, signed(1, [ONE])))  # the user's file is still the old one
        assert again.policy().why_unlisted(TWO, OWNER) == ""
        assert again.policy().why_unlisted(ONE, OWNER) != ""
        old = make_record(
            STRANGER, service_key(ID), SERVICE, term=1, sequence=1 << 60, ttl_s=3600,
            issued_at_ms=WALL_MS, body=signed(1, [ONE]).SerializeToString(deterministic=True),
        )  # fmt: skip
        await world.dhts[1].put(old)
        world.nursery.start_soon(again.run)
        await trio.sleep(3 * shell.LIST_REFRESH_S)
        assert again.policy().why_unlisted(ONE, OWNER) != ""


@pytest.mark.more
async def test_a_node_republishes_its_services_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_store_shell, "PUBLISHED_TTL_S", 600)
    monkeypatch.setattr(list_store_shell, "KEPT_TTL_S", 300)

    async with a_world(tmp_path) as world:
        await publish_list(world.dhts[2], signed(1, [ONE]))
        pinned = await world.run(0)
        assert await eventually_hosts(pinned, ONE)
        await trio.sleep(1500)  # the original record expired long ago
        late = await world.run(1)
        assert await eventually_hosts(late, ONE)


@pytest.mark.parametrize(
    ("offered", "message"),
    [
        (signed(1, [ONE], GOVERNORS[:1]), "2 of the 3 governors of club must sign, but only 1 did"),
        (signed(1, [TWO]), "version 2 already exists"),
        (signed(2, [ONE]), "version 2 already exists"),
    ],
    ids=["too-few", "older", "same-version-other-list"],
)
async def test_invalid_and_outdated_manifests_cannot_be_published(
    tmp_path: Path, offered: records_pb2.SignedService, message: str
) -> None:
    async with a_world(tmp_path) as world:
        await publish_list(world.dhts[0], signed(2, [TWO]))
        with pytest.raises(UsageError, match=message):
            await publish_list(world.dhts[1], offered)
        # publishing the same manifest again is allowed
        await publish_list(world.dhts[0], signed(2, [TWO], GOVERNORS[1:]))


async def test_conflicting_manifests_are_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "p2pnet.community.policies.service_policy"):
        async with a_world(tmp_path) as world:
            policy = world.policy(0, Pin(ID, signed(1, [ONE])))
            world.nursery.start_soon(policy.run)
            await trio.sleep(1)
            twin = make_record(
                STRANGER, service_key(ID), SERVICE, term=1, sequence=1, ttl_s=3600,
                issued_at_ms=WALL_MS, body=signed(1, [TWO]).SerializeToString(deterministic=True),
            )  # fmt: skip
            await world.dhts[1].put(twin)
            await trio.sleep(5 * shell.LIST_REFRESH_S)
            assert policy.policy().why_unlisted(ONE, OWNER) == ""
    (message,) = caplog.messages
    assert "two different lists as version 1" in message


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda data: data[:-1], "{file}.*damaged.*restore it from a backup"),
        (lambda data: seal(b"serv", 2, data[HEAD_BYTES:]), "{file}.*written by a newer p2pnet"),
    ],
    ids=["damaged", "newer"],
)
@pytest.mark.more
async def test_an_unreadable_saved_manifest_is_reported_and_kept(
    tmp_path: Path, change: Callable[[bytes], bytes], message: str
) -> None:
    file = tmp_path / "n0" / ID
    async with a_world(tmp_path) as world:
        await publish_list(world.dhts[0], signed(1, [ONE]), world.policy(0))
    file.write_bytes(changed := change(file.read_bytes()))
    async with a_world(tmp_path) as world:
        with pytest.raises(LocalError, match=message.format(file=file)):
            world.policy(0)
        await publish_list(world.dhts[1], signed(2, [TWO]), world.policy(1))
        await trio.sleep(600)
    assert file.read_bytes() == changed


# The file


def draft() -> dict[str, Any]:
    """The unsigned file that a volunteer gets for pinning."""
    return {"name": "club", "threshold": 2, "governors": [g.peer_id for g in GOVERNORS]}


def test_a_file_of_governors_is_enough_to_pin(tmp_path: Path) -> None:
    file = tmp_path / "club.json"
    file.write_text(json.dumps(draft()))
    assert service_file.read_pin(str(file)) == PIN
    as_hex = draft() | {"governors": [key.hex() for key in KEYS[::-1]]}
    file.write_text(json.dumps(as_hex))
    assert service_file.read_pin(str(file)) == PIN
    assert service_file.read_pin(ID) == PIN


def test_governors_sign_a_file_one_after_another(tmp_path: Path) -> None:
    file = tmp_path / "club.json"
    whole = signed(3, [ONE], by=())
    service_file.write(file, whole)
    assert service_file.read(file) == whole
    for governor in (GOVERNORS[2], GOVERNORS[0], GOVERNORS[0]):  # in any order, one of them twice
        service_file.write(file, service_file.with_signature(service_file.read(file), governor))
    pin = service_file.read_pin(str(file))
    assert pin.signed is not None
    assert core.open_service(pin.signed).signers == (KEYS[0], KEYS[2])
    with pytest.raises(UsageError, match="not one of the 3 governors"):
        service_file.with_signature(pin.signed, STRANGER)


def test_a_file_changed_after_signing_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "club.json"
    service_file.write(file, signed(1, [ONE]))
    file.write_text(file.read_text().replace(ONE, TWO))
    with pytest.raises(UsageError, match="governors must sign it again"):
        service_file.read_pin(str(file))
    with pytest.raises(ForgedError):
        service_file.with_signature(service_file.read(file), GOVERNORS[2])


BAD: dict[str, tuple[Any, str]] = {
    "noise": ("noise", "is not valid JSON"),
    "a list": ([], "must be a JSON object with"),
    "unknown field": (draft() | {"network": [ONE]}, "has no field 'network'"),
    "no name": ({k: v for k, v in draft().items() if k != "name"}, "a service name has"),
    "a text for a number": (draft() | {"threshold": "2"}, "'threshold' must be an integer"),
    "true for a number": (draft() | {"threshold": True}, "'threshold' must be an integer"),
    "too large a number": (draft() | {"version": 1 << 70}, "'version' is out of range"),
    "too high a threshold": (draft() | {"threshold": 4}, "threshold is 4"),
    "no key": (draft() | {"governors": ["me"]}, "'me' is not a public key"),
    "numbers for keys": (draft() | {"governors": [1]}, "'governors' must be a list of strings"),
    "no network id": (draft() | {"networks": ["digits"]}, "'digits' is not a network id"),
    "a network twice": (draft() | {"networks": [ONE, ONE]}, "sorted and unique"),
    "half a signature": (draft() | {"signatures": [{"governor": "me"}]}, "a signature must be"),
    "no base64": (
        draft() | {"signatures": [{"governor": GOVERNORS[0].peer_id, "signature": "*"}]},
        "is not valid JSON|base64",
    ),
}


@pytest.mark.parametrize(("content", "message"), BAD.values(), ids=BAD.keys())
def test_mistakes_in_a_file_are_reported(tmp_path: Path, content: Any, message: str) -> None:
    file = tmp_path / "club.json"
    file.write_text(content if isinstance(content, str) else json.dumps(content))
    with pytest.raises(UsageError, match=message) as error:
        service_file.read_pin(str(file))
    assert str(file) in str(error.value)


def test_neither_an_id_nor_a_file(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="neither a service's id"):
        service_file.read_pin(str(tmp_path / "nothing"))
    with pytest.raises(UsageError, match="does not exist"):
        service_file.read(tmp_path / "nothing")
    big = tmp_path / "big"
    big.write_bytes(bytes(service_file.SERVICE_FILE_BYTES_MAX + 1))
    with pytest.raises(UsageError):
        service_file.read(big)


async def test_saved_manifests_are_private_to_the_user(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        await publish_list(world.dhts[0], signed(1, [ONE]), world.policy(0))
        assert stat.S_IMODE((tmp_path / "n0").stat().st_mode) == 0o700
