"""The orchestrator's view of members: alive, excluded, quarantined or leaving. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pnet.base.core import keep_latest
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator import controller_events as m

HEARTBEATS_MISSED_MAX = 2
EXCLUSION_S = 15.0  # a failed host gets no VNodes for this long; doubles with each failure
EXCLUSION_MAX_S = 900.0
FAILURES_KEPT = 10_000
GONE_HOSTS_MAX = 10_000
RELEASE_TIMEOUT_S = 1.5
BLAMES = 2
BLAMED_MAX = 1_000


class HostHealth:
    """Tracks which members may host, and which former hosts must still release their VNodes.

    Attributes:
        alive: the live members, including this node (`me`).
        members: each member as of the last plan or of its joining, sorted by peer id.
        quarantined: hosts that verification has found faulty.
    """

    def __init__(self, me: str = "") -> None:
        self.alive: dict[str, None] = {me: None}
        self.members: Mapping[str, MemberView] = {}
        self.quarantined: dict[str, None] = {}
        self._me = me
        self._gone: dict[str, None] = {}  # members that left or failed and have not rejoined
        self._excluded: dict[str, float] = {}  # peer -> until when
        self._failures: dict[str, int] = {}  # consecutive, by host
        self._blamed: dict[str, int] = {}  # reports against a host since the last commit
        self._leaving: dict[str, None] = {}
        self._missed: dict[str, int] = {}
        self._former: dict[str, bool] = {}  # former host -> whether a release is in progress

    @property
    def relayed(self) -> tuple[str, ...]:
        """Members that are reachable only through a relay."""
        known = self.members.items()
        return tuple(peer for peer, view in known if view.coordinate and view.coordinate.hidden)

    def fingerprint(self, peer_id: str) -> str:
        """A member's rounding fingerprint; "" if unknown."""
        return self.members[peer_id].fingerprint if peer_id in self.members else ""

    def in_community(self, peer_id: str) -> bool:
        """Whether a member says that it works only for a community."""
        return peer_id in self.members and bool(self.members[peer_id].community)

    def leaves(self, peer_id: str) -> None:
        """Marks a peer as leaving, so that it gets no more VNodes."""
        self._leaving[peer_id] = None

    def is_leaving(self, peer_id: str) -> bool:
        """Whether the peer has announced that it is leaving."""
        return peer_id in self._leaving

    def planned(self, event: m.Planned, now: float) -> None:
        """Takes the member list from a plan, except for members that have failed since.

        The list may predate a failure, and each failure is reported only once.
        """
        members = {member.peer_id: member for member in event.members}
        if there := [peer for peer in members if peer not in self._gone]:
            self.alive, self.members = dict.fromkeys((*there, self._me)), members
        for host in event.absent:
            self.exclude_temporarily(host, now)

    def gone(self, peer_id: str) -> None:
        """Records that a peer has left or failed."""
        self.alive.pop(peer_id, None)
        keep_latest(self._gone, peer_id, None, GONE_HOSTS_MAX)

    def joined(self, peer_id: str, member: MemberView | None = None) -> None:
        """Records that a peer has joined or rejoined."""
        if member is not None:
            self.members = dict(sorted({**self.members, peer_id: member}.items()))
        self.alive[peer_id] = None
        self._gone.pop(peer_id, None)
        self.trust(peer_id)

    def trust(self, peer_id: str) -> None:
        """Makes a peer eligible for VNodes again."""
        self._leaving.pop(peer_id, None)
        self._excluded.pop(peer_id, None)
        self._failures.pop(peer_id, None)

    def exclude_temporarily(self, peer_id: str, now: float) -> None:
        """Keeps VNodes off a peer for a time that doubles with each consecutive failure."""
        self._excluded = {peer: until for peer, until in self._excluded.items() if until > now}
        if peer_id in self._excluded:
            return  # another report of the same failure
        failures = self._failures.get(peer_id, 0)
        keep_latest(self._failures, peer_id, failures + 1, FAILURES_KEPT)
        self._excluded[peer_id] = now + min(EXCLUSION_S * 2**failures, EXCLUSION_MAX_S)

    def blame(self, host: str, by: str, now: float) -> None:
        """Records that `by` cannot reach a host, which others may reach without problems.

        The second report excludes the host. If that does not help, further reports before the next
        commit exclude the reporter: two hosts that cannot reach each other must not be adjacent in
        the pipeline, whichever is at fault.
        """
        if host not in self._blamed and len(self._blamed) >= BLAMED_MAX:
            return
        times = self._blamed[host] = self._blamed.get(host, 0) + 1
        if times == BLAMES:
            self.exclude_temporarily(host, now)
        elif times > BLAMES and by:
            self.exclude_temporarily(by, now)

    def forget_blames(self) -> None:
        """Drops all reports of unreachable hosts."""
        self._blamed.clear()

    def may_host(self, peer_id: str, now: float) -> bool:
        """Whether a peer is eligible for VNodes: not excluded, quarantined or leaving."""
        if peer_id in self._leaving or peer_id in self.quarantined:
            return False
        return self._excluded.get(peer_id, 0.0) <= now

    def excluded(self, now: float) -> tuple[str, ...]:
        """The peers that are not eligible for VNodes, sorted."""
        failed = (peer for peer, until in self._excluded.items() if until > now)
        return tuple(sorted({*failed, *self.quarantined, *self._leaving}))

    def answered(self, host: str) -> None:
        """Records that a host answered a heartbeat."""
        self._missed.pop(host, None)
        self._failures.pop(host, None)

    def missed(self, host: str) -> bool:
        """Records a missed heartbeat; returns whether the host now counts as failed."""
        self._missed[host] = self._missed.get(host, 0) + 1
        if self._missed[host] < HEARTBEATS_MISSED_MAX:
            return False
        del self._missed[host]
        return True

    def lost(self, placed: Iterable[str], now_placed: Iterable[str]) -> None:
        """Marks the hosts in `placed` but not in `now_placed` as having VNodes to release."""
        for host in placed:
            self._former[host] = False
        for host in now_placed:
            self._former.pop(host, None)

    def to_release(self) -> list[str]:
        """The live former hosts to send a release to now; repeated until they confirm."""
        due = [host for host, sent in self._former.items() if host in self.alive and not sent]
        self._former |= dict.fromkeys(due, True)
        return due

    def former(self, now: float) -> list[str]:
        """Eligible former hosts that may still have VNodes of an older placement."""
        return [host for host in self._former if host in self.alive and self.may_host(host, now)]

    def released(self, host: str, confirmed: bool) -> None:
        """Records that a former host confirmed its release, or could not be reached."""
        if confirmed:
            self._former.pop(host, None)
        elif host in self._former:
            self._former[host] = False
