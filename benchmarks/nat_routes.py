"""Throughput and latency to a peer behind NAT by each route, against a direct connection.

    python -m benchmarks.nat_routes

Runs on loopback, with one process each for the caller, the relay and the peer. Hole punching
results in the same connection as reversal (`called back`), so it is not measured separately.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncGenerator

import trio

from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.base.keys import KeyPair
from p2pnet.hops.frames import Request
from p2pnet.hops.hops_shell import Hops, HopsServer
from p2pnet.net.identity import make_certificate
from p2pnet.net.libp2p import open_network
from p2pnet.net.nat.hole_punching import HolePuncher
from p2pnet.net.nat.relay import Pace, Relay, RelayClient
from p2pnet.net.rpc.channel import target_uri
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.local import SWITCH
from p2pnet.net.rpc.methods import Caller
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import vnode_pb2

LOOPBACK = "127.0.0.1"
SIZE_BYTES = 16 << 20
ROUNDS = 12
TIMEOUT_S = 30.0


def _key() -> KeyPair:
    return KeyPair.from_seed(secrets.token_bytes(32))


def _print_json(**what: object) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


async def _until_eof() -> None:
    await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)


async def relay(host: str = LOOPBACK) -> None:
    listen = [f"/ip4/{host}/tcp/0"]
    async with open_network(_key(), listen=listen) as network, trio.open_nursery() as nursery:
        Relay(network, nursery, Pace(1e12))
        _print_json(peer_id=network.peer_id, addrs=network.addrs())
        await _until_eof()
        nursery.cancel_scope.cancel()


async def peer(relay_id: str, relay_addr: str, here: str = LOOPBACK) -> None:
    certificate = make_certificate()

    async def hop(
        request: Request, payload: memoryview | None, caller: Caller
    ) -> tuple[vnode_pb2.HopReply, None]:
        return vnode_pb2.HopReply(), None

    server = RpcServer(certificate)

    async def serve() -> str:
        server.add("VNode", {"Hops": HopsServer(hop, lambda request: SIZE_BYTES).method})
        return await server.start(f"{here}:0")

    with AsyncioThread() as thread:
        target = thread.run(serve(), TIMEOUT_S)
        host, _, port = target.rpartition(":")
        listen = [f"/ip4/{here}/tcp/0"]
        async with open_network(_key(), listen=listen) as network, trio.open_nursery() as nursery:
            await network.connect(relay_id, [relay_addr], timeout_s=TIMEOUT_S)
            ports = [network.listening[0], (host, int(port))]
            HolePuncher(network, nursery, ports, direct=lambda: False, mirrors=tuple)
            route = await RelayClient(network, nursery, ports).ask(relay_id)
            _print_json(
                peer_id=network.peer_id, addrs=network.addrs(), target=target,
                relayed=f"{route.host}:{route.ports[1]}", certificate=certificate.cert_der.hex(),
            )  # fmt: skip
            await _until_eof()
            thread.run(server.stop(0.0), TIMEOUT_S)
            nursery.cancel_scope.cancel()


class _KnownRoute:
    """Stands in for the route finder of a node that already has a direct connection."""

    def __init__(self, target: str) -> None:
        self._target = target
        self.taken = asyncio.Event()

    async def find(self, contact: PeerContact) -> AsyncGenerator[tuple[str, str], None]:
        yield target_uri(self._target), ""

    def route_changed(self, peer_id: str, how: str) -> None:
        self.taken.set()


async def _measure(there: dict[str, str], by: str, direct: str) -> tuple[float, float]:
    """Returns MB/s, and the latency of an empty request in ms."""
    target = there["target"] if by == "direct" else there["relayed"]
    certificate = bytes.fromhex(there["certificate"])
    contact = PeerContact(there["peer_id"], (target,), certificate, relays=int(bool(direct)))
    dialer = TcpDialer(_key())
    hops = Hops(dialer)
    payload = secrets.token_bytes(SIZE_BYTES)

    async def once(data: bytes | None) -> float:
        began = time.perf_counter()
        await hops.hop(contact, vnode_pb2.TrainRequest(), data, timeout_s=TIMEOUT_S)
        return time.perf_counter() - began

    if direct:
        router = _KnownRoute(direct)
        dialer.route_finder = router
        await once(None)
        await router.taken.wait()
    await once(payload)
    small = statistics.median([await once(None) for _ in range(200)])
    took = [await once(payload) for _ in range(ROUNDS)]
    await hops.close()
    await dialer.close()
    return SIZE_BYTES / statistics.median(took) / 1e6, small * 1e3


async def caller(there: dict[str, str], host: str = LOOPBACK) -> None:
    listen = [f"/ip4/{host}/tcp/0"]
    async with open_network(_key(), listen=listen) as network, trio.open_nursery() as nursery:
        meetings = HolePuncher(network, nursery, [], direct=lambda: True, mirrors=tuple)
        await network.connect(there["peer_id"], there["addrs"], timeout_s=TIMEOUT_S)
        with AsyncioThread() as thread:
            best = 0.0
            for name in ("direct", "called back", "relayed", "direct", "called back", "relayed"):
                direct = ""
                if name == "called back":
                    direct, _ = await meetings.meet_at_port(there["peer_id"], 1)
                measured = thread.submit(_measure, there, name, direct)
                speed, ms = await trio.to_thread.run_sync(measured.result)
                best = speed if name == "direct" else best
                _print_json(
                    way=name,
                    mb_per_s=round(speed),
                    of_direct=round(speed / best, 2),
                    ms=round(ms, 2),
                )
        nursery.cancel_scope.cancel()


def _start(*arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "benchmarks.nat_routes", *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def main() -> None:
    """Starts the relay and the peer, and measures."""
    os.environ[SWITCH] = "0"  # or the direct connection alone would use shared memory
    started = [_start("relay")]
    try:
        relay_info = json.loads(started[0].stdout.readline())
        started.append(_start("peer", relay_info["peer_id"], relay_info["addrs"][0]))
        trio.run(caller, json.loads(started[1].stdout.readline()))
    finally:
        for process in started:
            process.communicate()


if __name__ == "__main__":
    match sys.argv[1:]:  # for separate machines: pass each one's own address
        case ["relay", *host]:
            trio.run(relay, *host)
        case ["peer", relay_id, addr, *host]:
            trio.run(peer, relay_id, addr, *host)
        case ["call", there, *host]:
            trio.run(caller, json.loads(there), *host)
        case _:
            main()
