"""Bootstrap sources at URLs, in DNS and in pasted commands, against servers on loopback."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import dns.message
import dns.rcode
import dns.resolver
import dns.rrset
import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap import remote
from p2pnet.bootstrap.link import Link
from p2pnet.bootstrap.sources import LIST_BYTES_MAX, clone_list, parse_list, read, read_all
from p2pnet.errors import UsageError

ID_A, ID_B = (KeyPair.from_seed(bytes([n]) * 32).peer_id for n in (1, 2))
A, B = f"/ip4/192.0.2.1/tcp/4001/p2p/{ID_A}", f"/dns4/b.test/tcp/4001/p2p/{ID_B}"
PAGES = {
    "/list": f"\ufeff# peers\r\n{A}\r\nnonsense\r\n/dnsaddr/b.test\r\n".encode(),
    "/page": b"\n<!DOCTYPE html><html>",
    "/empty": b"# nobody yet\n",
    "/large": b"#" * (LIST_BYTES_MAX + 1),
    "/binary": b"\xff\0\1",
    "/nested": f"{A}\nhttp://127.0.0.1:1/other\n".encode(),
    "/cut": A.encode(),
}
TXT = {
    "_dnsaddr.swarm.test.": [
        f"dnsaddr={A}",
        f"dnsaddr=/dnsaddr/b.test/p2p/{ID_B}",
        f"dnsaddr=/ip4/192.0.2.1/udp/4001/quic-v1/p2p/{ID_A}",
        "dnsaddr=/dnsaddr/gone.test",
        "v=spf1 -all",
    ],
    "_dnsaddr.b.test.": [f"dnsaddr={B}"],
    "_dnsaddr.loop.test.": ["dnsaddr=/dnsaddr/loop.test"],
}


class Pages(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/silent":
            self.rfile.read(1)  # until the client has gone
            return
        body = PAGES.get(self.path, b"")
        self.send_response(200 if body else 302 if self.path == "/moved" else 404)
        self.send_header("Location", "/list")
        self.send_header("Content-Length", str(len(body) + (self.path == "/cut")))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args: object) -> None:
        pass


class Records(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        data, socket = self.request
        query = dns.message.from_wire(data)
        response, name = dns.message.make_response(query), query.question[0].name
        if texts := TXT.get(str(name)):
            # Long records come in several strings.
            strings = [f'"{text[:20]}" "{text[20:]}"' for text in texts]
            response.answer.append(dns.rrset.from_text(name, 60, "IN", "TXT", *strings))
        else:
            response.set_rcode(dns.rcode.NXDOMAIN)
        socket.sendto(response.to_wire(), self.client_address)


@contextmanager
def serving(server: socketserver.BaseServer) -> Iterator[int]:
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with serving(socketserver.UDPServer(("127.0.0.1", 0), Records)) as port:
        resolver = dns.resolver.Resolver(configure=False)
        resolver.port, resolver.nameservers = port, ["127.0.0.1"]
        monkeypatch.setattr(dns.resolver, "default_resolver", resolver)
        yield


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Pages)) as port:
        yield f"http://127.0.0.1:{port}"


@pytest.mark.parametrize("path", ["/list", "/moved"])
def test_a_list_at_a_url(site: str, path: str) -> None:
    found = read_all([site + path])
    assert found.addrs == (A, B)
    (problem,) = found.problems
    assert problem.startswith(f"{site}{path}, line 3:")


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("/none", "the server says 404"),
        ("/page", "this is a web page"),
        ("/empty", "it lists no peers"),
        ("/large", "a list has at most"),
        ("/binary", "it is not text"),
        ("/cut", "broke before its end"),
        ("/a b", "not a valid URL"),
    ],
)
def test_a_url_without_a_list_is_an_error_unless_there_are_other_peers(
    site: str, path: str, message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        read_all([site + path])
    for found in (read_all([site + path, A]), read_all([site + path], optional="remote")):
        assert message in found.problems[0]
        assert found.remote == (site + path,)


def test_a_silent_server_has_a_deadline(site: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote, "FETCH_DEADLINE_S", 0.1)
    with pytest.raises(UsageError, match=r"no complete answer within 0\.1 s"):
        read_all([f"{site}/silent"])


def test_a_file_may_name_a_url_but_a_server_may_not(site: str, tmp_path: Path) -> None:
    (tmp_path / "peers.txt").write_text(f"{site}/nested  # ours\n")
    found = read_all([str(tmp_path / "peers.txt")])
    assert found.addrs == (A,)
    assert found.problems == (f"{site}/nested names other URLs, which are skipped",)


def test_dnsaddr_is_resolved_recursively_and_by_peer_id() -> None:
    assert set(read_all(["/dnsaddr/swarm.test"]).addrs) == {A, B}
    assert read_all([f"/dnsaddr/swarm.test/p2p/{ID_B}"]).addrs == (B,)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("/dnsaddr/gone.test", "DNS has no TXT record for _dnsaddr.gone.test"),
        ("/dnsaddr/loop.test", "no record of _dnsaddr.loop.test has a TCP address"),
        (f"/dnsaddr/b.test/p2p/{ID_A}", f"has a TCP address with /p2p/{ID_A}"),
        ("/dnsaddr/", "not a valid value"),
        ("/dnsaddr/b.test/tcp/1", "only /p2p/PEER_ID may follow"),
        ("http://me:secret@127.0.0.1:1/list", "nor a password"),
        ("p2pnet join --bootstrap", "no --bootstrap with a value"),
        (f"p2pnet join --bootstrap '{A}", "unclosed quote"),
    ],
)
def test_errors_name_the_problem(source: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        read_all([source])


@pytest.mark.parametrize(
    "pasted",
    [
        f"    p2pnet join --bootstrap {A} --bootstrap {B}",
        f"$ .venv/bin/p2pnet join --bootstrap={A} \\\n  --bootstrap '{B}'",
        f"Others can join with:\n    p2pnet join --bootstrap {A}\n    p2pnet join --bootstrap {B}",
        f"Try `p2pnet join --bootstrap {A} --bootstrap {B}`.",
    ],
)
def test_a_pasted_join_command(pasted: str) -> None:
    found = read(pasted)
    assert (found.addrs, found.flags) == ((A, B), ())


def test_a_list_may_have_join_commands_whose_other_flags_are_reported() -> None:
    found = parse_list(f'p2pnet join --bootstrap "{A}" --service X  # Ann\n{B}', "peers.txt")
    assert (found.addrs, found.flags, found.problems) == ((A, B), ("--service",), ())


def test_a_clone_has_its_own_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("P2PNET_BOOTSTRAP", raising=False)
    (tmp_path / "p2pnet").mkdir()
    monkeypatch.chdir(tmp_path / "p2pnet")
    (tmp_path / "bootstrap_peers.txt").write_text(A)
    assert clone_list() != tmp_path / "bootstrap_peers.txt", "any folder may have such a file"
    for name in ("setup.py", "p2pnet/__init__.py"):
        (tmp_path / name).touch()
    assert read_all([]).addrs == (A,)
    assert read_all([B]).addrs == (B,)


def test_a_link_with_a_name_outlives_its_machines() -> None:
    gone = f"/ip4/192.0.2.99/tcp/1/p2p/{ID_A}"
    link = Link("f" * 32, ("/dnsaddr/b.test", gone))
    found = read_all([str(link)])
    assert (found.addrs, found.link()) == ((gone, B), link)
    unpublished = read_all([str(Link("f" * 32, ("/dnsaddr/gone.test", gone)))])
    assert unpublished.addrs == (gone,)
    assert "DNS has no TXT record for _dnsaddr.gone.test" in unpublished.problems[0]
