"""Links: a community's or a private swarm's id, and addresses through which to join it. Sans-I/O.

    p2pnet://ID/dnsaddr/NAME/ip4/192.0.2.7/tcp/4001/p2p/PEER_ID/needs-0.2-or-newer/CHECKSUM

A community's id authenticates its charter, so the addresses are only hints. The checksum catches
truncation and typos, not forgery. The format's version is written out, because older programs print
the argument that they refuse. A link has no character that a shell interprets.

The link of an invitation with seats ends in /invitation/SECRET/needs-0.4-or-newer/CHECKSUM. Every
link of a private community has /private after its addresses, and needs the same version.

A private swarm's link ends in /swarm/SECRET/needs-0.7-or-newer/CHECKSUM, and one that replaces
another in /swarm/SECRET/generation/NUMBER/needs-0.8-or-newer/CHECKSUM.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pnet.base.keys import is_peer_id, sha256
from p2pnet.base.text import unwrapped
from p2pnet.errors import MalformedError
from p2pnet.net.multiaddr import can_dial, encode, is_loopback, is_private, named, parse
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.swarm_pb2 import SwarmKey

SCHEME = "p2pnet:"
DNSADDR = "/dnsaddr/"
HINTS_MAX = 16  # in a link that is read
ADDRS_CHOSEN = 3  # for a new link
#: From where an address can be dialled, widest first.
SCOPES = PUBLIC, PRIVATE, LOOPBACK = "public", "private", "loopback"

INVITATION_SECRET_BYTES = 16

_VERSION = "0.2"
_INVITATION_VERSION = "0.4"
_INVITATION = "/invitation/"
_PRIVATE = "/private"
_SWARM_VERSION = "0.7"
_SWARM = "/swarm/"
_GENERATION_VERSION = "0.8"
_GENERATION = "/generation/"
_NUMBER = re.compile("[1-9][0-9]{0,17}")
_SECRET = re.compile(f"[0-9a-f]{{{2 * INVITATION_SECRET_BYTES}}}")
_LINK_CHARS_MAX = 8192
_LINK = re.compile(
    r"(?P<body>p2pnet://(?P<id>[0-9a-f]{32})(?P<hints>/[!-~]*)?"
    r"/needs-(?P<version>[0-9.]{1,12})-or-newer)/(?P<checksum>[0-9a-f]{6})"
)
_HINT = re.compile(r"/dnsaddr/[^/]+|/[^/]+/[^/]+/tcp/[^/]+/p2p/[^/]+")
_DASHES = re.compile("[\u2010-\u2015\u2212]")  # which word processors put for hyphens


@dataclass(frozen=True, slots=True)
class Link:
    """A community's link; `str` writes it without its secret, and so is safe to store and to show.

    Attributes:
        hints: /dnsaddr/NAME, or TCP multiaddrs with /p2p/.
        secret: that of an invitation (`p2pnet.records.invitations`); "" in a plain link.
        is_private: tells a node to refuse outsiders even before it has found the charter.
    """

    community_id: str
    hints: tuple[str, ...] = ()
    secret: str = field(default="", repr=False)
    is_private: bool = False

    def __str__(self) -> str:
        return self._written("")

    def with_secret(self, secret: str) -> str:
        """Writes the link of an invitation."""
        return self._written(_INVITATION + secret)

    def _written(self, invitation: str) -> str:
        admission = (_PRIVATE if self.is_private else "") + invitation
        version = _INVITATION_VERSION if admission else _VERSION
        return _write(self.community_id, self.hints, admission, version)

    @property
    def names(self) -> tuple[str, ...]:
        """The hints that are /dnsaddr/ names."""
        return tuple(hint for hint in self.hints if hint.startswith(DNSADDR))

    @property
    def addrs(self) -> tuple[str, ...]:
        """The hints that are multiaddrs of peers."""
        return tuple(hint for hint in self.hints if not hint.startswith(DNSADDR))

    @property
    def scope(self) -> str:
        """The widest of `SCOPES` that one of its `addrs` has."""
        return widest_scope(self.addrs)


@dataclass(frozen=True, slots=True)
class SwarmLink:
    """A private swarm's link; see `p2pnet.records.swarm_key`.

    Attributes:
        hints: TCP multiaddrs with /p2p/.
        generation: higher than that of the link that it replaces.
    """

    swarm_id: str
    hints: tuple[str, ...]
    secret: str = field(repr=False)
    generation: int = 0

    def written(self) -> str:
        """Writes the link, which includes its secret."""
        admission, version = _SWARM + self.secret, _SWARM_VERSION
        if self.generation:
            admission, version = f"{admission}{_GENERATION}{self.generation}", _GENERATION_VERSION
        return _write(self.swarm_id, self.hints, admission, version)

    def key(self) -> SwarmKey:
        """The key of a node that knows the swarm only by this link."""
        return SwarmKey(swarm_id=self.swarm_id, secret=self.secret, generation=self.generation)

    @property
    def peer_ids(self) -> list[str]:
        """The peers whose addresses it has."""
        return [parse(addr).peer_id for addr in self.hints]


def _write(link_id: str, hints: Sequence[str], admission: str, version: str) -> str:
    body = f"{SCHEME}//{link_id}{''.join(hints)}{admission}/needs-{version}-or-newer"
    return f"{body}/{_checksum(body)}"


def is_link(text: str) -> bool:
    """Whether the text is meant as a link, though it may be damaged."""
    return unwrapped(text[:_LINK_CHARS_MAX]).lower().startswith(SCHEME)


def is_swarm_link(text: str) -> bool:
    """Whether the text is a valid link of a private swarm."""
    try:
        return isinstance(parse_any_link(text), SwarmLink)
    except MalformedError:
        return False


def parse_link(text: str) -> Link:
    """Parses a community's link; raises MalformedError."""
    link = parse_any_link(text)
    if isinstance(link, SwarmLink):
        raise MalformedError(
            "this is the link of a swarm, not of a community: join that in a terminal, with "
            "`p2pnet join LINK`"
        )
    return link


def parse_any_link(text: str) -> Link | SwarmLink:
    """Parses a community's or a swarm's link; raises MalformedError."""
    if not is_link(text):
        raise MalformedError(
            f"a link begins with {SCHEME}//, and `p2pnet invite` on a member prints one; the "
            "address of a peer belongs after --bootstrap"
        )
    rest = _DASHES.sub("-", unwrapped(text[:_LINK_CHARS_MAX]))[len(SCHEME) :]
    found = _LINK.fullmatch(SCHEME + rest.partition("](")[0])  # Markdown: [LINK](LINK)
    if found is None or _checksum(found["body"]) != found["checksum"]:
        raise MalformedError("this link is truncated or mistyped: copy all of it once more")
    written, secret = found["hints"] or "", ""
    if found["version"] in (_SWARM_VERSION, _GENERATION_VERSION):
        has_generation = found["version"] == _GENERATION_VERSION
        return _parse_swarm_link(found["id"], written, has_generation=has_generation)
    if found["version"] not in (_VERSION, _INVITATION_VERSION):
        raise MalformedError(f"this link needs p2pnet {found['version']} or newer: update this one")
    is_newer = found["version"] == _INVITATION_VERSION
    if is_newer and not written.endswith(_PRIVATE):
        written, _, secret = written.rpartition(_INVITATION)
        if not _SECRET.fullmatch(secret):
            raise MalformedError("this link has an invalid invitation: ask a governor for another")
    if is_closed := is_newer and written.endswith(_PRIVATE):
        written = written.removesuffix(_PRIVATE)
    return Link(found["id"], _parse_hints(written), secret, is_private=is_closed)


def _parse_swarm_link(swarm_id: str, written: str, *, has_generation: bool) -> SwarmLink:
    written, _, admission = written.rpartition(_SWARM)
    secret, _, number = admission.partition(_GENERATION) if has_generation else (admission, "", "0")
    is_valid = _SECRET.fullmatch(secret) and (not has_generation or _NUMBER.fullmatch(number))
    if not is_valid or DNSADDR in written:
        raise MalformedError("this link is invalid: ask a member for another")
    return SwarmLink(swarm_id, _parse_hints(written), secret, int(number))


def _parse_hints(written: str) -> tuple[str, ...]:
    hints = tuple(_HINT.findall(written))
    if "".join(hints) != written or len(hints) > HINTS_MAX or not all(map(_is_hint, hints)):
        raise MalformedError("this link has invalid addresses: ask a member for a new one")
    return hints


def redacted(text: str) -> str:
    """Hides the secrets in a text that may have links, even damaged ones."""
    return re.sub(rf"({_INVITATION}|{_SWARM})[0-9a-f ]{{8,}}", r"\1...", text)


def dnsaddr_of(name: str) -> str:
    """Returns the hint for a DNS name, with or without /dnsaddr/; raises MalformedError."""
    hint = DNSADDR + name.removeprefix(DNSADDR).removesuffix(".")
    if not _is_hint(hint):
        raise MalformedError(f"{name[:80]!r} is not a DNS name such as example.org")
    return hint


def _is_hint(text: str) -> bool:
    if not _HINT.fullmatch(text):
        return False
    if not text.startswith(DNSADDR):
        return can_dial(text) and is_peer_id(parse(text).peer_id)
    try:
        encode(text)
    except MalformedError:
        return False
    return True


def _checksum(body: str) -> str:
    return sha256(body.encode())[:3].hex()


def _scope_of(addr: str) -> str:
    host = parse(addr).host
    return LOOPBACK if is_loopback(host) else PRIVATE if is_private(host) else PUBLIC


def widest_scope(addrs: Iterable[str]) -> str:
    """The widest of `SCOPES` that one of these multiaddrs has."""
    return min(map(_scope_of, addrs), key=SCOPES.index, default=LOOPBACK)


def choose_addrs(
    members: Sequence[MemberRecord], trusted: Collection[str], me: str
) -> tuple[str, ...]:
    """Chooses the addresses for a new link from the records of live members.

    Public addresses come first, and loopback ones count only if there are no others. Within a scope
    each peer gets one address before any gets two. Trusted nodes and `me` are preferred, then their
    relays, whose own ports outlast those that they forward.
    """
    ours = [member for member in members if member.peer_id in trusted or member.peer_id == me]
    relays = {relay for member in ours for relay in member.capabilities.relays}
    ranked: list[tuple[int, int, int, str]] = []
    for member in members:
        peer_id, is_relayed = member.peer_id, bool(member.capabilities.relays)
        if peer_id in trusted or peer_id == me:
            rank = 3 if is_relayed else 0 if peer_id in trusted else 1
        elif is_relayed:
            continue
        else:
            rank = 2 if peer_id in relays else 4
        for scope, place, addr in _by_scope(named(member.addrs, peer_id)):
            ranked.append((scope, place, rank, addr))
    best = list(dict.fromkeys(addr for *_, addr in sorted(ranked)))[:ADDRS_CHOSEN]
    return tuple([addr for addr in best if _scope_of(addr) != LOOPBACK] or best)


def publishable_addrs(trusted: Sequence[MemberRecord]) -> tuple[str, ...]:
    """Like `choose_addrs`, for a link on the web: only trusted nodes' own, of the widest scope.

    The public addresses of a node behind NAT are its relays', and so may be volunteers'.
    """
    ids = {node.peer_id for node in trusted}
    addrs = choose_addrs([node for node in trusted if {*node.capabilities.relays} <= ids], ids, "")
    return tuple(addr for addr in addrs if _scope_of(addr) == _scope_of(addrs[0]))


def _by_scope(addrs: Iterable[str]) -> Iterator[tuple[int, int, str]]:
    """Yields a peer's valid addresses, each after its scope's index and its place in that scope."""
    counts = dict.fromkeys(SCOPES, 0)
    # Not every stranger has IPv6.
    for addr in sorted(filter(_is_hint, addrs), key=lambda addr: addr.startswith("/ip6/")):
        if not addr.startswith(DNSADDR):
            scope = _scope_of(addr)
            yield SCOPES.index(scope), counts[scope], addr
            counts[scope] += 1
