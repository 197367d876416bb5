"""The dialer on loopback: certificate pinning, versions, lost sessions, dead or silent peers."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path

import pytest
from blackhole import blackhole_port

from p2pnet.base.keys import KeyPair
from p2pnet.errors import CancelledByUs, MalformedError, UnreachableError, VersionError
from p2pnet.net.identity import ServerCertificate, load_or_create_certificate, make_certificate
from p2pnet.net.nat import tunnel
from p2pnet.net.rpc.authentication import PROTOCOL_VERSIONS, SESSIONS_PER_PEER_MAX
from p2pnet.net.rpc.channel import target_uri
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import common_pb2 as pb

pytestmark = pytest.mark.runs_on("asyncio")

LONG_S = 60.0  # only reached if there is a bug
FAST_S = LONG_S / 3  # what "fails fast" means: long before any deadline, however busy the machine
HOST = KeyPair.from_seed(b"h" * 32)
ALICE = KeyPair.from_seed(b"a" * 32)
CERTIFICATE = make_certificate()


async def whoami(request: pb.Refusal, caller: Caller) -> pb.Refusal:
    return pb.Refusal(host=caller.peer_id)


async def echo(
    requests: AsyncIterator[pb.Refusal], caller: Caller
) -> AsyncGenerator[pb.Refusal, None]:
    async for request in requests:
        yield request


@asynccontextmanager
async def serving(
    address: str = "127.0.0.1:0",
    *,
    certificate: ServerCertificate = CERTIFICATE,
    versions: tuple[int, int] = PROTOCOL_VERSIONS,
    answer: Callable[[pb.Refusal, Caller], Awaitable[pb.Refusal]] = whoami,
) -> AsyncIterator[PeerContact]:
    server = RpcServer(certificate, versions=versions)
    methods = {
        "WhoAmI": method_for(answer),
        "Echo": method_for(echo, timeout_s=LONG_S),
    }
    server.add("Test", methods)
    server.add("Blob", {"Get": methods["Echo"]})
    target = await server.start(address)
    try:
        yield PeerContact(HOST.peer_id, (target,), certificate.cert_der)
    finally:
        await server.stop(0)


async def ask(dialer: TcpDialer, contact: PeerContact, timeout_s: float = LONG_S) -> str:
    reply = await dialer.call(contact, "Test/WhoAmI", pb.Refusal(), pb.Refusal, timeout_s=timeout_s)
    return reply.host


@asynccontextmanager
async def a_dialer(dialer: TcpDialer | None = None) -> AsyncIterator[TcpDialer]:
    async with asyncio.timeout(LONG_S):
        own = dialer or TcpDialer(ALICE, target_s=LONG_S)
        try:
            yield own
        finally:
            await own.close()


@contextmanager
def free_port() -> Iterator[int]:
    """A port that nobody listens on, held so that nobody takes it."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


async def test_a_tunnel_is_requested_by_http_connect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("no_proxy", "localhost,127.0.0.1")
    requested: list[tuple[str, int]] = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requested.append(tunnel.parse_request(await reader.readuntil(b"\r\n\r\n")))
        writer.write(tunnel.ACCEPTED)
        back, forth = await asyncio.open_connection(*contact.targets[0].split(":"))
        await asyncio.gather(copy(reader, forth), copy(back, writer))
        over.set()

    over = asyncio.Event()
    async with serving() as contact, await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        target = f"relay:127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with a_dialer() as dialer:
            relayed = PeerContact(contact.peer_id, (target,), contact.certificate_der, relays=1)
            assert await ask(dialer, relayed) == ALICE.peer_id
        await asyncio.wait_for(over.wait(), LONG_S)
    assert requested == [(HOST.peer_id, tunnel.GRPC_LISTENER)]


async def test_a_wrong_pin_is_refused() -> None:
    async with a_dialer() as dialer, serving() as contact:
        other = make_certificate().cert_der
        wrong = PeerContact(contact.peer_id, contact.targets, other)
        with pytest.raises(UnreachableError, match="another node answers"):
            await ask(dialer, wrong)
        assert await ask(dialer, contact) == ALICE.peer_id


async def test_invalid_certificate_is_malformed() -> None:
    async with a_dialer() as dialer:
        with pytest.raises(MalformedError):
            await ask(dialer, PeerContact(HOST.peer_id, ("127.0.0.1:1",), b"x"))
        with pytest.raises(UnreachableError, match="no address for gRPC"):
            await ask(dialer, PeerContact(HOST.peer_id, (), CERTIFICATE.cert_der))


@pytest.mark.parametrize("theirs", [(1, 1), (7, 7)])
async def test_no_version_in_common_is_a_version_error(theirs: tuple[int, int]) -> None:
    async with a_dialer() as dialer, serving(versions=theirs) as contact:
        with pytest.raises(VersionError, match="no protocol version in common"):
            await ask(dialer, contact)


async def test_a_newer_peer_speaks_our_version() -> None:
    async with a_dialer() as dialer, serving(versions=(1, 5)) as contact:
        assert await ask(dialer, contact) == ALICE.peer_id


async def test_dead_targets_are_skipped_quickly() -> None:
    async with a_dialer() as dialer:
        with free_port() as dead:
            async with serving() as contact:
                targets = ("nonsense", "unix:/tmp/x", f"127.0.0.1:{dead}", *contact.targets)
                contact = PeerContact(contact.peer_id, targets, contact.certificate_der)
                async with asyncio.timeout(FAST_S):
                    assert await ask(dialer, contact) == ALICE.peer_id


async def test_closed_port_fails_fast_with_a_reason() -> None:
    async with a_dialer() as dialer:
        with free_port() as dead:
            target = f"127.0.0.1:{dead}"
            contact = PeerContact(HOST.peer_id, (target,), CERTIFICATE.cert_der)
            for _ in range(3):  # later attempts have no backoff either
                async with asyncio.timeout(FAST_S):
                    with pytest.raises(UnreachableError, match=f"{target}: .*refused"):
                        await ask(dialer, contact)


async def test_a_silent_listener_costs_its_deadline_and_no_more() -> None:
    async with a_dialer(TcpDialer(ALICE, target_s=1.0)) as dialer:
        with socket.socket() as silent:  # the kernel accepts; nobody ever answers
            silent.bind(("127.0.0.1", 0))
            silent.listen()
            target = f"127.0.0.1:{silent.getsockname()[1]}"
            async with serving() as contact:
                targets = (target, *contact.targets)
                both = PeerContact(contact.peer_id, targets, contact.certificate_der)
                assert await ask(dialer, both) == ALICE.peer_id
            contact = PeerContact(HOST.peer_id, (target,), CERTIFICATE.cert_der)
            await dialer.forget(HOST.peer_id)
            async with asyncio.timeout(FAST_S):
                with pytest.raises(UnreachableError, match="did not answer in time"):
                    await ask(dialer, contact, timeout_s=0.05)


@pytest.mark.more
async def test_black_holed_addresses_do_not_delay_a_call() -> None:
    """Like addresses in another network, which neither accept nor refuse connections."""
    async with a_dialer(TcpDialer(ALICE, target_s=LONG_S)) as dialer, serving() as contact:
        with blackhole_port() as port:
            targets = (*[f"127.0.0.1:{port}"] * 5, *contact.targets)
            all_of_them = PeerContact(contact.peer_id, targets, contact.certificate_der)
            assert await ask(dialer, all_of_them, LONG_S / 2) == ALICE.peer_id


async def test_calls_do_not_share_a_connection_with_blobs() -> None:
    async with a_dialer() as dialer, serving() as contact:
        async with dialer.stream(contact, "Blob/Get", pb.Refusal, timeout_s=LONG_S):
            assert await ask(dialer, contact) == ALICE.peer_id
            assert len(dialer._links) == 2
        await dialer.forget(contact.peer_id)
        assert not dialer._links


async def test_concurrent_callers_share_one_dial() -> None:
    async with a_dialer() as dialer, serving() as contact:
        answers = await asyncio.gather(*(ask(dialer, contact) for _ in range(50)))
        assert answers == [ALICE.peer_id] * 50
        assert len(dialer._links) == 1


async def from_there(request: pb.Refusal, caller: Caller) -> pb.Refusal:
    return pb.Refusal(host="there")


class OneRoute:
    """A `RouteFinder` with one route, which records the route changes."""

    def __init__(self, target: str) -> None:
        self.uri = target_uri(target)
        self.taken: asyncio.Queue[str] = asyncio.Queue()

    async def find(self, contact: PeerContact) -> AsyncGenerator[tuple[str, str], None]:
        yield self.uri, "better"

    def route_changed(self, peer_id: str, how: str) -> None:
        self.taken.put_nowait(how)


async def test_calls_move_from_a_relay_to_a_direct_route_and_back_if_it_breaks() -> None:
    async with a_dialer() as dialer, serving(answer=from_there) as relay:
        contact = PeerContact(relay.peer_id, relay.targets, relay.certificate_der, relays=1)
        async with serving() as better:
            router = OneRoute(better.targets[0])
            dialer.route_finder = router
            assert dialer.is_relayed(contact)
            async with dialer.stream(contact, "Test/Echo", pb.Refusal, timeout_s=LONG_S) as stream:
                assert await router.taken.get() == "better"
                assert stream.surpassed
                assert not dialer.is_relayed(contact)
                assert await ask(dialer, contact) == ALICE.peer_id
                await stream.write(pb.Refusal(host="x"))
                assert await stream.read() == pb.Refusal(host="x"), "an open stream continues"
        assert await router.taken.get() == ""
        assert await ask(dialer, contact) == "there"
        assert dialer.is_relayed(contact)


async def test_a_connection_from_before_a_peer_had_a_relay_stays_direct() -> None:
    async with a_dialer() as dialer, serving() as near, serving(answer=from_there) as relay:
        targets = (*relay.targets, *near.targets)
        later = PeerContact(near.peer_id, targets, near.certificate_der, relays=1)
        assert await ask(dialer, near) == ALICE.peer_id
        assert await ask(dialer, later) == ALICE.peer_id
        assert not dialer.is_relayed(later)


async def test_a_peer_with_another_address_is_dialled_there() -> None:
    async with a_dialer() as dialer, serving() as here, serving(answer=from_there) as there:
        both = PeerContact(here.peer_id, (*there.targets, *here.targets), here.certificate_der)
        assert await ask(dialer, here) == ALICE.peer_id
        assert await ask(dialer, both) == ALICE.peer_id, "it has the first address, too"
        assert await ask(dialer, there) == "there"
        assert len(dialer._links) == 1


async def test_cancelled_caller_does_not_cancel_anothers_dial() -> None:
    async with a_dialer() as dialer, serving() as contact:
        first = asyncio.create_task(ask(dialer, contact))
        second = asyncio.create_task(ask(dialer, contact))
        await asyncio.sleep(0)
        first.cancel()
        assert await second == ALICE.peer_id
        with pytest.raises(asyncio.CancelledError):
            await first


async def test_the_number_of_channels_is_bounded() -> None:
    async with a_dialer(TcpDialer(ALICE, links_max=2)) as dialer, serving() as contact:
        for i in range(5):
            peer_id = KeyPair.from_seed(bytes([i]) * 32).peer_id
            other = PeerContact(peer_id, contact.targets, contact.certificate_der)
            await ask(dialer, other)
            assert len(dialer._links) <= 2


async def test_a_restarted_server_is_called_again_with_a_new_session() -> None:
    async with a_dialer() as dialer:
        async with serving() as contact:
            assert await ask(dialer, contact) == ALICE.peer_id
        async with serving(contact.targets[0]):
            # The old connection may be found broken by the first call.
            for _ in range(2):
                async with asyncio.timeout(FAST_S):
                    try:
                        answer = await ask(dialer, contact)
                    except UnreachableError:
                        answer = await ask(dialer, contact)
                assert answer == ALICE.peer_id


async def test_a_session_that_the_server_forgot_is_opened_again() -> None:
    async def flood(contact: PeerContact) -> None:
        """Opens enough sessions as ALICE that the server evicts the earlier ones."""
        for _ in range(SESSIONS_PER_PEER_MAX):
            other = TcpDialer(ALICE)
            await ask(other, contact)
            await other.close()

    async with a_dialer() as dialer, serving() as contact:
        await ask(dialer, contact)
        await flood(contact)
        assert await asyncio.gather(*(ask(dialer, contact) for _ in range(20)))
        await flood(contact)
        async with dialer.stream(contact, "Test/Echo", pb.Refusal, timeout_s=LONG_S) as stream:
            await stream.write(pb.Refusal(term=3))
            assert await stream.read() == pb.Refusal(term=3)
        assert len(dialer._links) == 1


async def test_closing_ends_calls_in_progress_and_refuses_later_ones() -> None:
    async with a_dialer() as dialer, serving() as contact:
        entered = asyncio.Event()

        async def listen() -> None:
            async with dialer.stream(contact, "Test/Echo", pb.Refusal, timeout_s=LONG_S) as stream:
                entered.set()
                await stream.read()

        listening = asyncio.create_task(listen())
        await entered.wait()
        await dialer.close()
        with pytest.raises(CancelledByUs):
            await listening
        with pytest.raises(CancelledByUs):
            await ask(dialer, contact)


@pytest.mark.parametrize(
    ("target", "uri"),
    [
        ("127.0.0.1:80", "ipv4:127.0.0.1:80"),
        ("[::1]:80", "ipv6:[::1]:80"),
        ("node.example.org:443", "dns:node.example.org:443"),
    ],
)
def test_targets_become_grpc_uris(target: str, uri: str) -> None:
    assert target_uri(target) == uri


@pytest.mark.parametrize(
    "target",
    [
        *("", "host", "host:0", "host:65536", "[zz]:1", "[host]:1", "::1:80", "a b:1", "h:1\n"),
        *("unix:/a:1", "xds:///x:1", "a" * 300 + ":1"),
    ],
)
def test_invalid_targets_are_malformed(target: str) -> None:
    with pytest.raises(MalformedError):
        target_uri(target)


# A server in a process of its own, to be killed or stopped.
_SERVER = """
import asyncio, sys
from pathlib import Path
from p2pnet.net.rpc.methods import method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.net.identity import load_or_create_certificate
from p2pnet.v1 import common_pb2 as pb

async def whoami(request: pb.Refusal, caller: object) -> pb.Refusal:
    return pb.Refusal(host=caller.peer_id)

async def main():
    server = RpcServer(load_or_create_certificate(Path(sys.argv[1])))
    server.add("Test", {"WhoAmI": method_for(whoami)})
    print(await server.start("127.0.0.1:0"), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@contextmanager
def server_process(directory: Path) -> Iterator[tuple[int, PeerContact]]:
    certificate = load_or_create_certificate(directory)
    process = subprocess.Popen(
        [sys.executable, "-c", _SERVER, str(directory)],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    try:
        assert process.stdout is not None
        target = process.stdout.readline().strip()
        yield process.pid, PeerContact(HOST.peer_id, (target,), certificate.cert_der)
    finally:
        process.kill()
        process.communicate()


async def test_a_killed_server_is_unreachable_at_once(tmp_path: Path) -> None:
    with server_process(tmp_path) as (pid, contact):
        async with a_dialer() as dialer:
            assert await ask(dialer, contact) == ALICE.peer_id
            os.kill(pid, signal.SIGKILL)
            for _ in range(3):
                async with asyncio.timeout(FAST_S):
                    with pytest.raises(UnreachableError):
                        await ask(dialer, contact)


async def test_a_stopped_server_costs_its_callers_their_deadline_and_its_channel(
    tmp_path: Path,
) -> None:
    with server_process(tmp_path) as (pid, contact):
        async with a_dialer() as dialer:
            assert await ask(dialer, contact) == ALICE.peer_id
            os.kill(pid, signal.SIGSTOP)
            # First on the pooled channel, which is dropped; then on a new one that is still
            # dialling.
            for dials_left in (0, 1):
                began = time.monotonic()
                with pytest.raises(UnreachableError, match="did not answer in time"):
                    await ask(dialer, contact, timeout_s=0.2)
                assert time.monotonic() - began < FAST_S
                assert len(dialer._links) == dials_left
            os.kill(pid, signal.SIGCONT)
            assert await ask(dialer, contact) == ALICE.peer_id
