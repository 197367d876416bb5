"""Decides each member's state from member records and accusations. Sans-I/O.

Each accepted statement triggers a new verdict on all members that it may affect (`accusations`). A
member with a quorum of accusers is *convicted*: it has some time to refute, and is probed before
that time ends (`Inquiries`). Every live member refutes, so accusers alone, however many, cannot
evict it. Refuted accusers are ignored for a while (`Mutes`).
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Iterable
from dataclasses import replace

from p2pnet.gossip.accusations import Mutes, Observers, Referee
from p2pnet.gossip.gossip_events import MemberChanged, State
from p2pnet.gossip.member_ring import Entry, Roster
from p2pnet.gossip.statements import MemberRecord, OpenAccusation
from p2pnet.gossip.timings import GossipConfig


class MemberStates:
    """The members' states by peer id. This node (`me`) counts as an accuser like any other."""

    def __init__(self, me: str, config: GossipConfig, base: Roster | None = None) -> None:
        self.me = me
        self._config = config
        self.roster = Roster(base)
        self.watchers = Observers(me, config, self.roster)
        self.referee = Referee(me, config, self.roster, self.watchers)
        self._accused: dict[str, None] = {}  # live members with accusations
        self._due: list[tuple[float, str]] = []  # a heap: (end of the time to refute, peer id)
        self._touched: list[str] = []  # changed since the last `event_began`
        self._mutes = Mutes()
        self.convicted: list[tuple[float, str]] = []  # like `_due`, since the last `event_began`

    def accusations(self, peer_id: str) -> tuple[OpenAccusation, ...]:
        """The accusations against a member's current incarnation."""
        entry = self.roster.get(peer_id)
        return entry.accusations if entry is not None else ()

    def refutes_until(self, peer_id: str) -> float | None:
        """A convicted member's deadline for refuting; None for any other peer."""
        entry = self.roster.get(peer_id)
        return entry.refutes_until if entry is not None else None

    def sample(self, rng: random.Random, count: int, *states: State) -> list[str]:
        """Up to `count` different members of these states, at random; never this node."""
        return self.roster.sample(rng, count, self.me, *states)

    # Inputs

    def event_began(self) -> None:
        """Marks the start of an event, so that `check` only covers the members that it changes."""
        self._touched.clear()
        self.convicted.clear()

    def connected(self, peer_id: str, addr: str) -> None:
        """Notes that a connection to a peer opened."""
        self.referee.clear_broken(peer_id)
        self.watchers.seen(peer_id, addr)

    def disconnected(self, peer_id: str, now: float, *, suspicious: bool) -> list[MemberChanged]:
        """Notes that the last connection to a peer closed; `suspicious` if that suggests a failure.

        A member's observed address is kept as long as the member.
        """
        if self.roster.get(peer_id) is None:
            self.watchers.unseen(peer_id)
            return []
        if suspicious:
            self.referee.broken(peer_id, now)
        else:
            self.referee.clear_broken(peer_id)
        return self._settle([peer_id], now)

    def add_member_record(self, record: MemberRecord, now: float) -> list[MemberChanged] | None:
        """Adds a member record; returns the resulting changes, or None if it is not newer."""
        old = self.roster.get(record.peer_id)
        if old is None:
            if not self._make_room():
                return None
            state = State.LEFT if record.left else State.ALIVE
            change = self._put(Entry(record, state, now), None)
        elif record.order <= old.record.order:
            return None
        else:
            refuted = record.incarnation > old.record.incarnation  # or restarted
            if refuted and old.state.live:
                group = self.watchers.group(record.peer_id)
                for accusation in old.accusations:
                    if accusation.failed:
                        self._mutes.refuted(accusation.accuser, record.peer_id, group, now)
            state = State.LEFT if record.left else State.ALIVE if refuted else old.state
            entry = Entry(
                record,
                state,
                old.since if state is old.state else now,
                () if refuted else old.accusations,
                None if refuted or not state.live else old.refutes_until,
            )
            change = self._put(entry, old)
        return [change, *self._settle(self._affected(change), now)]

    def add_accusation(self, accusation: OpenAccusation, now: float) -> list[MemberChanged] | None:
        """Adds an accusation; returns the resulting changes, or None if it is known or invalid."""
        subject = accusation.subject
        entry = self.roster.get(subject)
        if (
            entry is None
            or not entry.state.live
            or subject == self.me
            or accusation.incarnation != entry.record.incarnation
            or accusation in entry.accusations
            # A convicted member needs no further accusers, except for our own observation.
            or (entry.refutes_until is not None and accusation.accuser != self.me)
            or (accusation.accuser != self.me and self._is_muted(accusation, now))
            or accusation.accuser not in self.watchers.may_accuse(subject)
        ):
            return None
        # Keep one accusation per IP group, so that no group displaces those of others.
        group = self.watchers.group(accusation.accuser)
        same = [a for a in entry.accusations if self.watchers.group(a.accuser) == group]
        if any(a.failed or not accusation.failed for a in same):
            return None
        kept = tuple(a for a in entry.accusations if a not in same)
        self._put(replace(entry, accusations=(*kept, accusation)), entry)
        # Our own accusation also lowers the quorum for the members that the subject observes.
        others = self.watchers.before(subject) if accusation.accuser == self.me else ()
        return self._settle([subject, *others], now)

    def counts(self, accusation: OpenAccusation, now: float) -> bool:
        """Whether others with the same view count this accusation against us."""
        eligible = self.watchers.may_accuse(self.me)
        return accusation.accuser in eligible and not self._is_muted(accusation, now)

    def refuted(self, accusation: OpenAccusation, now: float) -> None:
        """Notes that this node refutes an accusation, and mutes the accuser."""
        if accusation.failed:
            self._mutes.refuted(accusation.accuser, self.me, self.watchers.group(self.me), now)

    def being_probed(self, peer_id: str, until: float) -> None:
        """Delays the verdict on a convicted member until it could have answered our probe."""
        if (deadline := self.refutes_until(peer_id)) is not None and deadline < until:
            self._convict(peer_id, until)

    def answered(self, peer_id: str, now: float) -> None:
        """Extends the deadline of a convicted member that replied, so its refutation can arrive."""
        if self.refutes_until(peer_id) is not None:
            self._convict(peer_id, now + self.referee.window_s())

    def refused(self, peer_id: str, now: float) -> list[MemberChanged]:
        """Declares a convicted member failed, because its machine refused our connection."""
        if self.refutes_until(peer_id) is None:
            return []
        self._convict(peer_id, now)
        return self._settle([peer_id], now)

    def expire(self, now: float) -> list[MemberChanged]:
        """Decides on the members whose deadlines for refuting have passed."""
        changes: list[MemberChanged] = []
        while self._due and self._due[0][0] <= now:
            changes += self._settle([heapq.heappop(self._due)[1]], now)
        return changes

    def deadline(self) -> float | None:
        """When `expire` must be called next."""
        while self._due:
            until, peer_id = self._due[0]
            if self.refutes_until(peer_id) == until:
                return until
            heapq.heappop(self._due)  # it refuted or left, or got more time
        return None

    def stalled(self, lateness_s: float) -> None:
        """Extends all deadlines after a stall of this node: refutations may be waiting unread."""
        self.referee.stalled()
        for peer_id in tuple(self._accused):
            if (until := self.refutes_until(peer_id)) is not None:
                self._convict(peer_id, until + lateness_s)

    def forget(self, before: float) -> None:
        """Drops members that left or failed before a certain time."""
        while (peer_id := self.roster.longest_gone()) is not None:
            entry = self.roster.get(peer_id)
            if entry is None or entry.since >= before:
                break
            self._drop(peer_id)

    def check(self, *, full: bool = False) -> None:
        """Raises AssertionError if the table is inconsistent.

        Checks what the last event changed, or everything.
        """
        assert len(self.roster) <= self._config.members_max
        if full:
            self.roster.check()
            assert list(self._accused) == [p for p in self._accused if self._is_accused(p)]
        for peer_id in dict.fromkeys(self._touched):
            self.roster.check_entry(peer_id)
            self.roster.digests.check_of(peer_id)
            assert (peer_id in self._accused) == self._is_accused(peer_id)
        if full or self._touched:
            self.watchers.check()

    # Verdicts

    def _is_muted(self, accusation: OpenAccusation, now: float) -> bool:
        return self._mutes.muted(accusation.accuser, accusation.subject, now)

    def _is_accused(self, peer_id: str) -> bool:
        entry = self.roster.get(peer_id)
        return entry is not None and entry.state.live and bool(entry.accusations)

    def _settle(self, peer_ids: Iterable[str], now: float) -> list[MemberChanged]:
        # A verdict changes who observes whom, and so may change other verdicts.
        changes: list[MemberChanged] = []
        queue = deque(peer_ids)
        while queue:
            peer_id = queue.popleft()
            entry = self.roster.get(peer_id)
            if peer_id not in self._accused or entry is None:
                continue
            state, until = self.referee.verdict(peer_id, entry, now)
            if state is entry.state:
                if until != entry.refutes_until:
                    self._convict(peer_id, until)
                continue
            change = self._put(replace(entry, state=state, since=now, refutes_until=None), entry)
            if until is not None:
                self._convict(peer_id, until)
            changes.append(change)
            queue.extend(self._affected(change))
        return changes

    def _convict(self, peer_id: str, until: float | None) -> None:
        entry = self.roster.get(peer_id)
        assert entry is not None
        self._put(replace(entry, refutes_until=until), entry)
        if until is not None:
            heapq.heappush(self._due, (until, peer_id))
            if entry.refutes_until is None:
                self.convicted.append((until, peer_id))

    # Changes

    def _put(self, entry: Entry, old: Entry | None) -> MemberChanged:
        peer_id = entry.record.peer_id
        self._touched.append(peer_id)
        self.roster.put(peer_id, entry)
        if entry.state.live and entry.accusations:
            self._accused[peer_id] = None
        else:
            self._accused.pop(peer_id, None)
        if old is None or old.state.live != entry.state.live or old.record != entry.record:
            self.watchers.changed(peer_id)
        return MemberChanged(peer_id, old.state if old else None, entry.state, entry.record)

    def _affected(self, change: MemberChanged) -> list[str]:
        # A member's observers depend on which members after it are live.
        was_live = change.old is not None and change.old.live
        if not self._accused or was_live == change.new.live:
            return []
        return [p for p in self.watchers.before(change.peer_id) if p in self._accused]

    def _make_room(self) -> bool:
        if len(self.roster) < self._config.members_max:
            return True
        longest = self.roster.longest_gone()
        if longest is not None:
            self._drop(longest)
        return longest is not None

    def _drop(self, peer_id: str) -> None:
        self._touched.append(peer_id)
        self.roster.drop(peer_id)
        self.watchers.unseen(peer_id)
        self.watchers.changed(peer_id)
        self._accused.pop(peer_id, None)
        self.referee.clear_broken(peer_id)
