"""Unit tests of code that imports hivemind but needs no other peer.

hivemind cannot share a process with libp2p, so test_hivemind_strangers.py runs this as a program.
"""

from __future__ import annotations

import asyncio
import math
import random
import sys
import time
from types import SimpleNamespace
from typing import Any
from unittest import mock

from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.dht.storage import DHTLocalStorage, DictionaryDHTValue
from hivemind.dht.validation import DHTRecord
from hivemind.utils import MSGPackSerializer, get_dht_time

from p2pnet.graph.spec import load_spec
from p2pnet.hivemind.experts.offering_shell import Offering
from p2pnet.hivemind.experts.server_shell import ConnectionHandler
from p2pnet.hivemind.experts.uids import experts_of
from p2pnet.hivemind.swarm.dht_storage import (
    COUNT_S,
    ENTRY_BYTES,
    ITEM_BYTES_MAX,
    SUBKEY_BYTES_MAX,
    TTL_S_MAX,
    BoundedStorage,
    Readable,
)

WAIT_S = 20.0
pack = MSGPackSerializer.dumps
SOON = get_dht_time() + 300
ROOM = 100 * (ENTRY_BYTES + 16)
GARBAGE = b"\xc1\xc1\xc1"


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def key(number: int) -> DHTID:
    return DHTID(number)


def check_garbage_is_refused_and_valid_values_are_stored() -> None:
    held = BoundedStorage(ROOM)
    for bad in (GARBAGE, b"", pack("x" * ITEM_BYTES_MAX), 7, None):
        assert not held.store(key(1), bad, SOON), bad
        assert not held.store_subkey(key(2), "a", bad, SOON), bad
    assert held.get(key(1)) is None
    assert held.get(key(2)) is None
    assert held.store(key(1), pack("P"), SOON)
    assert tuple(held.get(key(1))) == (pack("P"), SOON)


def check_distant_or_nan_expiry_is_refused() -> None:
    held = BoundedStorage(ROOM)
    for bad in (math.inf, math.nan, -math.inf, get_dht_time() + TTL_S_MAX + 60, 0.0):
        assert not held.store(key(1), pack(1), bad), bad
        assert not held.store_subkey(key(1), "a", pack(1), bad), bad
    assert held.store(key(1), pack(1), get_dht_time() + TTL_S_MAX - 60)


def check_invalid_sub_keys_are_refused() -> None:
    nested: Any = ()
    for _ in range(600):
        nested = (nested,)
    held = BoundedStorage(ROOM)
    for bad in ([], {}, ({},), nested, "k" * (SUBKEY_BYTES_MAX + 1), object()):
        assert not held.store_subkey(key(1), bad, pack(1), SOON)
    # the size of a sub-key with an RSA key
    assert held.store_subkey(key(1), b"k" * 400, pack(1), SOON)
    pack(held.get(key(1)).value)


def check_sub_keys_behave_as_in_hivemind() -> None:
    """The same stores give the same result as hivemind's storage, in any order."""
    rng = random.Random(7)
    mine, theirs = BoundedStorage(1 << 30), DHTLocalStorage()
    for _ in range(2000):
        where, what, until = key(rng.randrange(4)), pack(rng.random()), SOON + rng.randrange(50)
        if rng.random() < 0.4:
            assert mine.store(where, what, until) == theirs.store(where, what, until)
        else:
            subkey = rng.choice("abc")
            took = mine.store_subkey(where, subkey, what, until)
            assert took == theirs.store_subkey(where, subkey, what, until)
        for number in range(4):
            assert shown(mine.get(key(number))) == shown(theirs.get(key(number)))


def shown(held: Any) -> Any:
    if held is None or not isinstance(held.value, DictionaryDHTValue):
        return held and tuple(held)
    inner = {subkey: tuple(item) for subkey, item in held.value.items()}
    return inner, held.value.latest_expiration_time, held.expiration_time


def check_a_flood_is_bounded_and_own_values_still_fit() -> None:
    clock = Clock()
    held = BoundedStorage(ROOM, clock)
    value = pack("x" * 14)
    taken = [held.store(key(number), value, SOON) for number in range(200)]
    assert taken == [True] * 100 + [False] * 100
    subkeys = [held.store_subkey(key(1000), f"{number}", value, SOON) for number in range(200)]
    assert not any(subkeys)
    assert held.store(key(2000), value, SOON, subkey=None)  # as hivemind's own `store_many` does
    assert held.store(key(2001), value, SOON, subkey="a")
    assert len(held) == 102


def check_sub_keys_and_replaced_values_count_toward_the_limit() -> None:
    clock = Clock()
    held = BoundedStorage(ROOM, clock)
    value = pack("x" * 14)
    taken = [held.store_subkey(key(1), f"{number}", value, SOON) for number in range(200)]
    assert taken[:98] == [True] * 98
    assert not any(taken[100:])
    held = BoundedStorage(ROOM, clock)
    for number in range(1000):  # replace one value repeatedly
        assert held.store(key(1), value, SOON + number)
        assert len(held.expiration_heap) <= 101, "what was replaced stays"
        clock.now += COUNT_S


def check_expired_values_free_space() -> None:
    clock = Clock()
    held = BoundedStorage(ROOM, clock)
    while held.store(key(len(held)), pack("x" * 14), SOON - 100):
        pass
    with mock.patch("hivemind.utils.timed_storage.get_dht_time", return_value=SOON - 50):
        assert not held.store(key(1), pack(1), SOON)  # the exact count is rate-limited
        clock.now += COUNT_S
        assert held.store(key(1), pack(1), SOON)
        assert len(held) == 1


def check_a_lookup_does_not_modify_the_storage() -> None:
    held = BoundedStorage(ROOM)
    held.store_subkey(key(1), "a", pack(1), SOON)
    held.get(key(1)).value.store("b", GARBAGE, SOON)
    assert list(held.get(key(1)).value.data) == ["a"]
    found = DictionaryDHTValue()
    found.store("a", pack(1), SOON)
    assert held.store(key(2), found, SOON)  # as it is cached
    found.store("b", GARBAGE, SOON)
    assert not held.store(key(3), found, SOON)


def check_values_are_copied_from_another_storage() -> None:
    old = DHTLocalStorage()
    old.store(key(1), pack(1), SOON)
    old.store(key(2), GARBAGE, SOON)
    old.store_subkey(key(3), "a", pack(1), SOON)
    held = BoundedStorage(ROOM)
    held.copy_from(old)
    assert [number for number in (1, 2, 3) if held.get(key(number))] == [1, 3]


def check_garbage_is_read_as_none() -> None:
    readable = Readable()

    def read(value: bytes) -> Any:
        record = DHTRecord(b"k", DHTProtocol.IS_REGULAR_VALUE, value, SOON)
        assert readable.validate(record)
        return MSGPackSerializer.loads(readable.strip_value(record))

    assert read(pack("P")) == "P"
    for bad in (GARBAGE, b"", b"\xdb\xff\xff\xff\xff", b"\xc7\x01\x50\xc1", b"\xa1\xff"):
        assert read(bad) is None


# The gateway's networks


class Node:
    """A stub for both the session and the daemon, with an empty swarm."""

    peer_id, starts = f"Qm{'A' * 44}", 1

    def __init__(self) -> None:
        self.asked = asyncio.Event()

    async def up(self) -> None: ...

    async def where_is(self, _: object) -> list[Any]:
        self.asked.set()
        return []

    async def hosting(self) -> list[str]:
        return []


class Network:
    """An offered network, whose hosts do not answer when it is closed."""

    def __init__(self, name: str, *uids: str) -> None:
        theirs = [
            {"id": f"theirs{number}", "type": "HivemindExpert", "config": {"uid": uid}}
            for number, uid in enumerate(uids)
        ]
        wide = {"in_features": 4, "out_features": 4}
        self.graph = load_spec(
            {
                "name": name,
                "inputs": {"x": {"shape": [4]}},
                "nodes": [{"id": "fc", "type": "Linear", "config": wide}, *theirs],
                "loss": {"id": "loss", "type": "MSELoss"},
                "optimizer": {"type": "SGD", "lr": 0.1},
            }
        )
        self.info = SimpleNamespace(name=name, network_id=name, vnodes=())
        self.experts = experts_of(self.graph)
        self.given_up = False

    async def close(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.given_up = True


def offering(node: Any, *networks: Any) -> Any:
    offers: Any = Offering(node, node, ("*",), ConnectionHandler())
    offers._offered = {network.info.network_id: network for network in networks}
    offers._seen = dict.fromkeys(offers._offered, time.monotonic())
    return offers


def check_a_gateway_ends_though_hosts_do_not_answer() -> None:
    async def main() -> None:
        node, network = Node(), Network("a")
        running = asyncio.create_task(offering(node, network).run())
        async with asyncio.timeout(WAIT_S):
            await node.asked.wait()
            running.cancel()
            await asyncio.wait([running])
        assert running.cancelled()
        assert network.given_up

    with mock.patch("p2pnet.hivemind.supervision.CLOSE_S", 0.1):
        asyncio.run(main())


def check_experts_of_hivemind_servers_are_not_offered() -> None:
    async def main() -> None:
        ffn, mixed = Network("ffn"), Network("mixed", "ffn.0")
        assert list(offering(Node(), ffn)._served()) == ["ffn.0", "ffn/fc.0"]
        assert "ffn.0" not in offering(Node(), ffn, mixed)._served()
        assert "ffn/fc.0" in offering(Node(), ffn, mixed)._served()
        assert "ffn.0" not in offering(Node(), Network("ffn", "ffn.0"))._served()

    asyncio.run(main())


def main() -> None:
    checks = [check for name, check in sorted(globals().items()) if name.startswith("check_")]
    assert checks
    for check in checks:
        check()
        sys.stdout.write(f"{check.__name__}\n")


if __name__ == "__main__":
    main()
