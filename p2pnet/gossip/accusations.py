"""Decides who may accuse whom, when accusations suffice, and which accusers are ignored.

A member is watched by the K live members that follow it on the ring, of different IP groups if
possible: identities are free, and attackers can generate them until one has the wanted position,
but addresses are scarce.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field

from p2pnet.gossip.gossip_events import GossipConfig, State
from p2pnet.gossip.member_ring import Entry, Roster, position
from p2pnet.net.multiaddr import GroupOf

_REACH = 4  # look for different IP groups among up to this many times K members


class Watchers:
    """The observers and subjects of members in a roster. `me` is this node."""

    def __init__(self, me: str, config: GossipConfig, roster: Roster, group_of: GroupOf) -> None:
        self._me = me
        self._config = config
        self._roster = roster
        self._group_of = group_of
        self._seen_at: dict[str, str] = {}
        self._subjects: list[str] | None = None  # cached until live members near us change
        self._from: bytes | None = None  # members before this position do not matter; None: all do

    def seen(self, peer_id: str, addr: str) -> None:
        """Notes the observed address of a connected peer, for its IP group."""
        if addr and self._seen_at.get(peer_id) != addr:
            self._seen_at[peer_id] = addr
            self.changed(peer_id)

    def unseen(self, peer_id: str) -> None:
        """Forgets a peer's observed address."""
        self._seen_at.pop(peer_id, None)

    def changed(self, peer_id: str) -> None:
        """A member joined or left, or has another IP group."""
        if self._subjects is not None and self._matters(peer_id):
            self._subjects = None

    def group(self, peer_id: str) -> str:
        """A member's IP group, by its observed address, or else by its advert.

        Of one that relays lead to, each node would observe another address, and so never agree on
        who are its observers. Relays are free, so their observed addresses prove nothing anyway.
        """
        addr = self._seen_at.get(peer_id, "")
        entry = self._roster.get(peer_id)
        if entry is not None and (not addr or entry.member_record.capabilities.relays):
            addr = next(iter(entry.member_record.addrs), addr)
        return self._group_of(peer_id, addr)

    def observers(self, peer_id: str) -> list[str]:
        """The live members that watch a member."""
        return self._nearest(peer_id, self._config.observers)[0]

    def subjects(self) -> list[str]:
        """The live members that this node watches, nearest first."""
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
        """The members whose accusers may change with this one, nearest first."""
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
        """The nearest live members, and all members passed on the way."""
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
        self._from = None
        if self._roster.get(self._me) is None:
            return []
        subjects: list[str] = []
        candidates = 0
        groups: set[str] = set()  # of those between a candidate and us
        ours = self.group(self._me)
        for other in self._roster.ring.before(self._me):
            if len(groups) == self._config.observers and ours not in groups:
                # We are within K groups of each candidate, whichever members come before.
                self._from = position(other)
                return subjects
            if candidates == _REACH * self._config.observers:
                break
            if self._is_live(other):
                # The first of its group among fewer than K is picked, whoever comes after it.
                # Only one of a group that was there before depends on those, too.
                first = ours not in groups
                if first or self._me in self._nearest(other, self._config.observers)[0]:
                    subjects.append(other)
                candidates += 1
                groups.add(self.group(other))
        return subjects

    def _matters(self, peer_id: str) -> bool:
        if self._from is None:
            return True
        at, to = position(peer_id), position(self._me)
        return self._from <= at <= to if self._from <= to else at >= self._from or at <= to

    def _is_live(self, peer_id: str) -> bool:
        entry = self._roster.get(peer_id)
        return entry is not None and entry.state.live


# Verdicts
#
# There is no agreed view (unlike in Rapid, Suresh et al., ATC 2018). Each node counts the
# accusations of members that are near the subject on the ring in its own view, so views may differ
# by a few members and still lead to the same verdict.
#
# A quorum of accusers convicts a member. If this node has itself seen that the accused is gone, it
# has failed. Otherwise the accused has time to refute: as long as news takes to reach it, and its
# answer to return (`refutation_s`).


class Judge:
    """Decides on accused members, also by broken connections. `me` is this node."""

    def __init__(self, me: str, config: GossipConfig, roster: Roster, watchers: Watchers) -> None:
        self._me = me
        self._config = config
        self._roster = roster
        self._watchers = watchers
        self._broken: dict[str, float] = {}  # when our connection to a peer broke, oldest first

    def broken(self, peer_id: str, now: float) -> None:
        """Our connection to a member broke."""
        self.mended(peer_id)
        while self._broken and now - next(iter(self._broken.values())) > self._config.broken_s:
            del self._broken[next(iter(self._broken))]
        self._broken[peer_id] = now

    def mended(self, peer_id: str) -> None:
        """Forgets that a connection broke."""
        self._broken.pop(peer_id, None)

    def stalled(self) -> None:
        """This node stalled: connections broke because of us."""
        self._broken.clear()

    def verdict(self, subject: str, entry: Entry, now: float) -> tuple[State, float | None]:
        """An accused member's state, and until when it may refute if it is convicted."""
        may = self._watchers.may_accuse(subject)
        voices = [a for a in entry.accusations if a.accuser in may]
        groups = {self._watchers.group(a.accuser) for a in voices if a.failed}
        if len(groups) < self._quorum(subject):
            return (State.SUSPECT if voices else State.ALIVE), None
        until = now + self.window_s() if entry.refutes_until is None else entry.refutes_until
        if self._seen_gone(subject, now) or now >= until:
            return State.FAILED, None
        return State.SUSPECT, until

    def window_s(self) -> float:
        """How long a convicted member has to refute."""
        # Gossip reaches all n members in O(log n) rounds (Demers et al., PODC 1987).
        return self._config.refutation_s * math.log2(self._roster.live + 1)

    def _quorum(self, subject: str) -> int:
        # Do not wait for observers that we find failed ourselves: otherwise the last of three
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
        recently = (
            broken_at is not None
            and now - broken_at <= self._config.broken_s
            and self._roster.live <= self._config.broken_members_max
        )
        return recently or self._found_failed(peer_id)


# Muting: refuted accusers are ignored for a while, twice as long each time
#
# They are ignored about that subject, and about all once subjects of several IP groups have refuted
# them: a single peer that plays dead for its observers must not silence them about everybody. So a
# liar has a few attempts, and then costs no more traffic; a member that was merely wrong, because
# it was slow itself, soon counts again.

_FIRST_S = 5.0
_TIMES_MAX = 8  # 5 s * 2**7: 11 minutes
_ACCUSERS_MAX = 1024
_SUBJECTS_MAX = 16  # per accuser
_GROUPS = 3  # refuted by subjects of this many IP groups, an accuser is muted about all


@dataclass(slots=True)
class _Muted:
    """One accuser: subject -> (muted until, how often, the subject's IP group)."""

    subjects: OrderedDict[str, tuple[float, int, str]] = field(default_factory=OrderedDict)


class Mutes:
    """Refuted accusers, the last refuted at the end."""

    def __init__(self) -> None:
        self._accusers: OrderedDict[str, _Muted] = OrderedDict()

    def refuted(self, accuser: str, subject: str, group: str, now: float) -> None:
        """`subject`, in this IP group, refuted the accuser's claim that it had failed."""
        muted = self._accusers.pop(accuser, None) or _Muted()
        until, times, _ = muted.subjects.pop(subject, (now, 0, group))
        # Old refutations are forgotten after as long as the accuser was muted for them.
        times = 1 + (times if now < until + _FIRST_S * 2**times else 0)
        times = min(times, _TIMES_MAX)
        muted.subjects[subject] = (now + _FIRST_S * 2 ** (times - 1), times, group)
        if len(muted.subjects) > _SUBJECTS_MAX:
            muted.subjects.popitem(last=False)
        self._accusers[accuser] = muted
        if len(self._accusers) > _ACCUSERS_MAX:
            self._accusers.popitem(last=False)

    def muted(self, accuser: str, subject: str, now: float) -> bool:
        """Whether the accuser's statements about that subject are ignored now."""
        muted = self._accusers.get(accuser)
        if muted is None:
            return False
        of_subject = muted.subjects.get(subject)
        if of_subject is not None and now < of_subject[0]:
            return True
        groups = dict.fromkeys(g for until, _, g in muted.subjects.values() if now < until)
        return len(groups) >= _GROUPS
