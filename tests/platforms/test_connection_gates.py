"""Both gates limit unauthenticated gRPC connections, and the proxy is otherwise transparent."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.errors import ResourceError, UnreachableError
from p2pnet.net.identity import make_certificate
from p2pnet.net.rpc import connection_gate, server
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.platforms import sockets
from p2pnet.v1.common_pb2 import Tensor

pytestmark = pytest.mark.runs_on("asyncio", limit_s=60)

HOST, CALLER = KeyPair.from_seed(b"h" * 32), KeyPair.from_seed(b"c" * 32)
CERTIFICATE = make_certificate()
GATES = ["proxy", "descriptors"] if sockets.can_list_descriptors() else ["proxy"]


@pytest.fixture(params=GATES)
def gate(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "can_list_descriptors", lambda: request.param != "proxy")


only_proxy = pytest.mark.parametrize("gate", ["proxy"], indirect=True)


@asynccontextmanager
async def serving(address: str = "127.0.0.1:0") -> AsyncIterator[tuple[server.RpcServer, int]]:
    async def echo(request: Tensor, caller: Caller) -> Tensor:
        return request

    rpc = server.RpcServer(CERTIFICATE)
    rpc.add("Test", {"Echo": method_for(echo)})
    try:
        yield rpc, int((await rpc.start(address)).rpartition(":")[2])
    finally:
        await rpc.stop(0)


@asynccontextmanager
async def calling(port: int) -> AsyncIterator[Callable[[bytes], Awaitable[bytes]]]:
    dialer = TcpDialer(CALLER)
    contact = PeerContact(HOST.peer_id, (f"127.0.0.1:{port}",), CERTIFICATE.cert_der)

    async def echo(data: bytes) -> bytes:
        reply = await dialer.call(contact, "Test/Echo", Tensor(payload=data), Tensor, timeout_s=30)
        return reply.payload

    try:
        yield echo
    finally:
        await dialer.close()


@pytest.fixture
def origins(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The multiaddr from which the server believes each call to come."""
    found: list[str] = []
    monkeypatch.setattr(server, "observed_group", found.append)
    return found


@pytest.mark.usefixtures("gate")
@pytest.mark.parametrize("sent", [b"", b"\x16"], ids=["silent", "stalled in TLS"])
async def test_the_oldest_unauthenticated_connections_are_closed(
    sent: bytes, origins: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    # Nothing but the gate's limit closes a connection within the test's time.
    options = dict(server._OPTIONS) | {"grpc.server_handshake_timeout_ms": 600_000}
    monkeypatch.setattr(server, "_OPTIONS", tuple(options.items()))
    for name, value in {"PROVE_S": 600, "HANDSHAKE_S": 0, "IDLE_ROUND_S": 0.02}.items():
        monkeypatch.setattr(connection_gate, name, value)

    async def until_closed(connection: socket.socket) -> None:
        with suppress(ConnectionError):
            assert await loop.sock_recv(connection, 1) == b""

    async with serving() as (_, port), calling(port) as echo, AsyncExitStack() as stack:
        await echo(b"")
        monkeypatch.setattr(connection_gate, "UNAUTHENTICATED_MAX", 3)
        idle = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(10)
        ]
        for connection in idle:
            connection.sendall(sent)
            connection.setblocking(False)
        waits = {asyncio.create_task(until_closed(connection)) for connection in idle}
        while len(waits) > 3:
            done, waits = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*done)
        await echo(b"")
        assert origins[0] == origins[1], "the authenticated connection, the oldest, stays"
        assert sum(not wait.done() for wait in waits) == 3
        for wait in waits:
            wait.cancel()
        await asyncio.wait(waits)


@only_proxy
@pytest.mark.usefixtures("gate")
async def test_the_proxy_passes_on_all_bytes_and_the_callers_address(origins: list[str]) -> None:
    data = bytes(range(256)) * 16384
    async with serving() as (rpc, port), calling(port) as echo:
        assert await echo(data) == data
        gate = rpc._dispatcher.gate
        assert gate is not None
        assert origins == [connection.who for connection in gate._connections.values()]


@only_proxy
@pytest.mark.usefixtures("gate")
async def test_a_call_that_bypasses_the_proxy_is_refused() -> None:
    async with serving() as (rpc, _), calling(vars(rpc._dispatcher.gate)["_inner_port"]) as echo:
        with pytest.raises(UnreachableError, match="the connection has ended"):
            await echo(b"")


@only_proxy
@pytest.mark.usefixtures("gate")
async def test_the_proxys_port_is_exclusive_and_free_afterwards() -> None:
    async with serving() as (_, port), calling(port) as echo:
        await echo(b"")
        with pytest.raises(ResourceError, match="the port is taken"):
            async with serving(f"127.0.0.1:{port}"):
                pass
    async with serving(f"127.0.0.1:{port}"), calling(port) as echo:
        assert await echo(b"again") == b"again"
