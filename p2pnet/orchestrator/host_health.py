"""What an orchestrator knows of members: who is there, and who failed, lied or leaves. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pnet.base.core import keep_latest
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator import controller_events as m

HEARTBEATS_MISSED_MAX = 2
EXCLUSION_S = 15.0  # a failed host gets no VNodes for this long; doubles each time
EXCLUSION_MAX_S = 900.0
FAILURES_KEPT = 10_000
GONE_MAX = 10_000
RELEASE_TIMEOUT_S = 1.5
BLAMES = 2
BLAMED_MAX = 1_000


class HostHealth:
    """Which members are there, and which failed, lied, leave, or must still release their VNodes.

    Attributes:
        alive: the living members, this node (`me`) included.
        members: what was known of each at the last plan, or when it came; ordered by peer id.
        condemned: hosts that have lied.
    """

    def __init__(self, me: str = "") -> None:
        self.alive: dict[str, None] = {me: None}
        self.members: Mapping[str, MemberView] = {}
        self.condemned: dict[str, None] = {}
        self._me = me
        self._gone: dict[str, None] = {}  # members that left or failed, and have not returned
        self._excluded_until: dict[str, float] = {}  # peer -> until when
        self._failures: dict[str, int] = {}  # in a row
        self._blamed: dict[str, int] = {}  # reports against a host since the last commit
        self._leaving: dict[str, None] = {}
        self._missed: dict[str, int] = {}
        self._former: dict[str, bool] = {}  # former host -> whether a release is under way

    @property
    def earlier(self) -> tuple[str, ...]:
        """Members of a version that reads neither checkpoints nor who has fed a commit."""
        return tuple(peer for peer, it in self.members.items() if not it.guards)

    @property
    def relayed(self) -> tuple[str, ...]:
        """Members that nobody can dial."""
        known = self.members.items()
        return tuple(peer for peer, it in known if it.coordinate and it.coordinate.hidden)

    def rounding(self, peer_id: str) -> str:
        """The fingerprint of how a member rounds; "": unknown."""
        return self.members[peer_id].fingerprint if peer_id in self.members else ""

    def leaves(self, peer_id: str) -> None:
        """The peer is about to leave: it gets no more VNodes."""
        self._leaving[peer_id] = None

    def is_leaving(self, peer_id: str) -> bool:
        """Whether the peer has announced that it leaves."""
        return peer_id in self._leaving

    def planned(self, event: m.Planned, now: float) -> None:
        """A plan says who is there; it may predate a failure, and each is reported only once."""
        members = {member.peer_id: member for member in event.members}
        if there := [peer for peer in members if peer not in self._gone]:
            self.alive, self.members = dict.fromkeys((*there, self._me)), members
        for host in event.absent:
            self.exclude_temporarily(host, now)

    def gone(self, peer_id: str) -> None:
        """The peer has left or failed."""
        self.alive.pop(peer_id, None)
        keep_latest(self._gone, peer_id, None, GONE_MAX)

    def came(self, peer_id: str, member: MemberView | None = None) -> None:
        """The peer has joined or returned."""
        if member is not None:
            self.members = dict(sorted({**self.members, peer_id: member}.items()))
        self.alive[peer_id] = None
        self._gone.pop(peer_id, None)
        self.trust(peer_id)

    def trust(self, peer_id: str) -> None:
        """The peer can get VNodes again."""
        self._leaving.pop(peer_id, None)
        self._excluded_until.pop(peer_id, None)
        self._failures.pop(peer_id, None)

    def exclude_temporarily(self, peer_id: str, now: float) -> None:
        """Places nothing on the peer for a while, longer after each failure in a row."""
        self._excluded_until = {
            peer: until for peer, until in self._excluded_until.items() if until > now
        }
        if peer_id in self._excluded_until:
            return  # the same failure, seen from another side
        failures = self._failures.get(peer_id, 0)
        keep_latest(self._failures, peer_id, failures + 1, FAILURES_KEPT)
        self._excluded_until[peer_id] = now + min(EXCLUSION_S * 2**failures, EXCLUSION_MAX_S)

    def blame(self, host: str, by: str, now: float) -> None:
        """`by` reports that it cannot reach a host, which others may reach perfectly.

        The second report shuns the host. If that does not help, later ones shun the
        reporter, until there is a commit: two hosts that cannot reach each other must not
        be neighbours, whichever is at fault.
        """
        if host not in self._blamed and len(self._blamed) >= BLAMED_MAX:
            return
        times = self._blamed[host] = self._blamed.get(host, 0) + 1
        if times == BLAMES:
            self.exclude_temporarily(host, now)
        elif times > BLAMES and by:
            self.exclude_temporarily(by, now)

    def forget_blames(self) -> None:
        """Drops all reports, as a commit shows progress."""
        self._blamed.clear()

    def may_host(self, peer_id: str, now: float) -> bool:
        """Whether the peer may be placed on: neither shunned nor leaving."""
        if peer_id in self._leaving or peer_id in self.condemned:
            return False
        return self._excluded_until.get(peer_id, 0.0) <= now

    def barred(self, now: float) -> tuple[str, ...]:
        """Peers that may not be placed on, sorted."""
        shunned = (peer for peer, until in self._excluded_until.items() if until > now)
        return tuple(sorted({*shunned, *self.condemned, *self._leaving}))

    def answered(self, host: str) -> None:
        """The host answered a heartbeat."""
        self._missed.pop(host, None)
        self._failures.pop(host, None)

    def missed(self, host: str) -> bool:
        """The host missed a heartbeat; returns whether it has missed too many."""
        self._missed[host] = self._missed.get(host, 0) + 1
        if self._missed[host] < HEARTBEATS_MISSED_MAX:
            return False
        del self._missed[host]
        return True

    def lost(self, placed: Iterable[str], now_placed: Iterable[str]) -> None:
        """Hosts of an older placement that are not in the new one must release their VNodes."""
        for host in placed:
            self._former[host] = False
        for host in now_placed:
            self._former.pop(host, None)

    def to_release(self) -> list[str]:
        """Living former hosts to tell now; repeated until they confirm."""
        to_tell = [
            host for host, telling in self._former.items() if host in self.alive and not telling
        ]
        for host in to_tell:
            self._former[host] = True
        return to_tell

    def former(self, now: float) -> list[str]:
        """Usable former hosts that may still have VNodes of an older placement."""
        return [host for host in self._former if host in self.alive and self.may_host(host, now)]

    def released(self, host: str, heard: bool) -> None:
        """A former host confirmed its release, or could not be reached."""
        if heard:
            self._former.pop(host, None)
        elif host in self._former:
            self._former[host] = False
