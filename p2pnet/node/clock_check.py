"""Compares this machine's clock with other members'.

Peers refuse DHT records whose time is hours off, so a node with a wrong clock finds neither
charters nor datasets. A community's volunteer therefore follows the time of the trusted nodes; the
machine's clock is never set. Other peers must not decide when records expire. Nor can they prove a
clock wrong, so a report gives the difference and this machine's time, for its user to check.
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
CORRECTION_MS_MAX = 26 * 3600_000 + TOLERATED_MS  # the largest difference between time zones
CLOCKS_ASKED_MAX = 7
CLOCK_TIMEOUT_S = 5.0
CLOCK_POLL_S, JOINING_POLL_S = 10.0, 1.0  # between checks for a jump or a due comparison
COMPARE_SOON_S, LATER_S = 20.0, 3600.0  # the first and the longest pause between comparisons
_NO_NETWORK = "0" * 32  # any list of events ends with the time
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
        advice: empty unless a difference keeps this node from working, or is being corrected.
        is_outvoted: most of the clocks that count agree with each other, and not with this one.
    """

    detail: str
    advice: str = ""
    is_outvoted: bool = False
    is_corrected: bool = False

    @property
    def outcome(self) -> tuple[bool, ...]:
        """What the user is told about when it changes."""
        return bool(self.advice), self.is_outvoted, self.is_corrected


async def read_clocks(
    call: Call, peers: Sequence[str], trusted: Collection[str] = ()
) -> dict[str, int]:
    """By how many ms this machine's clock is ahead of those of a few peers, trusted ones first."""

    async def ahead_ms(peer_id: str) -> int:
        request = NetworkEventsRequest(network_id=_NO_NETWORK)
        reply = await call(peer_id, request, timeout_s=CLOCK_TIMEOUT_S)
        try:
            theirs = min(max(0, int(json.loads(reply.json[-1])["wall_ms"])), WALL_MS_MAX)
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            raise MalformedError("a peer did not send the time of its clock") from None
        return clock.clocks.wall_ms() - theirs

    asked = sorted(peers, key=lambda peer: peer not in trusted)[:CLOCKS_ASKED_MAX]
    return await ask_each(asked, ahead_ms)


def correction(
    ahead_ms: Mapping[str, int], me: str, trusted: Collection[str], before_ms: int
) -> int:
    """What a node adds to its clock, given the result of `read_clocks` and its last correction.

    It follows the time on which most trusted nodes agree, and without one changes nothing.
    """
    if me in trusted:
        return 0
    theirs = [ahead_ms[peer] for peer in trusted if peer in ahead_ms]
    for ms in sorted(theirs, key=abs):
        agreeing = sum(abs(other - ms) <= TOLERATED_MS for other in theirs)
        if 2 * agreeing > min(len(trusted), CLOCKS_ASKED_MAX):
            return -ms if TOLERATED_MS < abs(ms) <= CORRECTION_MS_MAX else 0
    return before_ms


def compare(
    ahead_ms: Mapping[str, int],
    now_ms: int,
    me: str = "",
    trusted: Collection[str] = (),
    correction_ms: int = 0,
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
    if correction_ms:
        detail = f"this machine's clock is {_amount(-correction_ms)} the trusted nodes'"
        return ClockReport(f"{detail}, so this node uses their time", advice, is_corrected=True)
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
    """Corrects a volunteer's time, and warns when a difference of clocks keeps it from working."""
    last, again_at, pause_s, epoch_ms = ClockReport(""), 0.0, COMPARE_SOON_S, 0.0
    while True:
        await trio.sleep(JOINING_POLL_S if node.policy().awaits_charter else CLOCK_POLL_S)
        before_ms, epoch_ms = epoch_ms, clock.clocks.wall_ms() - 1000 * clock.now()
        has_jumped = abs(epoch_ms - before_ms) > TOLERATED_MS  # as when its user sets it right
        if trio.current_time() < again_at and not has_jumped:
            continue
        peers = [  # others would have to load their runtime in order to answer
            member.peer_id
            for member in node.peers.members
            if member.state.live
            and member.member_record.capabilities.hosting
            and member.peer_id != node.keypair.peer_id
        ]
        if not peers:
            continue
        report = await _check(node, peers) or last
        if report.outcome != last.outcome:
            text = f"{report.detail}: {report.advice}"
            logger.warning("%s", text if report.advice else "the clocks no longer hinder this node")
            pause_s = COMPARE_SOON_S
        pause_s = COMPARE_SOON_S if has_jumped else pause_s
        last, again_at = report, trio.current_time() + pause_s
        pause_s = min(4 * pause_s, LATER_S)


async def _check(node: NodeContext, peers: list[str]) -> ClockReport | None:
    """Reads some clocks, and corrects this node's time by them; None if no peer answers."""
    me, trusted = node.keypair.peer_id, node.policy().trusted
    if node.policy().awaits_charter:  # its clock may hide the charter from it
        trusted = tuple(peer.peer_id for peer in node.dht.first_peers if peer.peer_id in peers)
    node.rng.shuffle(peers)
    try:
        found = await node.bridge.to_asyncio(
            read_clocks, node.peers.call, peers, trusted, timeout_s=3 * CLOCK_TIMEOUT_S
        )
    except (P2PNetError, TimeoutError):
        return None
    clock.correction_ms = correction(found, me, trusted, clock.correction_ms)
    return (
        compare(found, clock.clocks.wall_ms(), me, trusted, clock.correction_ms) if found else None
    )
