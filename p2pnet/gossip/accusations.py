"""Decides who may accuse whom of having failed, when accusations suffice, and who is muted.

As in Rapid, each member is monitored by K observers. They are the K live members that follow it on
the ring, from different IP groups if possible: an attacker can generate identities until one has
the wanted position, but IP addresses are scarce.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

from p2pnet.base.core import keep_latest
from p2pnet.gossip.gossip_events import State
from p2pnet.gossip.member_ring import Entry, Roster, position
from p2pnet.gossip.statements import OpenAccusation
from p2pnet.gossip.timings import GossipConfig
from p2pnet.net.multiaddr import ip_group

_REACH = 4  # look for different IP groups among up to this many times K members


class Observers:
    """Computes each member's observers, and the members that this node (`me`) observes."""

    def __init__(self, me: str, config: GossipConfig, roster: Roster) -> None:
        self._me = me
        self._config = config
        self._roster = roster
        self._seen_at: dict[str, str] = {}
        self._subjects: list[str] | None = None  # cached until live members near us change
        # the cache depends only on members from here to us; None: on all
        self._window_start: bytes | None = None

    def seen(self, peer_id: str, addr: str) -> None:
        """Notes the observed address of a connected peer, for its IP group."""
        if addr and self._seen_at.get(peer_id) != addr:
            self._seen_at[peer_id] = addr
            self.changed(peer_id)

    def unseen(self, peer_id: str) -> None:
        """Forgets a peer's observed address."""
        self._seen_at.pop(peer_id, None)

    def changed(self, peer_id: str) -> None:
        """Invalidates the cache if needed, after a member joined, left or changed its IP group."""
        if self._subjects is not None and self._affects_subjects(peer_id):
            self._subjects = None

    def group(self, peer_id: str) -> str:
        """A member's IP group, from its observed address or else from its member record.

        For a relayed member the record is always used. Nodes would observe it at different relays
        and disagree on its observers, and since relays are free, their addresses prove nothing
        anyway.
        """
        addr = self._seen_at.get(peer_id, "")
        entry = self._roster.get(peer_id)
        if entry is not None and (not addr or entry.record.capabilities.relays):
            addr = next(iter(entry.record.addrs), addr)
        return ip_group(peer_id, addr)

    def observers(self, peer_id: str) -> list[str]:
        """The live members that monitor a member."""
        return self._nearest(peer_id, self._config.observers)[0]

    def subjects(self) -> list[str]:
        """The live members that this node monitors, nearest first."""
        if self._subjects is None:
            self._subjects = self._find_subjects()
        return self._subjects

    def may_accuse(self, subject: str) -> list[str]:
        """The members whose accusations of `subject` count.

        Those are its 2K nearest live observers in our view, as the views of two nodes differ a
        little, and the failed and departed members between them: their accusations remain valid,
        so that a node that learns of them later reaches the same verdict.
        """
        nearest, passed = self._nearest(subject, 2 * self._config.observers)
        between = [p for p in passed if not self._is_live(p)]
        return nearest + between

    def before(self, peer_id: str) -> Iterator[str]:
        """The members whose observers may change when this one does, nearest first."""
        left = 2 * _REACH * self._config.observers
        for before in self._roster.ring.before(peer_id):
            yield before
            left -= self._is_live(before)
            if left == 0:
                break

    def check(self) -> None:
        """Raises AssertionError if the cached subjects are outdated."""
        assert self._subjects is None or self._subjects == self._find_subjects()

    def _nearest(self, peer_id: str, count: int) -> tuple[list[str], list[str]]:
        """The nearest live successors, preferring distinct IP groups; and all members scanned."""
        picked: list[str] = []
        spare: list[str] = []
        passed: list[str] = []
        groups: set[str] = set()
        for other in self._roster.ring.after(peer_id):
            passed.append(other)
            if not self._is_live(other):
                continue
            group = self.group(other)
            (spare if group in groups else picked).append(other)
            groups.add(group)
            if len(picked) == count or len(picked) + len(spare) == _REACH * count:
                break
        return (picked + spare)[:count], passed

    def _find_subjects(self) -> list[str]:
        self._window_start = None
        if self._roster.get(self._me) is None:
            return []
        subjects: list[str] = []
        candidates = 0
        groups: set[str] = set()  # of the members between a candidate and us
        ours = self.group(self._me)
        for other in self._roster.ring.before(self._me):
            if len(groups) == self._config.observers and ours not in groups:
                # K other groups lie between us and all earlier members, so we observe none of them.
                self._window_start = position(other)
                return subjects
            if candidates == _REACH * self._config.observers:
                break
            if self._is_live(other):
                # The first member of a group among fewer than K groups is always an observer. If
                # our group already occurred, it depends on the members after us too.
                first = ours not in groups
                if first or self._me in self._nearest(other, self._config.observers)[0]:
                    subjects.append(other)
                candidates += 1
                groups.add(self.group(other))
        return subjects

    def _affects_subjects(self, peer_id: str) -> bool:
        if self._window_start is None:
            return True
        at, to = position(peer_id), position(self._me)
        if self._window_start <= to:
            return self._window_start <= at <= to
        return at >= self._window_start or at <= to  # the window wraps around the ring

    def _is_live(self, peer_id: str) -> bool:
        entry = self._roster.get(peer_id)
        return entry is not None and entry.state.live


# Verdicts. Unlike in Rapid (Suresh et al., ATC 2018), nodes do not agree on a view. Each node
# counts the accusations of the members near the subject in its own view of the ring, so views may
# differ by a few members and still give the same verdict. A quorum of accusers convicts a member.
# If this node has itself observed that the member is gone, it has failed. Otherwise the member has
# time to refute: as long as gossip takes to reach it and return (`refutation_s`).


class Referee:
    """Decides the state of accused members, from accusations and our own broken connections."""

    def __init__(self, me: str, config: GossipConfig, roster: Roster, watchers: Observers) -> None:
        self._me = me
        self._config = config
        self._roster = roster
        self._watchers = watchers
        self._broken: dict[str, float] = {}  # when our connection to a peer broke, oldest first

    def broken(self, peer_id: str, now: float) -> None:
        """Notes that our connection to a member broke."""
        self.clear_broken(peer_id)
        while self._broken and now - next(iter(self._broken.values())) > self._config.broken_s:
            del self._broken[next(iter(self._broken))]
        self._broken[peer_id] = now

    def clear_broken(self, peer_id: str) -> None:
        """Forgets that a connection broke."""
        self._broken.pop(peer_id, None)

    def stalled(self) -> None:
        """Forgets all broken connections, because a stall of this node may have caused them."""
        self._broken.clear()

    def verdict(self, subject: str, entry: Entry, now: float) -> tuple[State, float | None]:
        """An accused member's state and, if it is convicted, its deadline for refuting."""
        counted = self._eligible(subject, entry.accusations)
        if not self._is_quorum(subject, counted):
            return (State.SUSPECT if counted else State.ALIVE), None
        until = now + self.window_s() if entry.refutes_until is None else entry.refutes_until
        if self._seen_gone(subject, now) or now >= until:
            return State.FAILED, None
        return State.SUSPECT, until

    def convicts(self, subject: str, accusations: Iterable[OpenAccusation]) -> bool:
        """Whether these accusations convict a member, for a node that has muted no accuser."""
        return self._is_quorum(subject, self._eligible(subject, accusations))

    def window_s(self) -> float:
        """How long a convicted member has to refute."""
        # Gossip reaches all n members in O(log n) rounds (Demers et al., PODC 1987).
        return self._config.refutation_s * math.log2(self._roster.live + 1)

    def _eligible(
        self, subject: str, accusations: Iterable[OpenAccusation]
    ) -> list[OpenAccusation]:
        accusers = self._watchers.may_accuse(subject)
        return [a for a in accusations if a.accuser in accusers]

    def _is_quorum(self, subject: str, accusations: Iterable[OpenAccusation]) -> bool:
        groups = {self._watchers.group(a.accuser) for a in accusations if a.failed}
        return len(groups) >= self._quorum(subject)

    def _quorum(self, subject: str) -> int:
        # Do not wait for observers that we consider failed. Otherwise the last of three members
        # would never declare the other two failed.
        groups = {
            self._watchers.group(peer_id)
            for peer_id in self._watchers.observers(subject)
            if not self._found_failed(peer_id)
        }
        return max(1, min(self._config.quorum, len(groups)))

    def _found_failed(self, peer_id: str) -> bool:
        entry = self._roster.get(peer_id)
        accusations = entry.accusations if entry is not None else ()
        return any(a.failed and a.accuser == self._me for a in accusations)

    def _seen_gone(self, peer_id: str, now: float) -> bool:
        broken_at = self._broken.get(peer_id)
        recently = broken_at is not None and now - broken_at <= self._config.broken_s
        is_evidence = recently and self._roster.live <= self._config.broken_members_max
        return is_evidence or self._found_failed(peer_id)


# Muting: a refuted accuser is ignored for a time that doubles with each refutation. It is ignored
# about that subject, and about all subjects once those of several IP groups have refuted it; a
# single peer that feigns death must not silence its observers about everyone. So a malicious
# accuser gets a few attempts and then causes no more traffic, while a member that erred because it
# was slow soon counts again.

_FIRST_S = 5.0
_TIMES_MAX = 8  # 5 s * 2**7: 11 minutes
_ACCUSERS_MAX = 1024
_SUBJECTS_MAX = 16  # per accuser
_GROUPS = 3  # refuted by subjects of this many IP groups, an accuser is muted about all


class Mutes:
    """The muted accusers, in order of their last refutation."""

    def __init__(self) -> None:
        # accuser -> subject -> (muted until, refutations, the subject's IP group)
        self._accusers: dict[str, dict[str, tuple[float, int, str]]] = {}

    def refuted(self, accuser: str, subject: str, group: str, now: float) -> None:
        """Mutes an accuser, because `subject`, in IP group `group`, has refuted its accusation."""
        muted = self._accusers.get(accuser, {})
        until, times, _ = muted.get(subject, (now, 0, group))
        # Old refutations are forgotten after as long as the accuser was muted for them.
        times = 1 + (times if now < until + _FIRST_S * 2**times else 0)
        times = min(times, _TIMES_MAX)
        until = now + _FIRST_S * 2 ** (times - 1)
        keep_latest(muted, subject, (until, times, group), _SUBJECTS_MAX)
        keep_latest(self._accusers, accuser, muted, _ACCUSERS_MAX)

    def muted(self, accuser: str, subject: str, now: float) -> bool:
        """Whether the accuser's statements about that subject are ignored now."""
        muted = self._accusers.get(accuser)
        if muted is None:
            return False
        of_subject = muted.get(subject)
        if of_subject is not None and now < of_subject[0]:
            return True
        groups = dict.fromkeys(g for until, _, g in muted.values() if now < until)
        return len(groups) >= _GROUPS
