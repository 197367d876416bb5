"""The control socket as Windows has it, a loopback port with mutual TLS, on any system."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import grpc.aio
import pytest

from p2pnet.errors import CancelledByUs, UnreachableError
from p2pnet.net.identity import SERVER_NAME, make_certificate
from p2pnet.net.rpc.channel import CHANNEL_OPTIONS, Channel
from p2pnet.net.rpc.control_socket import control_channel
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.platforms import sockets
from p2pnet.platforms.permissions import is_private
from p2pnet.v1.common_pb2 import Refusal

pytestmark = pytest.mark.runs_on("asyncio", limit_s=60)


@pytest.fixture(autouse=True)
def without_unix_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "HAS_UNIX_SOCKETS", False)


@asynccontextmanager
async def node(path: Path, name: str) -> AsyncIterator[None]:
    async def answer(request: Refusal, caller: Caller) -> Refusal:
        return Refusal(host=name)

    server = RpcServer()
    server.add("Test", {"Name": method_for(answer)})
    await server.start_control(path)
    try:
        yield
    finally:
        await server.stop(0)


async def name_of(channel: Channel) -> str:
    return (await channel.call("Test/Name", Refusal(), Refusal, timeout_s=20)).host


async def test_a_client_follows_the_node_through_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    channel = control_channel(path)
    with pytest.raises(UnreachableError, match="it is not running"):
        await name_of(channel)
    for name in ("first", "second"):  # the second finds a stale file, as after a kill
        async with node(path, name):
            assert is_private(path)
            assert await name_of(channel) == name
        await channel.until_broken()
    await channel.close()
    with pytest.raises(CancelledByUs):
        await name_of(channel)


@pytest.mark.parametrize("shows", ["no TLS", "no key", "another key", "the key"])
async def test_only_a_reader_of_the_file_is_served(tmp_path: Path, shows: str) -> None:
    async with node(tmp_path / "s", "node"):
        port, _, pem = (tmp_path / "s").read_bytes().partition(b"\n")
        other = make_certificate()
        pair = {"another key": (other.key_pem, other.cert_pem), "the key": (pem, pem)}
        target = f"127.0.0.1:{int(port)}"
        options = (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME))
        if shows == "no TLS":
            raw = grpc.aio.insecure_channel(target, options)
        else:
            credentials = grpc.ssl_channel_credentials(pem, *pair.get(shows, ()))
            raw = grpc.aio.secure_channel(target, credentials, options)
        async with raw:
            if shows == "the key":
                assert await name_of(Channel(raw, "node")) == "node"
            else:
                with pytest.raises(UnreachableError):
                    await name_of(Channel(raw, "node"))


async def test_another_server_on_a_dead_nodes_port_is_not_believed(tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    async with node(ours, "node"):
        pem = ours.read_bytes().partition(b"\n")[2]
    other = RpcServer(make_certificate())  # it asks for no client certificate
    port = (await other.start("127.0.0.1:0")).rpartition(":")[2]
    ours.write_bytes(port.encode() + b"\n" + pem)
    channel = control_channel(ours)
    try:
        with pytest.raises(UnreachableError, match="another node answers"):
            await name_of(channel)
    finally:
        await channel.close()
        await other.stop(0)
