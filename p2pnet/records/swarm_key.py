"""A private swarm admits the holders of its link. Sans-I/O.

The link is an invitation (`p2pnet.records.invitations`) without seats or an expiry: a key pair
follows from its secret, and each node signs its own peer id with that key. It shows this proof in
libp2p's handshake, and proves the key itself in gRPC's. So the secret is never sent to a stranger.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import parse_message, sha256
from p2pnet.errors import RemoteError
from p2pnet.records.invitations import invitation_key, open_proof, sign_proof
from p2pnet.v1.invitations_pb2 import PrivateMembership
from p2pnet.v1.swarm_pb2 import SwarmKey

LINK_HOLDERS_MAX = 10_000  # that a node remembers; others must shake hands again
REPLACED_MAX = 64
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


def swarm_id_of(first_secret: str) -> str:
    """A swarm's id is a hash of its first secret, so a link shows whether it replaces another."""
    return sha256(_SWARM_ID_DOMAIN + first_secret.encode())[:_SWARM_ID_BYTES].hex()


def with_secret(key: SwarmKey, secret: str) -> SwarmKey:
    """The key after its link is replaced. From then on every member needs the new link."""
    replaced = [*key.replaced, key.secret][-REPLACED_MAX:]
    return SwarmKey(swarm_id=key.swarm_id, secret=secret, replaced=replaced)


def after_link(key: SwarmKey, swarm_id: str, secret: str, named: Iterable[str]) -> SwarmKey | None:
    """The key of a node that is given a link; None if the link is of another swarm.

    A link that the node knows to be replaced changes nothing, since it may have leaked. One that
    replaces another is not for the members from before links, who would otherwise be told it.

    Args:
        named: the peers whose addresses the link has.
    """
    if secret == key.secret or secret in key.replaced:
        return key
    is_first = swarm_id == swarm_id_of(secret)
    if swarm_id == key.swarm_id:
        return key if is_first else with_secret(key, secret)
    if set(named).isdisjoint(key.known_members):
        return None
    known = key.known_members if is_first else ()
    return SwarmKey(swarm_id=swarm_id, secret=secret, known_members=known)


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


class LinkHolders:
    """Decides which peers a private swarm's node talks to: an `Admission`. Thread-safe.

    Args:
        me: this node's peer id.
    """

    def __init__(self, me: str, key: SwarmKey) -> None:
        self._me = me
        self._shown: dict[str, str] = {}  # by peer: the link whose proof it has shown, as an id
        self.use(key)

    def use(self, key: SwarmKey) -> None:
        """Changes the link. Holders of only the former one are no longer admitted."""
        self.key, self.keypair = key, invitation_key(key.secret)
        self._proof = sign_proof(key.secret, self._me)
        self._link_id = open_proof(self._proof, self._me)
        self._known = frozenset(key.known_members)

    def admits(self, peer_id: str) -> bool:
        """Whether a peer may be connected, or a caller that proves this key may make calls."""
        if peer_id == self.keypair.peer_id or self._shown.get(peer_id) == self._link_id:
            return True
        return peer_id in self._known and peer_id in self._shown

    def has_other_link(self, peer_id: str) -> bool:
        """Whether a known member has shown another link than ours, so that we must agree on one."""
        return self.admits(peer_id) and self._shown.get(peer_id) != self._link_id

    def note_agreed(self, peer_id: str, key: SwarmKey) -> None:
        """Notes the link that a known member has after an exchange."""
        self._shown[peer_id] = open_proof(sign_proof(key.secret, peer_id), peer_id)

    def own_membership(self) -> bytes:
        """See `MembershipCheck`."""
        return PrivateMembership(swarm=self.key.swarm_id, proof=self._proof).SerializeToString()

    async def check_membership(self, peer_id: str, shown: bytes) -> str:
        """See `MembershipCheck`.

        Even a known member must show some swarm's link, or it would pass everything on.
        """
        membership, link_id = parse_message(PrivateMembership, shown), ""
        if membership.swarm:
            with suppress(RemoteError):
                link_id = open_proof(membership.proof, peer_id)
        if link_id == self._link_id or (link_id and peer_id in self._known):
            keep_latest(self._shown, peer_id, link_id, LINK_HOLDERS_MAX)
            return ""
        self._shown.pop(peer_id, None)
        if link_id:
            return LINK_REPLACED if membership.swarm == self.key.swarm_id else OTHER_SWARM
        return NEEDS_UPDATE if peer_id in self._known else NEEDS_LINK

    def refused_by(self, peer_id: str, why: str) -> None:
        """See `MembershipCheck`."""
