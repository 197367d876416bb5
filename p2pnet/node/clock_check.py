"""Compares this machine's clock with other members'.

Peers refuse DHT records whose time is hours off, so a node with a wrong clock finds neither
charters nor datasets. The clock is never adjusted: peers must not decide when records expire. Nor
can they prove it wrong, so a report gives the difference and this machine's time, for its user to
check.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from statistics import median

import trio

from p2pnet.base import clock
from p2pnet.base.hlc import WALL_MS_MAX
from p2pnet.base.keys import short
from p2pnet.base.tasks import ask_each
from p2pnet.base.text import counted
from p2pnet.base.units import format_duration
from p2pnet.errors import MalformedError, P2PNetError
from p2pnet.node.context import NodeContext
from p2pnet.v1.pnode_pb2 import NetworkEventsReply, NetworkEventsRequest

logger = logging.getLogger(__name__)

TOLERATED_MS = 65 * 60_000  # an hour, as with summer time, and some drift
ASKED_MAX = 7
CALL_TIMEOUT_S = 5.0
POLL_S = 10.0  # a new member first needs a moment to learn who is trusted
SOON_S, LATER_S = 20.0, 3600.0  # the first and the longest pause between comparisons
_NO_NETWORK = "0" * 32  # any list of events ends with the time, also in earlier versions
_EFFECT = "so this node may find no charter or data, and get no work"
_FIX = (
    "set the time zone and turn on automatic time (on Linux: `sudo timedatectl set-ntp true`; in "
    "WSL: `sudo hwclock -s`)"
)

Call = Callable[..., Awaitable[NetworkEventsReply]]


@dataclass(frozen=True, slots=True)
class ClockReport:
    """The result of a comparison.

    Attributes:
        advice: empty unless a difference keeps this node from working.
        is_outvoted: most of the clocks that count agree with each other, and not with this one.
    """

    detail: str
    advice: str = ""
    is_outvoted: bool = False


async def read_clocks(
    call: Call, peers: Sequence[str], trusted: Collection[str] = ()
) -> dict[str, int]:
    """By how many ms this machine's clock is ahead of those of a few peers, trusted ones first."""

    async def ahead_ms(peer_id: str) -> int:
        request = NetworkEventsRequest(network_id=_NO_NETWORK)
        reply = await call(peer_id, request, timeout_s=CALL_TIMEOUT_S)
        try:
            theirs = min(max(0, int(json.loads(reply.json[-1])["wall_ms"])), WALL_MS_MAX)
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            raise MalformedError("a peer did not send the time of its clock") from None
        return clock.wall_ms() - theirs

    asked = sorted(peers, key=lambda peer: peer not in trusted)[:ASKED_MAX]
    return await ask_each(asked, ahead_ms)


def compare(
    ahead_ms: Mapping[str, int], now_ms: int, me: str = "", trusted: Collection[str] = ()
) -> ClockReport:
    """Judges the result of `read_clocks` by majority, in which this machine has a vote too.

    Identities are free, so if a community's trusted nodes take part, other members count against
    this machine only if one of those agrees with them.
    """
    if not ahead_ms:
        return ClockReport("not compared with other members'; nodes tolerate an hour's error")
    off = {peer: ms for peer, ms in sorted(ahead_ms.items()) if abs(ms) > TOLERATED_MS}
    agreeing = len(ahead_ms) - len(off)
    has_trusted = any(peer in trusted for peer in (me, *ahead_ms))
    voters = {peer: ms for peer, ms in off.items() if peer in trusted or not has_trusted}
    groups = ([p for p in off if abs(off[p] - ms) <= TOLERATED_MS] for ms in voters.values())
    rivals: list[str] = max(groups, key=len, default=[])
    shown = f"{datetime.fromtimestamp(now_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
    advice = f"if it is {shown} now, the fault is not here; otherwise {_FIX}"
    if len(rivals) > agreeing + 1:
        amount = _amount(median(off[peer] for peer in rivals))
        detail = f"this machine's clock is {amount} those of {len(rivals)} other members"
        return ClockReport(f"{detail}, {_EFFECT}", advice, is_outvoted=True)
    theirs = {peer: f"the clock of {short(peer)} is {_amount(-off[peer])} this one" for peer in off}
    if voters and (has_trusted or not agreeing):
        return ClockReport(f"{'; '.join(theirs[peer] for peer in voters)}, {_EFFECT}", advice)
    same = [f"within an hour of {counted(agreeing, 'other member')}"] if agreeing else []
    return ClockReport("; ".join([*same, *theirs.values()]))


def _amount(ahead_ms: float) -> str:
    minutes = round(abs(ahead_ms) / 60_000)
    return f"{format_duration(60 * minutes)} {'ahead of' if ahead_ms > 0 else 'behind'}"


async def watch_clock(node: NodeContext) -> None:
    """Warns when a difference of clocks keeps this node from working, and when it is over."""
    me = node.keypair.peer_id
    last, again_at, pause_s = ClockReport(""), 0.0, SOON_S
    while True:
        await trio.sleep(POLL_S)
        if trio.current_time() < again_at:
            continue
        peers = [  # others would have to load their runtime in order to answer
            member.peer_id
            for member in node.peers.members
            if member.state.live
            and member.member_record.capabilities.hosting
            and member.peer_id != me
        ]
        if not peers:
            continue
        node.rng.shuffle(peers)
        trusted = community.trusted if (community := node.community()) else ()
        try:
            found = await node.bridge.to_asyncio(
                read_clocks, node.peers.call, peers, trusted, timeout_s=3 * CALL_TIMEOUT_S
            )
        except (P2PNetError, TimeoutError):
            found = {}
        report = compare(found, clock.wall_ms(), me, trusted) if found else last
        if (bool(report.advice), report.is_outvoted) != (bool(last.advice), last.is_outvoted):
            text = f"{report.detail}: {report.advice}"
            logger.warning("%s", text if report.advice else "the clocks no longer hinder this node")
            pause_s = SOON_S
        last, again_at = report, trio.current_time() + pause_s
        pause_s = min(4 * pause_s, LATER_S)
