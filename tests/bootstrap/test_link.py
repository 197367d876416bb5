"""A community's link: its format, its damage, and the choice of its addresses."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from p2pnet.base.keys import KeyPair, pasted_peer_id
from p2pnet.bootstrap import link as links
from p2pnet.bootstrap.link import Link, choose_addrs, dnsaddr_of, parse_link, publishable_addrs
from p2pnet.bootstrap.sources import read_all
from p2pnet.errors import MalformedError, UsageError
from p2pnet.v1.gossip_pb2 import Capabilities, MemberRecord

ID = "0123456789abcdef" * 2
A, B, C, D, E = (KeyPair.from_seed(bytes([n]) * 32).peer_id for n in range(5))
ADDRS = (f"/ip4/192.0.2.1/tcp/4001/p2p/{A}", f"/ip6/2001:db8::1/tcp/4001/p2p/{B}")
LINK = Link(ID, ADDRS)


def test_the_format_is_fixed_and_needs_no_quotes() -> None:
    link = Link(ID, ("/dnsaddr/example.org", *ADDRS))
    text = f"p2pnet://{ID}/dnsaddr/example.org{''.join(ADDRS)}/needs-0.2-or-newer/7809fe"
    assert str(link) == text == shlex.quote(text)
    assert parse_link(text) == parse_link(f" <{text}>.\n") == link
    assert parse_link(str(Link(ID))) == Link(ID)


@pytest.mark.parametrize(
    "form",
    [
        "{}{}\u200b",
        "\ufeff{}\u00ad{}",
        "{}\r\n{}",
        "> {}\n> {}",
        "“{}{}”!",
        "«{}{}»",
        "{}{}/",
        "*{}{}*",
    ],
)
def test_links_addresses_and_ids_are_read_as_people_paste_them(form: str) -> None:
    link, addr, peer_id = (form.format(text[:30], text[30:]) for text in (str(LINK), ADDRS[0], A))
    assert parse_link(link) == read_all([link]).link() == LINK
    assert read_all([addr]).addrs == ADDRS[:1]
    assert pasted_peer_id(peer_id) == A
    assert pasted_peer_id(form) == form


def test_a_link_survives_autocorrection_and_markdown() -> None:
    text = str(LINK)
    for pasted in ("P" + text[1:], text.replace("-", "\u2011"), f"[{text}]({text})"):
        assert parse_link(pasted) == LINK


def test_every_truncation_and_typo_is_noticed() -> None:
    text = str(LINK)
    for at in range(len("p2pnet:"), len(text)):
        typo = "1" if text[at] == "0" else "0"
        for damaged in (text[:at], text[:at] + typo + text[at + 1 :], text[:at] + text[at + 1 :]):
            with pytest.raises(MalformedError, match="truncated or mistyped"):
                parse_link(damaged)


@pytest.mark.parametrize(
    "hints",
    [
        ("/ip4/192.0.2.1/tcp/4001",),
        (ADDRS[0][:-1],),
        ("/etc/passwd",),
        ("/dnsaddr/a;b",),
        (ADDRS[0], "/http://127.0.0.1/list"),
        ADDRS * 9,
    ],
)
def test_a_correct_checksum_admits_only_addresses(hints: tuple[str, ...]) -> None:
    with pytest.raises(MalformedError, match="invalid addresses"):
        parse_link(str(Link(ID, hints)))


def test_a_later_format_asks_for_an_update(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(links, "_VERSION", "0.9")
        text = str(Link(ID, ("/unknown/hint",)))
    with pytest.raises(MalformedError, match=r"needs p2pnet 0\.9 or newer"):
        parse_link(text)


def test_an_invitations_secret_is_read_but_never_shown() -> None:
    secret = "5ec2e7" * 5 + "00"
    text = LINK.with_secret(secret)
    assert f"/invitation/{secret}/needs-0.4-or-newer/" in text == shlex.quote(text)
    link = parse_link(text)
    assert read_all([str(LINK), text]).link() == link == Link(ID, ADDRS, secret)
    assert (str(link), repr(link)) == (str(LINK), repr(LINK))
    with pytest.raises(UsageError, match="truncated or mistyped") as raised:
        read_all([text[:-1]])
    assert secret not in str(raised.value)
    with pytest.raises(MalformedError, match="invalid invitation"):
        parse_link(LINK.with_secret("short"))


def test_a_private_communitys_links_say_so_and_need_a_newer_version() -> None:
    link, secret = Link(ID, ADDRS, is_private=True), "0" * 32
    assert "/private/needs-0.4-or-newer/" in str(link)
    assert parse_link(str(link)) == link
    assert parse_link(link.with_secret(secret)) == Link(ID, ADDRS, secret, is_private=True)


def test_dns_names() -> None:
    assert dnsaddr_of("example.org.") == dnsaddr_of("/dnsaddr/example.org")
    for name in ("", "https://example.org", "a b", f"example.org/p2p/{A}"):
        with pytest.raises(MalformedError, match="not a DNS name"):
            dnsaddr_of(name)


def test_a_link_is_a_bootstrap_source_in_every_form(tmp_path: Path) -> None:
    (file := tmp_path / "peers.txt").write_text(f"# ours\n{LINK}  # the club\n")
    for source in (LINK, file, f"p2pnet join {LINK}", f"p2pnet join --community={LINK}"):
        found = read_all([str(source)])
        assert (found.addrs, found.link(), found.problems, found.flags) == (ADDRS, LINK, (), ())


def test_a_damaged_link_in_a_list_is_not_skipped(tmp_path: Path) -> None:
    (file := tmp_path / "peers.txt").write_text(f"{ADDRS[0]}\n{str(LINK)[:-3]}\n")
    with pytest.raises(UsageError, match="line 2: this link is truncated"):
        read_all([str(file)])


def test_links_of_two_communities_are_refused() -> None:
    assert read_all([str(LINK), str(Link(ID))]).link() == LINK
    with pytest.raises(UsageError, match="different communities"):
        read_all([str(LINK), str(Link("f" * 32))]).link()


def member(peer_id: str, *hosts: str, relays: tuple[str, ...] = ()) -> MemberRecord:
    addrs = [f"/ip{6 if ':' in host else 4}/{host}/tcp/1" for host in hosts]
    return MemberRecord(peer_id=peer_id, addrs=addrs, capabilities=Capabilities(relays=relays))


def chosen(*members: MemberRecord) -> tuple[str, list[str]]:
    """The scope and hosts of a link that B makes while A is trusted. Nothing is dialled."""
    link = parse_link(str(Link(ID, choose_addrs(members, [A], B))))
    return link.scope, [addr.split("/")[2] for addr in link.addrs]


def test_a_published_link_has_no_address_of_a_volunteer() -> None:
    behind_volunteer = member(B, "1.0.0.3", "10.0.0.2", relays=(C,))
    direct = member(A, "1.0.0.1", "10.0.0.1")
    assert publishable_addrs([direct, behind_volunteer]) == (f"/ip4/1.0.0.1/tcp/1/p2p/{A}",)
    assert publishable_addrs([behind_volunteer]) == ()


def test_public_addresses_come_first_and_trusted_nodes_among_them() -> None:
    others = member(C, "1.0.0.3"), member(B, "10.0.0.2", "1.0.0.2")
    trusted = member(A, "127.0.0.1", "2a00::1", "1.0.0.1")
    assert chosen(*others, trusted) == ("public", ["1.0.0.1", "1.0.0.2", "1.0.0.3"])
    assert chosen(trusted) == ("public", ["1.0.0.1", "2a00::1"])


def test_a_trusted_node_behind_nat_is_found_through_its_relay() -> None:
    members = (
        member(A, "1.0.0.14", "192.168.1.1", relays=(D,)),
        member(B, "192.168.1.2"),
        member(C, "1.0.0.3"),
        member(D, "1.0.0.4"),
        member(E, "1.0.0.15", relays=(D,)),
    )
    assert chosen(*members) == ("public", ["1.0.0.4", "1.0.0.14", "1.0.0.3"])


def test_narrow_scopes_are_reported() -> None:
    assert chosen(member(A, "127.0.0.1", "192.168.1.1")) == ("private", ["192.168.1.1"])
    assert chosen(member(A, "127.0.0.1")) == ("loopback", ["127.0.0.1"])


def test_a_member_cannot_put_other_text_into_a_link() -> None:
    addrs = ["/dnsaddr/example.org", "/dns4/$(id)/tcp/1", "/ip4/1.0.0.3/udp/1/quic-v1", ""]
    assert chosen(MemberRecord(peer_id=C, addrs=addrs), member(A, "10.0.0.1"))[1] == ["10.0.0.1"]
