"""An invited machine claims its seat from the trusted nodes, and tells its user the outcome.

`p2pnet join` saves the claim in the data dir, where even a node that is already running finds it.
The node repeats it from time to time, and so learns if the invitation is revoked. The user of a
banned machine is told so here too, whether it was invited or not.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

import trio

from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import short
from p2pnet.base.tasks import Calls
from p2pnet.base.text import printable
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.bootstrap.link import Link
from p2pnet.errors import LocalError, P2PNetError, RemoteError
from p2pnet.node.context import NodeContext
from p2pnet.records.invitations import sign_proof
from p2pnet.records.policy import Policy
from p2pnet.records.seats import BANNED_ADVICE, BANNED_TEXT
from p2pnet.v1.invitations_pb2 import ClaimSeatReply, ClaimSeatRequest

logger = logging.getLogger(__name__)

CLAIM_SEAT_TIMEOUT_S = 30.0
CLAIM_SEAT_RETRY_S = 3.0  # on average; the file is read as often
CONFIRM_SEAT_EVERY_S = 45.0
_FORMAT = MessageFormat(ClaimSeatRequest, b"seat", version=1, bytes_max=1024)

_ASK_AGAIN = (
    "Without a seat, only one machine of this subnet can train: ask a governor for a new link "
    "from `p2pnet invite --machines N`."
)
_OUTCOME_TEXTS = {
    ClaimSeatReply.SEATED: (
        "This machine has a seat of the invitation {name}, so it can train beside others in its "
        "network."
    ),
    ClaimSeatReply.UNDECIDED: (
        "Waiting for this machine's seat, which more than half of the trusted nodes must confirm."
    ),
    ClaimSeatReply.UNKNOWN: "No trusted node knows this machine's invitation. " + _ASK_AGAIN,
    ClaimSeatReply.FULL: "All seats of the invitation {name} are taken. " + _ASK_AGAIN,
    ClaimSeatReply.EXPIRED: "The invitation {name} has expired. " + _ASK_AGAIN,
    ClaimSeatReply.REVOKED: (
        "The invitation {name} was revoked, or its author is no longer a governor. " + _ASK_AGAIN
    ),
    ClaimSeatReply.BANNED: f"{BANNED_TEXT.capitalize()}: {BANNED_ADVICE}.",
    ClaimSeatReply.CLOSED: "The invitation {name} is from former trusted nodes. " + _ASK_AGAIN,
}


def save_claim(data_dir: Path, link: Link, peer_id: str) -> None:
    """Has the node with this peer id claim a seat of a link's invitation. Raises ResourceError."""
    claim = ClaimSeatRequest(community=link.community_id, proof=sign_proof(link.secret, peer_id))
    write_whole(data_dir / "seat", _FORMAT.seal(claim))


def read_claim(data_dir: Path) -> ClaimSeatRequest | None:
    """The claim that `save_claim` has saved, if any. Raises LocalError."""
    return _FORMAT.read(data_dir / "seat")


async def claim_seat(peers: Calls, policy: Policy, claim: ClaimSeatRequest) -> ClaimSeatReply:
    """Asks the trusted nodes in turn, until one decides.

    All machines ask in the same order, so that trusted nodes seldom compete for a seat.
    """
    unknown_to = 0
    for node in policy.trusted:
        try:
            reply = await peers.call(node, claim, timeout_s=CLAIM_SEAT_TIMEOUT_S)
        except RemoteError as error:
            logger.info("cannot claim a seat from %s: %s", short(node), error)
            continue
        if reply.HasField("refusal"):
            logger.info("%s refuses the claim of a seat: %s", short(node), reply.refusal.detail)
        elif reply.outcome == ClaimSeatReply.UNKNOWN:
            unknown_to += 1
        elif reply.outcome in _OUTCOME_TEXTS and reply.outcome != ClaimSeatReply.UNDECIDED:
            return reply
    is_unknown = 0 < unknown_to == len(policy.trusted)
    return ClaimSeatReply(
        outcome=ClaimSeatReply.UNKNOWN if is_unknown else ClaimSeatReply.UNDECIDED
    )


class SeatClaimer:
    """Follows the claim in a node's data dir. Runs on trio.

    Args:
        notify: called with a state and a sentence for the user, whenever they change.
    """

    def __init__(self, node: NodeContext, notify: Callable[[str, str], None]) -> None:
        self._node, self._notify = node, notify
        self._decided: ClaimSeatRequest | None = None  # the claim that has had an answer
        self._confirm_at = 0.0
        self._told = ""
        self._is_banned = False

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            self._follow_ban()
            claim = None if self._is_banned else await self._read_claim()
            if claim and (claim != self._decided or trio.current_time() >= self._confirm_at):
                await self._claim(claim)
            # With jitter, two claims that have given way to each other do not meet again.
            await trio.sleep(CLAIM_SEAT_RETRY_S * self._node.rng.uniform(0.5, 1.5))

    def _follow_ban(self) -> None:
        was_banned = self._is_banned
        self._is_banned = self._node.seats.is_banned(self._node.keypair.peer_id)
        if self._is_banned:
            self._tell("banned", _OUTCOME_TEXTS[ClaimSeatReply.BANNED])
        elif was_banned:
            self._tell("unbanned", "A governor has lifted this machine's ban.")

    async def _read_claim(self) -> ClaimSeatRequest | None:
        """The saved claim, if this node can use it now."""
        policy, me = self._node.policy(), self._node.keypair.peer_id
        path = self._node.directory / "seat"
        remedy = "run `p2pnet join LINK` here, with the link of the invitation"
        try:
            claim = await trio.to_thread.run_sync(read_claim, path.parent)
        except LocalError as error:
            self._tell("invalid", f"Cannot use {path} ({error}): {remedy}.")
            return None
        if claim is None or claim.community != policy.community_id:
            return None
        if claim.proof.payload != me.encode():
            why = "This data directory is a copy of another machine's, whose seat it cannot share"
            self._tell("invalid", f"{why}: {remedy}.")
            return None
        if me in policy.trusted:
            self._tell("trusted", "This machine is a trusted node, so it needs no seat.")
            return None
        return None if policy.awaits_charter else claim

    async def _claim(self, claim: ClaimSeatRequest) -> None:
        node, policy = self._node, self._node.policy()
        limit_s = CLAIM_SEAT_TIMEOUT_S * (len(policy.trusted) + 1)
        try:
            reply = await node.bridge.to_asyncio(
                claim_seat, node.peers, policy, claim, timeout_s=limit_s
            )
        except (P2PNetError, TimeoutError) as error:
            logger.info("the claim of a seat was interrupted: %r", error)
            return
        self._confirm_at = trio.current_time() + CONFIRM_SEAT_EVERY_S
        if reply.outcome != ClaimSeatReply.UNDECIDED:
            self._decided = claim
        elif claim == self._decided:
            return  # the last answer still holds while the trusted nodes are offline
        state = ClaimSeatReply.Outcome.Name(reply.outcome).lower()
        self._tell(state, _OUTCOME_TEXTS[reply.outcome].format(name=printable(reply.name)))

    def _tell(self, state: str, text: str) -> None:
        if text != self._told:
            self._told = text
            self._notify(state, text)
