"""Keeps outsiders away from the members of a private community.

They are refused in libp2p's handshake and when they open a gRPC session, so they reach no handler.
A member admits the trusted nodes, the governors and their machines, and the machines that have a
seat and no ban. It knows those from its replica of the trusted nodes' table. A former trusted
node is admitted until the new ones have copied what it holds.

A new machine cannot call a trusted node yet. It shows its proof of an invitation in the handshake,
and the member to which it connects claims the seat on its behalf.

A public community may become private while a member is off, and only the others can tell it so.
Therefore every member shows its community in the handshake, whether that is private or not.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import trio

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import parse_message
from p2pnet.errors import LocalError, P2PNetError, RemoteError, UnreachableError
from p2pnet.net.multiaddr import parse
from p2pnet.node.community.seat_claim import claim_seat, read_claim
from p2pnet.node.community.seats_shell import EXCHANGE_TIMEOUT_S
from p2pnet.node.context import NodeContext
from p2pnet.records.community_history import CommunityHistory
from p2pnet.records.invitations import open_proof
from p2pnet.records.member_keys import user_of
from p2pnet.records.seats import BANNED_ADVICE, BANNED_TEXT
from p2pnet.v1.invitations_pb2 import ClaimSeatReply, ClaimSeatRequest, PrivateMembership

logger = logging.getLogger(__name__)

PULL_TABLE_EVERY_S = 15.0  # so long may a member take to learn of a ban
PULL_TABLE_RETRY_S = 2.0
HANDSHAKE_PATIENCE_S = 3.0  # a claim that takes longer goes on, and the peer dials again
FORWARDED_CLAIMS_MAX = 32  # at once
GOVERNORS_MACHINES_MAX = 256
_CLAIM_POLL_S = 0.05

NEEDS_INVITATION = (
    "this community is private: ask a governor for an invitation, and join by that link"
)
_ASK_FOR_ANOTHER = "ask a governor of this private community for a new one"
_REFUSAL_TEXTS = {
    ClaimSeatReply.UNKNOWN: NEEDS_INVITATION,
    ClaimSeatReply.FULL: f"all seats of its invitation are taken: {_ASK_FOR_ANOTHER}",
    ClaimSeatReply.EXPIRED: f"its invitation has expired: {_ASK_FOR_ANOTHER}",
    ClaimSeatReply.REVOKED: f"its invitation was revoked: {_ASK_FOR_ANOTHER}",
    ClaimSeatReply.CLOSED: f"its invitation is from former trusted nodes: {_ASK_FOR_ANOTHER}",
    ClaimSeatReply.BANNED: f"{BANNED_TEXT}: {BANNED_ADVICE}",
}


class Privacy:
    """A member's `Admission`. In a public community it admits anyone. Runs on trio.

    Args:
        user: the statement with which this node shows its user's key.
    """

    def __init__(self, node: NodeContext, user: bytes) -> None:
        self._node, self._user = node, user
        self._first_peers = {parse(addr).peer_id for addr in node.config.bootstrap}
        self._governor_of: dict[str, str] = {}  # by machine
        self._claiming: set[str] = set()
        self._refusals: dict[str, str] = {}  # the outcomes of claims, until the peer is told
        self._pull_at = 0.0
        self._unknown_at_pull: set[str] = set()
        node.seats.members = self._known_members

    @property
    def _is_private(self) -> bool:
        """The link says so before the charter is found, and whatever a later charter says."""
        link = self._node.link
        return self._node.policy().is_private or (link is not None and link.is_private)

    def admits(self, peer_id: str) -> bool:
        """Whether a peer may be connected, and may make calls. Thread-safe."""
        if not self._is_private:
            return True
        policy, seats = self._node.policy(), self._node.seats
        if peer_id in policy.trusted:
            return True
        if self._governor_of.get(peer_id, peer_id) in policy.governors:
            return True
        if seats.is_banned(peer_id):
            return False
        if self._is_new():
            # Refusing the other members would make them declare each other failed. It has heard
            # of them only from peers that it has admitted.
            members = self._node.peers.members
            self._first_peers.update([each.peer_id for each in members if each.state.live])
            return peer_id in self._first_peers
        return seats.has_seat(peer_id) or self._is_handing_over(peer_id)

    def _is_handing_over(self, peer_id: str) -> bool:
        policy, moved_to = self._node.policy(), self._node.seats.table.generation
        if policy.charter is None or moved_to >= policy.generation:
            return False
        versions = self._node.dht.lists.known.history(policy.charter)
        history = CommunityHistory(policy.community_id, versions)
        return history.is_handing_over(peer_id, moved_to, wall_ms())

    def _is_new(self) -> bool:
        """Whether this node cannot tell members from outsiders yet, and must rely on its link."""
        node, policy = self._node, self._node.policy()
        if node.keypair.peer_id in policy.trusted:
            return False
        return policy.awaits_charter or not node.seats.table.entries

    # The handshake

    def own_membership(self) -> bytes:
        """See `MembershipCheck`."""
        shown = PrivateMembership(community=self._node.policy().community_id, user=self._user)
        with suppress(LocalError):  # `SeatClaimer` reports a damaged file
            claim = read_claim(self._node.directory)
            if claim is not None and claim.community == shown.community:
                shown.proof.CopyFrom(claim.proof)
        return shown.SerializeToString()

    async def check_membership(self, peer_id: str, shown: bytes) -> str:
        """See `MembershipCheck`."""
        if not self._is_private:
            return ""
        membership, policy = parse_message(PrivateMembership, shown), self._node.policy()
        # Even with a seat: a node that does not show this would pass everything on to outsiders.
        if membership.community != policy.community_id:
            return NEEDS_INVITATION
        self._note_user(peer_id, membership.user)
        if self.admits(peer_id):
            return ""
        if policy.awaits_charter:
            return await self._await_decision(peer_id)
        if self._node.seats.is_banned(peer_id):
            return _REFUSAL_TEXTS[ClaimSeatReply.BANNED]
        try:
            open_proof(membership.proof, peer_id)
        except RemoteError:
            return NEEDS_INVITATION
        if peer_id not in self._claiming and len(self._claiming) < FORWARDED_CLAIMS_MAX:
            self._claiming.add(peer_id)
            claim = ClaimSeatRequest(proof=membership.proof, machine=peer_id)
            self._node.bridge.thread.start_soon(self._forward, claim)
        return await self._await_decision(peer_id)

    def refused_by(self, peer_id: str, why: str) -> None:
        """See `MembershipCheck`. Other members than trusted nodes may have an outdated table."""
        # A node without a seat cannot learn from the charter that the community is private now.
        is_about_seat = self._is_private or any(text in why for text in _REFUSAL_TEXTS.values())
        policy = self._node.policy()
        # A newcomer does not know the trusted nodes, so it relies on those that its link names.
        if is_about_seat and (peer_id in policy.trusted or policy.awaits_charter):
            self._node.why_refused = why

    def _note_user(self, peer_id: str, statement: bytes) -> None:
        policy, user = self._node.policy(), user_of(peer_id, statement)
        if user in policy.governors or (user and policy.awaits_charter):  # `admits` checks it
            keep_latest(self._governor_of, peer_id, user, GOVERNORS_MACHINES_MAX)

    async def _await_decision(self, peer_id: str) -> str:
        """Holds a handshake open, since one that fails at once looks like a crashed process."""
        with trio.move_on_after(HANDSHAKE_PATIENCE_S):
            while not self.admits(peer_id):
                if why := self._refusals.pop(peer_id, ""):
                    return why
                await trio.sleep(_CLAIM_POLL_S)
            return ""
        raise UnreachableError("the trusted nodes have not confirmed a peer's seat yet")

    async def _forward(self, claim: ClaimSeatRequest) -> None:
        """Claims a seat for a peer. Runs on the gRPC thread."""
        node = self._node
        try:
            reply = await claim_seat(node.peers, node.policy(), claim)
            if why := _REFUSAL_TEXTS.get(reply.outcome):
                keep_latest(self._refusals, claim.machine, why, FORWARDED_CLAIMS_MAX)
            elif reply.outcome == ClaimSeatReply.SEATED and not self.admits(claim.machine):
                await node.seats.pull()
        finally:
            self._claiming.discard(claim.machine)

    # The table

    async def run(self) -> None:
        """Keeps the table current once the community is private, until cancelled."""
        while True:
            if self._is_private:
                await self._pull_if_due()
            await trio.sleep(PULL_TABLE_RETRY_S)

    async def _pull_if_due(self) -> None:
        node = self._node
        if node.seats.is_banned(node.keypair.peer_id):
            node.why_refused = _REFUSAL_TEXTS[ClaimSeatReply.BANNED]
        # A new member may call this one by gRPC before they have ever shaken hands.
        unknown = self._unknown_members()
        if unknown <= self._unknown_at_pull and trio.current_time() < self._pull_at:
            return
        try:
            if await node.bridge.to_asyncio(node.seats.pull, timeout_s=2 * EXCHANGE_TIMEOUT_S):
                self._pull_at = trio.current_time() + PULL_TABLE_EVERY_S
                self._unknown_at_pull, node.why_refused = unknown, ""
        except (P2PNetError, TimeoutError) as error:
            logger.info("cannot read the community's seats and bans: %r", error)

    def _known_members(self) -> list[str]:
        """The machines that are in the community, or were when they were last on. Thread-safe."""
        node, joined = self._node, self._node.policy().community_id
        records = [member.member_record for member in node.peers.members]
        records += [member.member_record for member in node.discovery.saved.known]
        return [each.peer_id for each in records if each.capabilities.community == joined]

    def _unknown_members(self) -> set[str]:
        """The live members that this node would refuse."""
        live = [member for member in self._node.gossip.members() if member.state.live]
        refused = [member for member in live if not self.admits(member.peer_id)]
        for member in refused:
            self._note_user(member.peer_id, member.member_record.capabilities.user)
        return {member.peer_id for member in refused}
