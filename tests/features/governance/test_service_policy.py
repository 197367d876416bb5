"""The service that a node serves: found in the DHT, kept there and on disk; and its file."""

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
from p2pnet.errors import ForgedError, LocalError, UsageError
from p2pnet.features.governance import service_file
from p2pnet.features.governance import service_policy as shell
from p2pnet.features.governance.service_file import Pin
from p2pnet.features.governance.service_policy import ServicePolicy
from p2pnet.node import list_store_shell
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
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
OWNER = STRANGER.public_key  # of networks that no list names by their owner
KEYS = [governor.public_key for governor in GOVERNORS]
ID = core.service_id_of("club", 2, KEYS)
ONE, TWO = "1" * 32, "2" * 32
PIN = Pin(ID)


def signed(
    version: int, networks: Sequence[str], by: Sequence[KeyPair] = GOVERNORS[:2]
) -> records_pb2.SignedService:
    """A list, by two of three governors."""
    payload = core.make_payload("club", 2, KEYS, version=version, networks=networks)
    return records_pb2.SignedService(
        payload=payload, signatures=[core.sign(payload, governor) for governor in by]
    )


class World:
    """Three nodes of one DHT, in a virtual time that jumps over waits."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory = directory
        self.nursery = nursery
        self.dhts: list[NodeDht] = []

    async def start(self) -> None:
        """They meet through the first."""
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
        """The same second for all."""
        return WALL_MS

    def scope(self, n: int, pin: Pin | None = PIN) -> ServicePolicy:
        """Node n's, as its data dir and the pin say."""
        return ServicePolicy(pin, self.dhts[n], EventBus(), rng=random.Random(n))

    async def run(self, n: int, pin: Pin | None = PIN) -> ServicePolicy:
        """The same, looking for newer manifests from now on."""
        scope = self.scope(n, pin)
        self.nursery.start_soon(scope.run)
        return scope


@asynccontextmanager
async def a_world(directory: Path) -> AsyncIterator[World]:
    """Three nodes that run."""
    async with trio.open_nursery() as nursery:
        world = World(directory, nursery)
        await world.start()
        yield world
        nursery.cancel_scope.cancel()


async def has_come_to_serve(scope: ServicePolicy, network_id: str) -> bool:
    """After the next refresh at the latest."""
    await trio.sleep(2 * shell.REFRESH_S)
    return not scope.hosts(network_id, OWNER)


@pytest.fixture(autouse=True)
def files_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A clock that jumps over waits does not wait for threads."""

    async def run_sync(sync_fn: Callable[..., Any], *args: Any) -> Any:
        return sync_fn(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


async def test_an_open_node_serves_anything(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        scope = world.scope(0, None)
        await scope.run()  # has nothing to do
        assert scope.hosts(ONE, OWNER) == ""
        assert scope.describe() is None


async def test_until_a_manifest_is_found_nothing_is_served(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        pinned = await world.run(0)
        await trio.sleep(5)
        assert "not found" in pinned.hosts(ONE, OWNER)
        assert pinned.describe() == {"id": ID, "version": 0}
        await world.scope(1, None).publish(signed(1, [ONE]))  # through an open node
        assert await has_come_to_serve(pinned, ONE)
        assert "does not list" in pinned.hosts(TWO, OWNER)


async def test_a_file_with_enough_signatures_is_enough_to_begin(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        scope = world.scope(0, Pin(ID, signed(1, [ONE])))
        assert scope.hosts(ONE, OWNER) == ""


async def test_a_newer_version_replaces_the_list(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        first, second = await world.run(0), await world.run(1)
        await first.publish(signed(1, [ONE]))
        assert first.hosts(ONE, OWNER) == ""  # who publishes does not wait for the DHT
        assert await has_come_to_serve(second, ONE)
        await first.publish(signed(2, [TWO]))
        assert await has_come_to_serve(second, TWO)
        assert second.hosts(ONE, OWNER) != ""


async def test_an_old_list_is_refused_after_a_restart_too(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        scope = world.scope(0)
        await scope.publish(signed(1, [ONE]))
        await scope.publish(signed(2, [TWO]))
        again = world.scope(0, Pin(ID, signed(1, [ONE])))  # and its user's file is the old one
        assert again.hosts(TWO, OWNER) == ""
        assert again.hosts(ONE, OWNER) != ""
        old = make_record(
            STRANGER, service_key(ID), SERVICE, term=1, sequence=1 << 60, ttl_s=3600,
            issued_at_ms=WALL_MS, body=signed(1, [ONE]).SerializeToString(deterministic=True),
        )  # fmt: skip
        await world.dhts[1].put(old)
        world.nursery.start_soon(again.run)
        await trio.sleep(3 * shell.REFRESH_S)
        assert again.hosts(ONE, OWNER) != ""


async def test_who_pins_a_service_keeps_its_manifest_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_store_shell, "PUBLISHED_TTL_S", 600)
    monkeypatch.setattr(list_store_shell, "KEPT_TTL_S", 300)

    async with a_world(tmp_path) as world:
        await world.scope(2, None).publish(signed(1, [ONE]))
        pinned = await world.run(0)
        assert await has_come_to_serve(pinned, ONE)
        await trio.sleep(1500)  # what was published has long run out
        late = await world.run(1)
        assert await has_come_to_serve(late, ONE)


@pytest.mark.parametrize(
    ("offered", "said"),
    [
        (signed(1, [ONE], GOVERNORS[:1]), "2 of the 3 governors of club must sign, but only 1 did"),
        (signed(1, [TWO]), "version 2 already exists"),
        (signed(2, [ONE]), "version 2 already exists"),
    ],
    ids=["too-few", "older", "same-version-other-list"],
)
async def test_what_cannot_be_published(
    tmp_path: Path, offered: records_pb2.SignedService, said: str
) -> None:
    async with a_world(tmp_path) as world:
        publisher = world.scope(0, None)
        await publisher.publish(signed(2, [TWO]))
        with pytest.raises(UsageError, match=said):
            await world.scope(1, None).publish(offered)
        await publisher.publish(signed(2, [TWO], GOVERNORS[1:]))  # the same, said again


async def test_two_lists_of_one_version_are_said_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "p2pnet.features.governance.service_policy"):
        async with a_world(tmp_path) as world:
            scope = world.scope(0, Pin(ID, signed(1, [ONE])))
            world.nursery.start_soon(scope.run)
            await trio.sleep(1)
            twin = make_record(
                STRANGER, service_key(ID), SERVICE, term=1, sequence=1, ttl_s=3600,
                issued_at_ms=WALL_MS, body=signed(1, [TWO]).SerializeToString(deterministic=True),
            )  # fmt: skip
            await world.dhts[1].put(twin)
            await trio.sleep(5 * shell.REFRESH_S)
            assert scope.hosts(ONE, OWNER) == ""
    (said,) = caplog.messages
    assert "two different lists as version 1" in said


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda data: data[:-1], "{file}.*damaged.*delete it"),
        (lambda data: seal(b"serv", 2, data[HEAD_BYTES:]), "{file}.*written by a newer p2pnet"),
    ],
    ids=["damaged", "newer"],
)
async def test_a_file_that_cannot_be_read_is_named_and_left_alone(
    tmp_path: Path, change: Callable[[bytes], bytes], said: str
) -> None:
    file = tmp_path / "n0" / ID
    async with a_world(tmp_path) as world:
        await world.scope(0).publish(signed(1, [ONE]))
    file.write_bytes(changed := change(file.read_bytes()))
    async with a_world(tmp_path) as world:
        with pytest.raises(LocalError, match=said.format(file=file)):
            world.scope(0)
        await world.scope(1).publish(signed(2, [TWO]))
        await trio.sleep(600)
    assert file.read_bytes() == changed


# The file


def draft() -> dict[str, Any]:
    """What a volunteer is given to pin."""
    return {"name": "club", "threshold": 2, "governors": [g.peer_id for g in GOVERNORS]}


def test_a_file_of_governors_is_enough_to_pin(tmp_path: Path) -> None:
    file = tmp_path / "club.json"
    file.write_text(json.dumps(draft()))
    assert service_file.read_pin(str(file)) == PIN
    as_hex = draft() | {"governors": [key.hex() for key in KEYS[::-1]]}
    file.write_text(json.dumps(as_hex))
    assert service_file.read_pin(str(file)) == PIN
    assert service_file.read_pin(ID) == PIN


def test_a_file_is_signed_by_one_after_the_other(tmp_path: Path) -> None:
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


def test_a_list_that_was_changed_after_it_was_signed(tmp_path: Path) -> None:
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


@pytest.mark.parametrize(("content", "said"), BAD.values(), ids=BAD.keys())
def test_what_is_wrong_with_a_file_is_said(tmp_path: Path, content: Any, said: str) -> None:
    file = tmp_path / "club.json"
    file.write_text(content if isinstance(content, str) else json.dumps(content))
    with pytest.raises(UsageError, match=said) as error:
        service_file.read_pin(str(file))
    assert str(file) in str(error.value)


def test_neither_an_id_nor_a_file(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="neither a service's id"):
        service_file.read_pin(str(tmp_path / "nothing"))
    with pytest.raises(UsageError, match="does not exist"):
        service_file.read(tmp_path / "nothing")
    big = tmp_path / "big"
    big.write_bytes(bytes(service_file.FILE_BYTES_MAX + 1))
    with pytest.raises(UsageError):
        service_file.read(big)


async def test_only_its_user_reads_what_a_node_keeps(tmp_path: Path) -> None:
    async with a_world(tmp_path) as world:
        await world.scope(0).publish(signed(1, [ONE]))
        assert stat.S_IMODE((tmp_path / "n0").stat().st_mode) == 0o700
