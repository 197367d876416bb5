"""R11: DHT operations between real nodes on real sockets, over bad links.

Six nodes, each behind its own proxy, connect over perfect links, which then degrade according to a
profile. A connected node, and a newcomer that must dial over the bad links, each run find_peer, get
and put.

Short form: one round at 16 ms/0.1 %, at 300 ms/5 %, at 600 ms with bursts, and with three of six
links half-open, concurrently in about 10 s. Full form: the whole range, five rounds each. Times are
round trips; `loss` is per TCP segment.

Up to 300 ms/5 %, every operation must succeed. Beyond that it may also raise UnreachableError, or
`find_peer` may find no address. No operation may exceed its timeout plus the shell's grace period.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import pytest
import trio
from dht_samples import CLAIMANT, WALL_MS, allocation_record, keypair, manifest
from fault_proxy import PERFECT, Proxy, Quality, link

from p2pnet.dht import routing_table
from p2pnet.dht.dht_shell import DHT_TIMEOUT_S, Dht
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import open_network
from p2pnet.records.keyspace import vnode_key
from p2pnet.records.manifest import network_id_of
from p2pnet.records.validators import open_record

pytestmark = pytest.mark.alone

COUNT = 6
HOLDERS = 3  # a quorum of them can be read
GRACE_S = 3.0  # the shell's addition to a timeout, plus slack for a busy machine
RIG_S = 240.0


@dataclass(frozen=True)
class Profile:
    """A link profile. If `must` is set, operations have to succeed within that many seconds."""

    name: str
    quality: Quality
    must: float = math.inf
    cut: int = 0  # the number of half-open links
    short: bool = False
    timeout_s: float = DHT_TIMEOUT_S  # per operation


PROFILES = (
    Profile("16 ms/0.1 %", link(0.016, 0.001), must=DHT_TIMEOUT_S, short=True),
    Profile("50 ms/1 %", link(0.05, 0.01), must=DHT_TIMEOUT_S),
    Profile("150 ms/2 %", link(0.15, 0.02), must=DHT_TIMEOUT_S),
    Profile("300 ms/5 %", link(0.3, 0.05), must=DHT_TIMEOUT_S, short=True),
    Profile(
        "600 ms/5 %, bursts of 1 s every 4 s",
        link(0.6, 0.05, burst_s=1.0, every_s=4.0),
        short=True,
    ),
    Profile("600 ms/10 %, bursts of 3 s every 5 s", link(0.6, 0.1, burst_s=3.0, every_s=5.0)),
    Profile("16 ms/0.1 %, 3 of 6 half-open", link(0.016, 0.001), must=3.0, cut=3, short=True),
    Profile("all half-open", link(0.016, 0.001), cut=COUNT),
)


@dataclass
class Outcome:
    """The result of one operation."""

    who: str
    what: str
    result: str  # "ok", "unreachable", or what is wrong
    took_s: float


@dataclass
class Rig:
    """Six nodes and their proxies."""

    profile: Profile
    seed: int
    dhts: list[Dht] = field(default_factory=list)
    proxies: list[Proxy] = field(default_factory=list)
    outcomes: list[Outcome] = field(default_factory=list)

    async def run(self, rounds: int, setting_up: trio.Lock) -> list[Outcome]:
        """Runs all operations, sequentially for each caller."""
        async with trio.open_nursery() as nursery:
            async with setting_up:  # one rig at a time, since handshakes take CPU time
                await self._set_up(nursery)
            for n, proxy in enumerate(self.proxies):
                proxy.quality = self.profile.quality
                proxy.cut = n >= COUNT - self.profile.cut
            async with trio.open_nursery() as askers:
                askers.start_soon(self._ask, "connected", self.dhts[0], rounds)
                askers.start_soon(self._newcomer, nursery, rounds)
            nursery.cancel_scope.cancel()
        return self.outcomes

    async def _node(self, n: int, *, task_status: Any) -> None:
        """Runs a node behind its proxy, or a client that is never dialed."""
        server = n < COUNT
        port = free_port()
        listen = [f"/ip4/127.0.0.1/tcp/{port}"] if server else []
        announce = [self.proxies[n].addr] if server else []
        async with (
            open_network(keypair(n), listen=listen, announce=announce) as network,
            trio.open_nursery() as nursery,
        ):
            if server:
                self.proxies[n].to(port)
            dht = Dht(network, open_record, rng=Random(n), server=server, wall_ms=lambda: WALL_MS)
            await nursery.start(dht.run)
            task_status.started(dht)
            await trio.sleep_forever()

    async def _set_up(self, nursery: trio.Nursery) -> None:
        """Connects all nodes and stores a record."""
        for n in range(COUNT):
            proxy = await Proxy(nursery, Random(f"{self.seed} {n}"), PERFECT).open()
            self.proxies.append(proxy)
            self.dhts.append(await nursery.start(self._node, n))
            for other, dht in enumerate(self.dhts[:n]):
                await self.dhts[n].meet(keypair(other).peer_id, [self.proxies[other].addr])
                await dht.meet(keypair(n).peer_id, [proxy.addr])
        assert await self.dhts[1].put(record("kept")) >= HOLDERS

    async def _newcomer(self, nursery: trio.Nursery, rounds: int) -> None:
        """Runs the operations from a new client that bootstraps from the first node."""
        dht = await nursery.start(self._node, COUNT + 92)
        first = keypair(0).peer_id, [self.proxies[0].addr]

        async def joins() -> bool:
            await dht._network.connect(*first, timeout_s=self.profile.timeout_s)
            with trio.move_on_after(self.profile.timeout_s):
                await dht.meet(*first)
            if not dht.stats()["peers"]:
                raise UnreachableError("the first peer does not say what it speaks")
            return True

        if await self._timed("newcomer", "joins", joins):
            await self._ask("newcomer", dht, rounds)

    async def _ask(self, who: str, dht: Dht, rounds: int) -> None:
        timeout_s = self.profile.timeout_s
        wanted = HOLDERS if math.isfinite(self.profile.must) else 1

        async def finds() -> bool:
            if await dht.find_peer(keypair(2).peer_id, timeout_s) is None:
                # Other peers returned it, but it did not answer in time.
                raise UnreachableError("nobody knows where it can be reached")
            return True

        async def gets() -> bool:
            found = await dht.get(key_of("kept"), timeout_s)
            return [each.author for each in found] == [CLAIMANT.peer_id]

        async def puts() -> bool:
            return await dht.put(record(who), timeout_s) >= wanted

        for _ in range(rounds):
            async with trio.open_nursery() as nursery:
                for what, operation in (("finds", finds), ("gets", gets), ("puts", puts)):
                    nursery.start_soon(self._timed, who, what, operation)

    async def _timed(self, who: str, what: str, operation: Callable[[], Awaitable[bool]]) -> bool:
        began = trio.current_time()
        result = "never ends"
        with trio.move_on_after(2 * self.profile.timeout_s + GRACE_S):
            try:
                result = "ok" if await operation() else "wrong"
            except UnreachableError:
                result = "unreachable"
            except Exception as error:
                result = repr(error)
        self.outcomes.append(Outcome(who, what, result, trio.current_time() - began))
        return result == "ok"


def free_port() -> int:
    """An unused loopback port."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def record(vnode: str) -> Any:
    """A VNode's allocation."""
    return allocation_record(vnode=vnode)


def key_of(vnode: str) -> bytes:
    """The record's DHT key."""
    return vnode_key(network_id_of(manifest()), vnode)


def evaluate(profile: Profile, outcomes: list[Outcome]) -> None:
    """Asserts that no operation hung, or failed where it must succeed."""
    for outcome in outcomes:
        seen = f"{profile.name}: {outcome}"
        allowed = ("ok",) if math.isfinite(profile.must) else ("ok", "unreachable")
        assert outcome.result in allowed, seen
        # Joining takes two steps: connecting, and identifying the peer's protocols.
        steps = 2 if outcome.what == "joins" else 1
        assert outcome.took_s <= min(profile.must, steps * profile.timeout_s + GRACE_S), seen


def measure(profiles: list[Profile], rounds: int, seed: int) -> dict[str, list[Outcome]]:
    """Runs several rigs concurrently, in one process and in real time."""
    found: dict[str, list[Outcome]] = {}

    async def one(profile: Profile, setting_up: trio.Lock) -> None:
        found[profile.name] = await Rig(profile, seed).run(rounds, setting_up)

    async def main() -> None:
        setting_up = trio.Lock()
        with trio.fail_after(RIG_S):
            async with trio.open_nursery() as nursery:
                for profile in profiles:
                    nursery.start_soon(one, profile, setting_up)

    trio.run(main)
    return found


def test_r11_lookups_over_bad_links(scale: Any, figure: Any) -> None:
    profiles = [profile for profile in PROFILES if profile.short or scale.as_written]
    found = measure(profiles, rounds=5 if scale.as_written else 1, seed=1)
    for profile in profiles:
        outcomes = found[profile.name]
        took = sorted(outcome.took_s for outcome in outcomes)
        ok = sum(outcome.result == "ok" for outcome in outcomes)
        figure(
            f"R11 {profile.name}: {ok} of {len(took)} done, median {took[len(took) // 2]:.2f} s, "
            f"worst {took[-1]:.2f} s"
        )
    for profile in profiles:
        evaluate(profile, found[profile.name])


def forever(*_: object) -> float:
    """An infinite timeout."""
    return 3600.0


def at_once(*_: object) -> float:
    """A timeout that only suits loopback."""
    return 0.1


MUTANTS = {
    "nobody is ever given up": (forever, "16 ms/0.1 %, 3 of 6 half-open"),
    "a fixed time-out": (at_once, "300 ms/5 %"),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_r11_mutant_without_adaptive_timeouts(monkeypatch: pytest.MonkeyPatch, mutant: str) -> None:
    patience, name = MUTANTS[mutant]
    (profile,) = (profile for profile in PROFILES if profile.name == name)
    for method in ("patience_s", "timeout_s", "hedge_s"):
        monkeypatch.setattr(routing_table.RoundTrips, method, patience, raising=False)
    # An infinite wait is detected by then.
    found = measure([replace(profile, timeout_s=6.0)], rounds=1, seed=1)
    with pytest.raises(AssertionError, match=profile.name):
        evaluate(profile, found[name])
