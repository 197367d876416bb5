"""A private swarm admits the holders of its link. Sans-I/O.

The link is an invitation (`p2pnet.records.invitations`) without seats or an expiry: a key pair
follows from its secret, and each node signs its own peer id with that key. It shows this proof in
libp2p's handshake, and proves the key itself in gRPC's. So the secret is never sent to a stranger.

A link that replaces another has a higher generation, and its holders also prove the earlier links.
A node that sees such a proof of its own link stops using that, and admits only the holders of the
new one. They tell it the secret if it is among the members that were kept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import parse_message, sha256
from p2pnet.errors import RemoteError
from p2pnet.records.invitations import invitation_key, open_proof, sign_proof
from p2pnet.v1.invitations_pb2 import PrivateMembership
from p2pnet.v1.swarm_pb2 import SwarmKey

LINK_HOLDERS_MAX = 10_000  # that a node remembers; others must shake hands again
REPLACED_MAX = 64
EARLIER_PROOFS_MAX = 8  # a member that has missed more links must be given the current one
KEPT_MAX = 500
_LINK_ID_CHARS = 32
_SWARM_ID_DOMAIN = b"p2pnet/v1/swarm-id"
_SWARM_ID_BYTES = 16

NEEDS_LINK = (
    "this swarm is private: ask a member for the link that `p2pnet invite` prints, and use that "
    "instead of an address, with p2pnet 0.7 or newer"
)
NEEDS_UPDATE = (
    "this swarm is now private, and needs p2pnet 0.7 or newer: update, and run `p2pnet join` "
    "without --public"
)
# Both sides refuse each other, and either may show these to its user.
OTHER_SWARM = (
    "the two machines are in different private swarms: one must join by the link that `p2pnet "
    "invite` prints on the other"
)
LINK_REPLACED = (
    "this swarm's link has been replaced, and one of the two machines lacks the new one: it must "
    "join by the link that `p2pnet invite` prints on the other"
)
LACKS_LINK = (
    "the swarm's link has been replaced, so this node stays apart until a member that keeps it "
    "tells it the new one, or you run `p2pnet join` with that"
)


def swarm_id_of(first_secret: str) -> str:
    """A swarm's id is a hash of its first secret, so a link shows whether it replaces another."""
    return sha256(_SWARM_ID_DOMAIN + first_secret.encode())[:_SWARM_ID_BYTES].hex()


def link_id_of(secret: str) -> str:
    """The id under which a link's proofs open."""
    return open_proof(sign_proof(secret, ""), "")


def with_secret(key: SwarmKey, secret: str, kept: Iterable[str] = ()) -> SwarmKey:
    """The key of the node that replaces its link. Of the other members only `kept` can stay."""
    new = SwarmKey(swarm_id=key.swarm_id, secret=secret, generation=key.generation + 1, kept=kept)
    return following(key, new)


def without_link(key: SwarmKey, unshared_secret: str, successor: str) -> SwarmKey:
    """The key of a node that has learned of a newer link, and has only that link's id."""
    new = SwarmKey(
        swarm_id=key.swarm_id, secret=unshared_secret, generation=key.generation,
        successor=successor,
    )  # fmt: skip
    return following(key, new)


def following(key: SwarmKey, new: SwarmKey) -> SwarmKey:
    """`new`, which also remembers the links that `key` has had."""
    own = key.replaced if key.successor else [*key.replaced, key.secret]
    earlier = [secret for secret in dict.fromkeys([*own, *new.replaced]) if secret != new.secret]
    return SwarmKey(
        swarm_id=new.swarm_id,
        secret=new.secret,
        generation=new.generation,
        kept=new.kept,
        successor=new.successor,
        replaced=earlier[-REPLACED_MAX:],
    )


def after_link(key: SwarmKey, link: SwarmKey, named: Iterable[str]) -> SwarmKey | None:
    """The key of a node that is given a link; None if the link is of another swarm.

    An earlier link changes nothing, since it may have leaked. Of two links of one generation, which
    two members have made at once, the node takes the one that is new to it. A link that replaces
    another is not for the members from before links, who would otherwise be told it.

    Args:
        named: the peers whose addresses the link has.
    """
    if link.secret == key.secret or link.secret in key.replaced:
        return key
    if link.swarm_id == key.swarm_id:
        return key if _rank(link) < _rank(key) else following(key, link)
    if set(named).isdisjoint(key.known_members):
        return None
    adopted = SwarmKey(known_members=key.known_members if _is_first(link) else ())
    adopted.MergeFrom(link)
    return adopted


def _rank(key: SwarmKey) -> tuple[int, bool]:
    """Orders a swarm's links. Those that p2pnet 0.7 has made as replacements have generation 0."""
    return key.generation, not _is_first(key)


def _is_first(key: SwarmKey) -> bool:
    return key.swarm_id == swarm_id_of(key.secret)


def shared_part(key: SwarmKey) -> SwarmKey:
    """What a node tells its known members."""
    return SwarmKey(swarm_id=key.swarm_id, secret=key.secret, created_at_ms=key.created_at_ms)


def agreed(ours: SwarmKey, theirs: SwarmKey) -> SwarmKey:
    """Our key after an exchange with a known member. The older link wins: it may be in use."""
    if (ours.created_at_ms, ours.secret) <= (theirs.created_at_ms, theirs.secret):
        return ours
    key = shared_part(theirs)
    key.known_members.extend(ours.known_members)
    return key


class _Shown(NamedTuple):
    """What a peer has proved: the ids of its link, and of that together with its earlier ones."""

    link_id: str
    link_ids: frozenset[str]
    generation: int


class LinkHolders:
    """Decides which peers a private swarm's node talks to: an `Admission`. Thread-safe.

    Args:
        me: this node's peer id.

    Attributes:
        superseded: called in a handshake that shows our link to be replaced, with the new one's id.
    """

    def __init__(self, me: str, key: SwarmKey) -> None:
        self._me = me
        self._shown: dict[str, _Shown] = {}  # by peer
        self.superseded: Callable[[str], None] = lambda successor: None
        self.use(key)

    def use(self, key: SwarmKey) -> None:
        """Changes the link. Holders of only the former one are no longer admitted, unless kept."""
        self.key, self.keypair = key, invitation_key(key.secret)
        earlier = key.replaced[-EARLIER_PROOFS_MAX:]
        self._membership = PrivateMembership(
            swarm=key.swarm_id,
            proof=sign_proof(key.secret, self._me),
            generation=key.generation,
            successor=key.successor,
            earlier_proofs=[sign_proof(secret, self._me) for secret in earlier],
        )
        self._link_id = link_id_of(key.secret)
        self._earlier_ids = frozenset(map(link_id_of, earlier))
        self._known, self._kept = frozenset(key.known_members), frozenset(key.kept)

    def admits(self, peer_id: str) -> bool:
        """Whether a peer may be connected, or a caller that proves this key may make calls."""
        if peer_id == self.keypair.peer_id:
            return True
        if (shown := self._shown.get(peer_id)) is None:
            return False
        if shown.link_id == self._link_id or self.key.successor in shown.link_ids:
            return True
        return peer_id in self._known or self.must_be_told(peer_id)

    def shuts_out(self, peer_id: str) -> bool:
        """Whether a member is known to be refused, although gossip may still list it as alive."""
        is_known = bool(self.key.successor) or peer_id in self._shown
        return is_known and peer_id != self._me and not self.admits(peer_id)

    def must_be_told(self, peer_id: str) -> bool:
        """Whether a member that was kept has only shown a link that ours has replaced."""
        if peer_id not in self._kept or (shown := self._shown.get(peer_id)) is None:
            return False
        is_behind = shown.generation < self.key.generation
        return is_behind and not shown.link_ids.isdisjoint(self._earlier_ids)

    def has_other_link(self, peer_id: str) -> bool:
        """Whether a known member has shown another link than ours, so that we must agree on one."""
        shown = self._shown.get(peer_id)
        return peer_id in self._known and shown is not None and shown.link_id != self._link_id

    def note_agreed(self, peer_id: str, key: SwarmKey) -> None:
        """Notes the link that a member has after an exchange."""
        link_id = link_id_of(key.secret)
        self._shown[peer_id] = _Shown(link_id, frozenset([link_id]), key.generation)

    def own_membership(self) -> bytes:
        """See `MembershipCheck`."""
        return self._membership.SerializeToString()

    async def check_membership(self, peer_id: str, shown: bytes) -> str:
        """See `MembershipCheck`.

        Even a known member must show some swarm's link, or it would pass everything on.
        """
        membership = parse_message(PrivateMembership, shown)
        if (proved := _proved(membership, peer_id)) is None:
            self._shown.pop(peer_id, None)
            return NEEDS_UPDATE if peer_id in self._known else NEEDS_LINK
        if self._link_id in proved.link_ids - {proved.link_id}:
            if proved.generation > self.key.generation and not membership.successor:
                self.superseded(proved.link_id)
            elif len(membership.successor) == _LINK_ID_CHARS:
                self.superseded(membership.successor)
        ours = {self._link_id, self.key.successor, *self._earlier_ids}
        if peer_id in self._known or not ours.isdisjoint(proved.link_ids):
            keep_latest(self._shown, peer_id, proved, LINK_HOLDERS_MAX)
        else:  # strangers must not displace members
            self._shown.pop(peer_id, None)
        if self.admits(peer_id):
            return ""
        return LINK_REPLACED if membership.swarm == self.key.swarm_id else OTHER_SWARM

    def refused_by(self, peer_id: str, why: str) -> None:
        """See `MembershipCheck`."""


def _proved(membership: PrivateMembership, peer_id: str) -> _Shown | None:
    """None unless a peer shows a swarm's link, and all of its proofs are valid."""
    proofs = [membership.proof, *membership.earlier_proofs[:EARLIER_PROOFS_MAX]]
    if membership.swarm:
        with suppress(RemoteError):
            link_ids = [open_proof(proof, peer_id) for proof in proofs]
            return _Shown(link_ids[0], frozenset(link_ids), membership.generation)
    return None
