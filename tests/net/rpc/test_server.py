"""The gRPC server on loopback: authentication, error statuses, and robustness."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import trio

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import (
    CancelledByUs,
    ForgedError,
    LocalError,
    MalformedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    ResourceError,
    UnreachableError,
    UsageError,
)
from p2pnet.net.bridge import open_bridge
from p2pnet.net.identity import SERVER_NAME, ServerCertificate, make_certificate
from p2pnet.net.rpc.authentication import SESSION_METADATA, make_proof, version_range
from p2pnet.net.rpc.channel import CHANNEL_OPTIONS, Channel, NoSessionError
from p2pnet.net.rpc.control_socket import control_channel
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, Method, method_for, served
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import common_pb2 as pb
from p2pnet.v1 import session_pb2, vnode_pb2
from p2pnet.v1.orchestrator_pb2 import StatusReply

pytestmark = pytest.mark.runs_on("asyncio")

LONG_S = 20.0  # only reached if there is a bug
HOST = KeyPair.from_seed(b"h" * 32)
ALICE = KeyPair.from_seed(b"a" * 32)
CERTIFICATE = make_certificate()


async def whoami(request: pb.Refusal, caller: Caller) -> pb.Refusal:
    shown = (ticket.decode() for ticket in caller.tickets)
    return pb.Refusal(host=" ".join((*caller.peer_ids, *shown)), detail=request.detail)


async def echo(request: pb.Tensor, caller: Caller) -> pb.Tensor:
    return request


async def count_to(request: pb.Refusal, caller: Caller) -> AsyncGenerator[pb.Refusal, None]:
    for i in range(request.term):
        yield pb.Refusal(term=i, host=caller.peer_id)


async def total(requests: AsyncIterator[pb.Refusal], caller: Caller) -> pb.Refusal:
    return pb.Refusal(term=sum([request.term async for request in requests]))


async def double(
    requests: AsyncIterator[pb.Refusal], caller: Caller
) -> AsyncGenerator[pb.Refusal, None]:
    async for request in requests:
        yield pb.Refusal(term=2 * request.term)


def raising(error: Exception) -> Method:
    async def handler(request: pb.Refusal, caller: Caller) -> pb.Refusal:
        raise error

    return method_for(handler)


def methods() -> dict[str, Method]:
    return {
        "WhoAmI": method_for(whoami),
        "Echo": method_for(echo),
        "CountTo": method_for(count_to, timeout_s=LONG_S),
        "Total": method_for(total, timeout_s=LONG_S),
        "Double": method_for(double, timeout_s=LONG_S),
    }


class Bench:
    """A server on loopback with the service "Test", and a dialer."""

    def __init__(self, server: RpcServer, target: str) -> None:
        self.server = server
        self.contact = PeerContact(HOST.peer_id, (target,), CERTIFICATE.cert_der)
        self.dialer = TcpDialer(ALICE)

    @property
    def target(self) -> str:
        return self.contact.targets[0]

    async def whoami(self, detail: str = "") -> pb.Refusal:
        return await self.dialer.call(
            self.contact,
            "Test/WhoAmI",
            pb.Refusal(detail=detail),
            pb.Refusal,
            timeout_s=LONG_S,
        )

    async def raw(self, method: str, request: bytes, *, metadata: Any = ()) -> grpc.StatusCode:
        """Calls without a session, knowing only the certificate; returns the status."""
        async with raw_channel(self.target, CERTIFICATE) as channel:
            call: Any = channel.unary_unary(f"/p2pnet.v1.{method}")
            try:
                await call(request, timeout=LONG_S, metadata=metadata)
            except grpc.aio.AioRpcError as error:
                return error.code()
            return grpc.StatusCode.OK


@asynccontextmanager
async def raw_channel(
    target: str, certificate: ServerCertificate
) -> AsyncIterator[grpc.aio.Channel]:
    credentials = grpc.ssl_channel_credentials(certificate.cert_pem)
    options = (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME))
    async with grpc.aio.secure_channel(target, credentials, options=options) as channel:
        yield channel


@asynccontextmanager
async def a_bench(**limits: Any) -> AsyncIterator[Bench]:
    async with asyncio.timeout(LONG_S):
        server = RpcServer(CERTIFICATE, **limits)
        server.add("Test", methods())
        bench = Bench(server, await server.start("127.0.0.1:0"))
        try:
            yield bench
        finally:
            await bench.dialer.close()
            await server.stop(0)


async def test_the_handler_sees_the_callers_proven_peer_id() -> None:
    async with a_bench() as bench:
        reply = await bench.whoami("hello")
        assert (reply.host, reply.detail) == (ALICE.peer_id, "hello")


async def test_texts_cross_without_paths_and_control_characters() -> None:
    private, public = "no /home/ann/x:\n\x1b[2J", "no <path>:  [2J"
    request, seen = pb.Refusal(detail=private), []

    async def status(request: pb.Refusal, caller: Caller) -> StatusReply:
        seen.append(request.detail)
        return StatusReply(detail=private, volunteers={"peers": [{"why": private}]})

    async def old_status(requests: Any, caller: Caller, write: Any) -> bytes:
        return StatusReply(detail=private).SerializeToString()

    async with a_bench() as bench:
        ask = partial(bench.dialer.call, bench.contact, "Test/WhoAmI", request, timeout_s=LONG_S)
        bench.server.add("Test", {"WhoAmI": method_for(status)})
        sent = await ask(vnode_pb2.ReclaimReply)  # keeps the reply's fields unparsed
        assert sent.SerializeToString().count(public.encode()) == 2
        assert (seen, request.detail) == ([public], private)
        bench.server.add("Test", {"WhoAmI": Method(old_status, True, LONG_S)})
        assert (await ask(StatusReply)).detail == public
        bench.server.add("Test", {"WhoAmI": raising(ResourceError(private))})
        with pytest.raises(RefusedError, match="refused: no <path>:"):
            await ask(StatusReply)


async def test_the_handler_sees_the_callers_ip_group() -> None:
    async def group(request: pb.Refusal, caller: Caller) -> pb.Refusal:
        return pb.Refusal(host=caller.ip_group)

    async with a_bench() as bench:
        bench.server.add("Test", {"WhoAmI": method_for(group)})
        assert (await bench.whoami()).host == "127.0.0.1"


async def test_the_handler_sees_the_callers_further_keys() -> None:
    async with a_bench() as bench:
        await bench.dialer.close()
        bench.dialer = TcpDialer(ALICE, also=[HOST], tickets=[b"ticket"])
        assert (await bench.whoami()).host.split() == [ALICE.peer_id, HOST.peer_id, "ticket"]


async def test_methods_have_names_and_types_of_their_handlers() -> None:
    async def _where_is(request: pb.Refusal, caller: Caller) -> pb.Refusal:
        return pb.Refusal(host=caller.peer_id, detail=request.detail)

    async with a_bench() as bench:
        bench.server.add("Named", served(_where_is))
        reply = await bench.dialer.call(
            bench.contact, "Named/WhereIs", pb.Refusal(detail="x"), pb.Refusal, timeout_s=LONG_S
        )
        assert reply == pb.Refusal(host=ALICE.peer_id, detail="x")


async def test_a_refusal_with_a_code_is_a_reply() -> None:
    async def refuse(request: pb.Refusal, caller: Caller) -> vnode_pb2.HopReply:
        raise RefusedError("full", code=pb.REFUSAL_CODE_BUSY, epoch=3)

    async with a_bench() as bench:
        bench.server.add("Busy", {"Train": method_for(refuse)})
        reply = await bench.dialer.call(
            bench.contact, "Busy/Train", pb.Refusal(), vnode_pb2.HopReply, timeout_s=LONG_S
        )
        assert reply.refusal == pb.Refusal(code="REFUSAL_CODE_BUSY", detail="full", term=3)


@pytest.mark.runs_on("trio")
async def test_handler_may_call_into_trio() -> None:
    server, dialer = RpcServer(CERTIFICATE), TcpDialer(ALICE)
    with trio.fail_after(LONG_S):
        async with open_bridge() as bridge:

            async def on_trio(detail: str) -> pb.Refusal:
                await trio.lowlevel.checkpoint()
                return pb.Refusal(detail=f"trio says {detail}")

            async def handler(request: pb.Refusal, caller: Caller) -> pb.Refusal:
                return await bridge.to_trio(on_trio, request.detail, timeout_s=LONG_S)

            async def ask(target: str) -> str:
                contact = PeerContact(HOST.peer_id, (target,), CERTIFICATE.cert_der)
                request = pb.Refusal(detail="hello")
                reply = await dialer.call(
                    contact, "Test/Ask", request, pb.Refusal, timeout_s=LONG_S
                )
                return reply.detail

            server.add("Test", {"Ask": method_for(handler)})
            target = await bridge.to_asyncio(server.start, "127.0.0.1:0", timeout_s=LONG_S)
            assert await bridge.to_asyncio(ask, target, timeout_s=LONG_S) == "trio says hello"
            await bridge.to_asyncio(dialer.close, timeout_s=LONG_S)
            await bridge.to_asyncio(server.stop, 0.0, timeout_s=LONG_S)


async def test_streams_of_each_shape() -> None:
    async with a_bench() as bench:
        async with bench.dialer.stream(
            bench.contact, "Test/CountTo", pb.Refusal, timeout_s=LONG_S
        ) as stream:
            await stream.write(pb.Refusal(term=3))
            await stream.done_writing()
            assert [(r.term, r.host) async for r in stream] == [
                (i, ALICE.peer_id) for i in range(3)
            ]
        async with bench.dialer.stream(
            bench.contact, "Test/Total", pb.Refusal, timeout_s=LONG_S
        ) as stream:
            for i in range(5):
                await stream.write(pb.Refusal(term=i))
            await stream.done_writing()
            reply = await stream.read()
            assert reply is not None
            assert reply.term == 10
            assert await stream.read() is None
        async with bench.dialer.stream(
            bench.contact, "Test/Double", pb.Refusal, timeout_s=LONG_S
        ) as stream:
            for i in range(3):
                await stream.write(pb.Refusal(term=i))
                reply = await stream.read()
                assert reply is not None
                assert reply.term == 2 * i


@pytest.mark.parametrize("size_bytes", [0, 128 << 10, 32 << 20])
@pytest.mark.more
async def test_tensor_round_trip(size_bytes: int) -> None:
    async with a_bench() as bench:
        tensor = pb.Tensor(payload=bytes(size_bytes), shape=[size_bytes])
        reply = await bench.dialer.call(
            bench.contact, "Test/Echo", tensor, pb.Tensor, timeout_s=LONG_S
        )
        assert reply == tensor


@pytest.mark.medium
async def test_thousand_concurrent_calls() -> None:
    async with a_bench() as bench:
        replies = await asyncio.gather(*(bench.whoami(str(i)) for i in range(1000)))
        assert [reply.detail for reply in replies] == [str(i) for i in range(1000)]


async def test_concurrent_calls_per_caller_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnet.net.rpc.server.CALLS_PER_PEER_MAX", 1)
    async with a_bench() as bench:
        entered, release = asyncio.Event(), asyncio.Event()

        async def wait(request: pb.Refusal, caller: Caller) -> pb.Refusal:
            entered.set()
            await release.wait()
            return request

        bench.server.add("Test", {"Wait": method_for(wait)})
        first = asyncio.create_task(
            bench.dialer.call(
                bench.contact, "Test/Wait", pb.Refusal(), pb.Refusal, timeout_s=LONG_S
            )
        )
        await entered.wait()
        with pytest.raises(RefusedError, match="of your calls are in progress"):
            await bench.whoami()
        release.set()
        await first
        await bench.whoami()


async def test_unauthenticated_callers_are_refused() -> None:
    async with a_bench() as bench:
        refused = grpc.StatusCode.UNAUTHENTICATED
        assert await bench.raw("Test/WhoAmI", b"") is refused
        assert await bench.raw("No/Such", b"") is refused
        token = ((SESSION_METADATA, b"t" * 32),)
        assert await bench.raw("Test/WhoAmI", b"", metadata=token) is refused
        async with raw_channel(bench.target, CERTIFICATE) as raw:
            with pytest.raises(NoSessionError, match="no session: authenticate with"):
                await Channel(raw, "host").open("Test/Double", pb.Refusal, timeout_s=LONG_S)


async def test_a_closed_swarm_serves_only_its_members() -> None:
    members = {HOST.peer_id: None}
    async with a_bench(admits=members.__contains__) as bench:
        with pytest.raises(RefusedError, match="only its members"):
            await bench.whoami()
        await bench.dialer.close()
        bench.dialer = TcpDialer(ALICE, also=[HOST])
        await bench.whoami()
        members.clear()  # this also ends an open session
        with pytest.raises(RefusedError, match="only its members"):
            await bench.whoami()


async def test_open_stream_ends_when_its_caller_is_expelled() -> None:
    members = {ALICE.peer_id: None}
    async with (
        a_bench(admits=members.__contains__) as bench,
        bench.dialer.stream(bench.contact, "Test/Double", pb.Refusal, timeout_s=LONG_S) as stream,
    ):
        await stream.write(pb.Refusal(detail="a"))
        assert await stream.read(timeout_s=LONG_S) is not None
        members.clear()
        await stream.write(pb.Refusal(detail="b"))
        with pytest.raises(RefusedError, match="no longer a member"):
            await stream.read(timeout_s=LONG_S)


async def test_unknown_caller_presents_its_credential() -> None:
    members: dict[str, None] = {}

    def refuses(peer_id: str, shown: Sequence[bytes]) -> str:
        if shown != [b"credential"]:
            return "it has none"
        members[peer_id] = None
        return ""

    async with a_bench(admits=members.__contains__, refuses=refuses) as bench:
        with pytest.raises(RefusedError, match="it has none"):
            await bench.whoami()
        await bench.dialer.close()
        bench.dialer = TcpDialer(ALICE, credentials=[b"credential"])
        await bench.whoami()


async def test_plaintext_is_refused() -> None:
    async with a_bench() as bench:
        async with grpc.aio.insecure_channel(bench.target, options=CHANNEL_OPTIONS) as raw:
            with pytest.raises(UnreachableError):
                await Channel(raw, "host").call(
                    "Session/Challenge",
                    session_pb2.ChallengeRequest(versions=version_range()),
                    session_pb2.ChallengeReply,
                    timeout_s=LONG_S,
                )
        await bench.whoami()


async def test_a_replayed_proof_and_one_for_another_server_are_refused() -> None:
    async with a_bench() as bench, raw_channel(bench.target, CERTIFICATE) as raw:
        channel = Channel(raw, "host")

        async def challenge() -> session_pb2.ChallengeReply:
            return await channel.call(
                "Session/Challenge",
                session_pb2.ChallengeRequest(versions=version_range()),
                session_pb2.ChallengeReply,
                timeout_s=LONG_S,
            )

        async def open_session(proof: session_pb2.OpenRequest) -> session_pb2.OpenReply:
            return await channel.call(
                "Session/Open", proof, session_pb2.OpenReply, timeout_s=LONG_S
            )

        proof = make_proof(ALICE, await challenge(), CERTIFICATE.digest)
        assert len((await open_session(proof)).token) == 32
        with pytest.raises(RefusedError, match="used"):
            await open_session(proof)
        elsewhere = make_proof(ALICE, await challenge(), sha256(b"another certificate"))
        with pytest.raises(RefusedError, match="made for another server"):
            await open_session(elsewhere)


@pytest.mark.parametrize("garbage", [b"\xff", b"\x0a\xff\xff"])
async def test_unparsable_request_is_an_invalid_argument(garbage: bytes) -> None:
    async with a_bench() as bench:
        assert await bench.raw("Session/Open", garbage) is grpc.StatusCode.INVALID_ARGUMENT
        await bench.whoami()


@pytest.mark.parametrize(
    ("error", "kind", "text"),
    [
        (KeyError("secret"), RefusedError, "see the log of the node"),
        (RefusedError("not today"), RefusedError, "not today"),
        (ForgedError("forged"), RefusedError, "forged"),
        (ResourceError("disk full"), RefusedError, "disk full"),
        (NotFoundError("no such thing"), RefusedError, "no such thing"),
        (UnreachableError("a third peer is gone"), RefusedError, "a third peer is gone"),
        (TimeoutError(), RefusedError, "timed out"),
        (CancelledByUs("shutting down"), UnreachableError, "shutting down"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
async def test_handler_errors_map_to_client_errors(
    error: Exception, kind: type[Exception], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.ERROR):
        async with a_bench() as bench:
            bench.server.add("Test", {"Fail": raising(error)})
            with pytest.raises(kind, match=text) as caught:
                await bench.dialer.call(
                    bench.contact, "Test/Fail", pb.Refusal(), pb.Refusal, timeout_s=LONG_S
                )
            assert type(caught.value) is kind
            assert "secret" not in str(caught.value)
            await bench.whoami()  # the server still works
    assert ("KeyError" in caplog.text) == isinstance(error, KeyError)


async def test_wrong_reply_type_is_an_internal_error() -> None:
    async def wrong(request: pb.Tensor, caller: Caller) -> pb.Refusal:
        return request  # type: ignore[return-value]

    async with a_bench() as bench:
        bench.server.add("Test", {"Wrong": method_for(wrong)})
        with pytest.raises(RefusedError, match="internal error"):
            await bench.dialer.call(
                bench.contact, "Test/Wrong", pb.Tensor(), pb.Refusal, timeout_s=LONG_S
            )


async def test_stream_error_arrives_after_the_earlier_replies() -> None:
    async with a_bench() as bench:

        async def one_then_fail(
            request: pb.Refusal, caller: Caller
        ) -> AsyncGenerator[pb.Refusal, None]:
            yield request
            raise RefusedError("no more")

        method = method_for(one_then_fail, timeout_s=LONG_S)
        bench.server.add("Test", {"OneThenFail": method})
        async with bench.dialer.stream(
            bench.contact, "Test/OneThenFail", pb.Refusal, timeout_s=LONG_S
        ) as stream:
            await stream.write(pb.Refusal(term=7))
            first = await stream.read()
            assert first is not None
            assert first.term == 7
            with pytest.raises(RefusedError, match="no more"):
                await stream.read()


async def test_writer_gets_the_reason_why_a_stream_ended() -> None:
    async def refuse(
        requests: AsyncIterator[pb.Refusal], caller: Caller
    ) -> AsyncGenerator[pb.Refusal, None]:
        async for _ in requests:
            raise RefusedError("that is enough")
        yield pb.Refusal()

    async def write_on(bench: Bench) -> None:
        async with bench.dialer.stream(
            bench.contact, "Late/Refuse", pb.Refusal, timeout_s=LONG_S
        ) as stream:
            with suppress(RefusedError, CancelledByUs):
                while True:
                    await stream.write(pb.Refusal())
            with pytest.raises(RefusedError, match="that is enough"):
                await stream.read()

    async with a_bench() as bench:
        method = method_for(refuse, timeout_s=LONG_S)
        bench.server.add("Late", {"Refuse": method})
        for _ in range(20):  # in most runs a message is in flight when the stream ends
            await write_on(bench)


async def test_a_handler_has_a_deadline_of_its_own() -> None:
    async with a_bench() as bench:

        async def hang(request: pb.Refusal, caller: Caller) -> pb.Refusal:
            assert caller.timeout_s == 0.01
            await asyncio.Event().wait()
            return request

        method = method_for(hang, timeout_s=0.01)
        bench.server.add("Test", {"Hang": method})
        with pytest.raises(RefusedError, match="timed out"):
            await bench.dialer.call(
                bench.contact, "Test/Hang", pb.Refusal(), pb.Refusal, timeout_s=LONG_S
            )


async def test_a_handler_whose_work_was_cancelled_answers_at_once() -> None:
    async def given_up(request: pb.Refusal, caller: Caller) -> pb.Refusal:
        work = asyncio.get_running_loop().create_future()
        work.cancel()
        await work
        return pb.Refusal()

    async with a_bench() as bench:
        bench.server.add("Given", {"Up": method_for(given_up)})
        with pytest.raises(RefusedError, match="was cancelled"):
            await bench.dialer.call(
                bench.contact, "Given/Up", pb.Refusal(), pb.Refusal, timeout_s=LONG_S * 2
            )


async def test_a_caller_that_leaves_a_stream_ends_its_handler() -> None:
    async with a_bench() as bench:
        ended = asyncio.Event()

        async def forever(
            requests: AsyncIterator[pb.Refusal], caller: Caller
        ) -> AsyncGenerator[pb.Refusal, None]:
            try:
                async for request in requests:
                    yield request
            finally:
                ended.set()

        bench.server.add("Test", {"Forever": method_for(forever, timeout_s=LONG_S)})
        async with bench.dialer.stream(
            bench.contact, "Test/Forever", pb.Refusal, timeout_s=LONG_S
        ) as stream:
            await stream.write(pb.Refusal(term=1))
            await stream.read()
        await ended.wait()


@pytest.mark.parametrize(
    "garbage", [b"GET / HTTP/1.1\r\n\r\n", bytes(4096), b"\x16\x03\x01\xff\xff"]
)
async def test_garbage_on_the_port_is_harmless(garbage: bytes) -> None:
    async with a_bench() as bench:
        host, port = bench.target.split(":")
        for _ in range(5):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(garbage)
            writer.write_eof()
            await reader.read()  # until the server closes the connection
            writer.close()
        await bench.whoami()


async def test_taken_port_gives_a_clear_error() -> None:
    async with a_bench() as bench:
        second = RpcServer(CERTIFICATE)
        with pytest.raises(ResourceError, match=f"cannot listen on {bench.target}: the port"):
            await second.start(bench.target)
        await second.stop(0)
        with socket.socket() as other:
            other.bind(("127.0.0.1", 0))
            other.listen()
            third = RpcServer(CERTIFICATE)
            with pytest.raises(ResourceError):
                await third.start(f"127.0.0.1:{other.getsockname()[1]}")
            await third.stop(0)


async def test_server_listens_on_every_host() -> None:
    async with asyncio.timeout(LONG_S):
        server = RpcServer(CERTIFICATE)
        server.add("Test", methods())
        target = await server.start("127.0.0.1:0", "127.0.0.2")
        try:
            for host in ("127.0.0.1", "127.0.0.2"):
                at = target.replace("127.0.0.1", host)
                async with raw_channel(at, CERTIFICATE) as channel:
                    await asyncio.wait_for(channel.channel_ready(), LONG_S)
        finally:
            await server.stop(0)


@asynccontextmanager
async def on_unix(path: Path, extra: dict[str, Method]) -> AsyncIterator[Channel]:
    async with asyncio.timeout(LONG_S):
        server = RpcServer()
        server.add("Test", {**methods(), **extra})
        await server.start_control(path)
        channel = control_channel(path)
        try:
            yield channel
        finally:
            await channel.close()
            await server.stop(0)


@pytest.mark.parametrize("name", ["a%2Fb", "a#b?c=d", 'it\'s "ours"', "é ü\n", ":b%"])
async def test_socket_path_may_have_any_characters(tmp_path: Path, name: str) -> None:
    async with on_unix(tmp_path / name, {}) as channel:
        await channel.call("Test/WhoAmI", pb.Refusal(), pb.Refusal, timeout_s=LONG_S)
        assert os.listdir(tmp_path) == [name]


async def test_control_socket_is_private_and_needs_no_session(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    for _ in range(2):  # a second start replaces the old socket
        async with on_unix(path, {}) as channel:
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            reply = await channel.call("Test/WhoAmI", pb.Refusal(), pb.Refusal, timeout_s=LONG_S)
            assert reply.host == ""
            async with channel.stream("Test/CountTo", pb.Refusal, timeout_s=LONG_S) as stream:
                await stream.write(pb.Refusal(term=2))
                await stream.done_writing()
                assert [r.term async for r in stream] == [0, 1]


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (NotFoundError("no network digits"), NotFoundError),
        (UsageError("a bad name"), UsageError),
        (ResourceError("disk full"), ResourceError),
        (LocalError("our own fault"), LocalError),
        (RefusedError("no"), RefusedError),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
async def test_the_local_nodes_errors_keep_their_kind(
    tmp_path: Path, error: P2PNetError, kind: type[P2PNetError]
) -> None:
    async with on_unix(tmp_path / "s", {"Fail": raising(error)}) as channel:
        with pytest.raises(kind, match=str(error)) as caught:
            await channel.call("Test/Fail", pb.Refusal(), pb.Refusal, timeout_s=LONG_S)
        assert type(caught.value) is kind


async def test_no_node_on_the_socket(tmp_path: Path) -> None:
    channel = control_channel(tmp_path / "nobody.sock")
    with pytest.raises(UnreachableError, match="the local node"):
        await channel.call("Test/WhoAmI", pb.Refusal(), pb.Refusal, timeout_s=LONG_S)
    await channel.close()
    with pytest.raises(CancelledByUs):
        await channel.call("Test/WhoAmI", pb.Refusal(), pb.Refusal, timeout_s=LONG_S)


async def test_unusable_socket_path_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ResourceError, match="too long for a socket"):
        await RpcServer().start_control(tmp_path / ("x" * 120))
    (tmp_path / "file").write_text("precious")
    with pytest.raises(ResourceError, match="cannot create the socket"):
        await RpcServer().start_control(tmp_path / "file")
    assert (tmp_path / "file").read_text() == "precious"
    with pytest.raises(ValueError, match="needs a certificate"):
        await RpcServer().start("127.0.0.1:0")


async def test_unparsable_reply_is_the_peers_fault() -> None:
    async with a_bench() as bench:

        async def garbage(requests: Any, caller: Caller, write: Any) -> bytes:
            return b"\xff\xff"

        bench.server.add("Test", {"Garbage": Method(garbage, True, LONG_S)})
        with pytest.raises(MalformedError, match="not a Refusal"):
            await bench.dialer.call(
                bench.contact, "Test/Garbage", pb.Refusal(), pb.Refusal, timeout_s=LONG_S
            )
