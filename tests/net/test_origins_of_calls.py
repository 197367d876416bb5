"""A call that was passed on to this node's listener never counts as a local one."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest
import trio

from p2pnet.base import clock
from p2pnet.base.keys import KeyPair
from p2pnet.errors import UnreachableError
from p2pnet.net.identity import make_certificate
from p2pnet.net.nat.relay import pass_on
from p2pnet.net.origins import observed_group, passed_on
from p2pnet.net.rpc import server
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.platforms import sockets
from p2pnet.v1.common_pb2 import Tensor

HOST, CALLER = KeyPair.from_seed(b"h" * 32), KeyPair.from_seed(b"c" * 32)
LOCAL = "/ip4/127.0.0.1/tcp/5000"


class Forwarder:
    """Passes one connection on to a loopback port, on a trio thread, like a node behind NAT."""

    def __init__(self, port: int) -> None:
        self._front = socket.create_server(("127.0.0.1", 0))
        self.target = f"127.0.0.1:{self._front.getsockname()[1]}"
        self._thread = threading.Thread(target=trio.run, args=(self._run, port), daemon=True)
        self._thread.start()

    def disconnect(self) -> None:
        """Ends the connection, and waits until it is closed."""
        self._token.run_sync_soon(self._scope.cancel)
        self._thread.join()

    async def _run(self, port: int) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._scope = trio.CancelScope()
        with self._scope, trio.socket.from_stdlib_socket(self._front) as front:
            caller = trio.SocketStream((await front.accept())[0])
            async with caller, await trio.open_tcp_stream("127.0.0.1", port) as here:
                await pass_on(caller, here)


@pytest.mark.runs_on("asyncio")
@pytest.mark.skipif(not sockets.can_list_descriptors(), reason="the proxy refuses such a call")
async def test_a_call_that_outlives_its_connection_keeps_its_ip_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    groups = asyncio.Queue[str]()
    answer = server._Dispatcher._answer

    async def note(request: Tensor, caller: Caller) -> Tensor:
        groups.put_nowait(caller.ip_group)
        return request

    def answer_after_disconnect(*arguments: Any) -> Any:
        forwarder.disconnect()  # as if the event loop had been busy since the call arrived
        return answer(*arguments)

    certificate = make_certificate()
    rpc, dialer = server.RpcServer(certificate), TcpDialer(CALLER)
    rpc.add("Test", {"Note": method_for(note)})
    try:
        forwarder = Forwarder(int((await rpc.start("127.0.0.1:0")).rpartition(":")[2]))
        contact = PeerContact(HOST.peer_id, (forwarder.target,), certificate.cert_der)
        await dialer.call(contact, "Test/Note", Tensor(), Tensor, timeout_s=30)
        assert await groups.get() == "via 127.0.0.1"
        monkeypatch.setattr(server._Dispatcher, "_answer", answer_after_disconnect)
        with pytest.raises(UnreachableError):
            await dialer.call(contact, "Test/Note", Tensor(), Tensor, timeout_s=30)
        assert await groups.get() == "via 127.0.0.1"
    finally:
        await dialer.close()
        await rpc.stop(0)


def test_an_address_is_local_again_some_time_after_its_last_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def let_time_pass() -> None:
        later = clock.now() + 60
        monkeypatch.setattr(clock, "now", lambda: later)

    monkeypatch.setattr("p2pnet.net.origins._ended", {})  # its times must not reach other tests
    with passed_on(LOCAL, "9.9.9.9"):
        with passed_on(LOCAL, "9.9.9.9"):  # from the same port to the node's other listener
            pass
        let_time_pass()
        assert observed_group(LOCAL) == "via 9.9.9.0/24"
    assert observed_group(LOCAL) == "via 9.9.9.0/24"
    let_time_pass()
    assert observed_group(LOCAL) == "127.0.0.1"
