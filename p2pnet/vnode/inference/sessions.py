"""The inference sessions on a host, with fair eviction of their KV caches. Sans-I/O.

A session is a sequence that arrives in chunks. It has a cache in every stage, for the keys and
values of its tokens so far. A chunk that starts before the end of the cache replaces the rest; one
at position 0 starts a new cache. A host may evict a cache at any time: the next chunk then fails,
and the client resends all tokens. The IP group that uses the most loses its least recently used
session, so one that opens many evicts only its own.

A session of packs has several sequences, and is kept or evicted as a whole.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from p2pnet.base.fair_table import fair_victim
from p2pnet.v1.vnode_pb2 import Segment
from p2pnet.vnode.hosting.reservations import Reservations, Use

SESSIONS_MAX = 64
SESSION_NETWORKS_MAX = 64
SESSION_BYTES_MAX = 256 << 20  # of free memory, beyond a whole context of each network
SESSION_IDLE_S = 120.0
IN_USE_S = 30.0  # less than clients wait for a host that has no room
ACTIVE_S = 5.0  # after a chunk, for which its text counts as being in progress


@dataclass(slots=True)
class Session:
    """One sequence in one stage. `caches` is opaque here; only compute workers use it.

    Its next chunk must start between `earliest` and `tokens`.

    Attributes:
        id: the same in all stages.
        owner: identifies the VNodes that it runs on: a network and a term.
        reserved_bytes: the part of the owner's reservation that is for all its sessions.
        context_bytes: the size of a session of the whole context.
        tokens_max: the length for which memory is reserved; 0: the whole context.
        group: the IP group of its client.
        packed: in a session of packs, the sequences of the last one.
    """

    caches: Mapping[str, Any] | None = None
    tokens: int = 0
    earliest: int = 0
    size_bytes: int = 0
    used_at: float = 0.0
    id: Hashable = None
    owner: Hashable = None
    reserved_bytes: int = 0
    context_bytes: int = 0
    tokens_max: int = 0
    group: str = ""
    packed: Sequence[Session] = ()

    def can_continue_at(self, position: int) -> bool:
        """Whether a chunk may start there."""
        return self.earliest <= position <= self.tokens


@dataclass(slots=True)
class _Activity:
    """An owner's texts are in progress while it `computes` any batches, and then `until`."""

    device: str
    computes: int = 0
    until: float = 0.0


class Sessions:
    """The sessions of one host, least recently used first.

    A network's own reservation covers a short text. It grows with the longest one in progress, so a
    session that is alone is not evicted before its reply ends. Further sessions share that memory,
    and use free memory.
    """

    def __init__(self, memory: Reservations) -> None:
        self._memory = memory
        self._sessions: dict[Hashable, Session] = {}
        self._active: dict[Hashable, _Activity] = {}  # by owner

    def take(self, key: Hashable, position: int, now: float) -> Session | None:
        """Removes and returns the session for a chunk at `position`; None if it must restart.

        It is put back after the chunk is computed. So a chunk that fails, or that arrives while
        another is being computed, ends the session.
        """
        self.expire(now)
        session = self._sessions.pop(key, None)
        if position == 0:
            return Session(used_at=now)
        return session if session is not None and session.can_continue_at(position) else None

    def take_packed(self, key: Hashable, segments: Sequence[Segment], now: float) -> Session | None:
        """Like `take`, for a pack."""
        self.expire(now)
        session = self._sessions.pop(key, None) or Session(used_at=now)
        last = session.packed
        fits = all(
            each.source < len(last) and last[each.source].can_continue_at(each.position)
            for each in segments
            if each.position
        )
        return session if fits else None

    def put(self, key: Hashable, session: Session, now: float) -> None:
        """Stores a session as the most recently used; may evict others."""
        self._sessions.pop(key, None)
        session.used_at = now
        self._sessions[key] = session
        if len(self._sessions) > SESSIONS_MAX:
            del self._sessions[self._victim(self._sessions.keys() - {key}, lambda _: 1)]
        self._fit()

    @contextmanager
    def computing(self, owner: Hashable, device: str, now: Callable[[], float]) -> Iterator[None]:
        """Encloses a batch, from its first `take` to its last `put`."""
        activity = self._active.setdefault(owner, _Activity(device))
        activity.computes += 1
        try:
            yield
        finally:
            activity.computes -= 1
            activity.until = now() + ACTIVE_S

    def grow(self, owner: Hashable, size_bytes: int) -> bool:
        """While `computing`, reserves what a text needs beyond its network's reservation."""
        memory, device = self._memory, self._active[owner].device
        if size_bytes <= memory.size_bytes(Use.TEXTS, owner):
            return True
        if size_bytes > memory.room_on(device, Use.TEXTS, owner):
            return False
        size_bytes = max(size_bytes, memory.size_bytes(Use.KV_CACHES, owner))
        memory.release(Use.KV_CACHES, owner)
        return memory.reserve_on(device, Use.TEXTS, owner, size_bytes)

    def expire(self, now: float) -> None:
        """Drops sessions that were idle for SESSION_IDLE_S, and makes ended texts evictable."""
        self._drop(lambda session: session.used_at + SESSION_IDLE_S <= now)
        for owner, activity in list(self._active.items()):
            if not activity.computes and activity.until <= now:
                self._end_activity(owner)

    def drop_all_of(self, owner: Hashable) -> None:
        """Drops the sessions of VNodes that are gone."""
        self._drop(lambda session: session.owner == owner)
        if owner in self._active and not self._active[owner].computes:
            self._end_activity(owner)

    def _end_activity(self, owner: Hashable) -> None:
        memory, device = self._memory, self._active.pop(owner).device
        if size_bytes := memory.size_bytes(Use.TEXTS, owner):
            memory.release(Use.TEXTS, owner)
            if owner in self._latest():
                evict = partial(self.drop_all_of, owner)
                memory.reserve_on(device, Use.KV_CACHES, owner, size_bytes, evict)

    def _reserved_for(self, session: Session) -> int:
        """The memory of all sessions with this one's owner, without the free memory."""
        grown = (self._memory.size_bytes(use, session.owner) for use in (Use.TEXTS, Use.KV_CACHES))
        return session.reserved_bytes + sum(grown)

    def _drop(self, unwanted: Callable[[Session], bool]) -> None:
        if keys := [key for key, session in self._sessions.items() if unwanted(session)]:
            for owner in {self._sessions.pop(key).owner for key in keys} - self._latest().keys():
                self._memory.release(Use.KV_CACHES, owner)
            self._fit()

    def _fit(self) -> None:
        """Reserves what exceeds the owners' reservations; evicts sessions until there is room."""
        owners = {session.owner: session for session in self._sessions.values()}.values()
        contexts = sum(max(0, each.context_bytes - self._reserved_for(each)) for each in owners)
        room_bytes = min(contexts + SESSION_BYTES_MAX, self._memory.room_bytes(Use.KV_CACHES))
        while sum((excess := self._excess()).values()) > room_bytes:
            latest = self._latest()
            spare = {
                key
                for key, one in self._sessions.items()
                if one.id != latest[one.owner] and excess[one.owner]
            }
            del self._sessions[self._or_larger(self._victim(spare, lambda one: one.size_bytes))]
        self._memory.reserve(Use.KV_CACHES, "", sum(excess.values()), self._fit)

    def _victim(self, keys: Container[Hashable], size: Callable[[Session], int]) -> Hashable:
        """Which of these sessions to evict. A group's most recent one goes after all others."""
        last = {session.group: session.id for session in self._sessions.values()}
        found = [(key, one) for key, one in self._sessions.items() if key in keys]
        older = [(key, one.group, size(one)) for key, one in found if one.id != last[one.group]]
        return fair_victim(older) if older else found[0][0]

    def _or_larger(self, key: Hashable) -> Hashable:
        """The session to evict for memory: this one, or else its network's latest.

        A larger session of another group does not displace a group's only one while it is in use.
        """
        victim = self._sessions[key]
        of_group = [one for one in self._sessions.values() if one.group == victim.group]
        latest_key = [key for key, one in self._sessions.items() if one.owner == victim.owner][-1]
        latest = self._sessions[latest_key]
        is_only = all(one.id == victim.id for one in of_group)
        is_in_use = latest.used_at < victim.used_at + IN_USE_S
        return (
            latest_key if is_only and is_in_use and latest.size_bytes > victim.size_bytes else key
        )

    def _latest(self) -> dict[Hashable, Hashable]:
        """The id of each owner's most recently used session."""
        return {session.owner: session.id for session in self._sessions.values()}

    def _excess(self) -> dict[Hashable, int]:
        """By owner, the size of its sessions beyond what its own reservation covers."""
        latest, reserved = self._latest(), dict[Hashable, int]()
        total, of_latest = Counter[Hashable](), Counter[Hashable]()
        for session in self._sessions.values():
            if session.owner not in reserved:
                reserved[session.owner] = self._reserved_for(session)
            total[session.owner] += session.size_bytes
            if session.id == latest[session.owner]:
                of_latest[session.owner] += session.size_bytes
        return {
            owner: max(0, size_bytes - max(reserved[owner], of_latest[owner]))
            for owner, size_bytes in total.items()
        }

    def deadline(self) -> float | None:
        """When `expire` is next due."""
        times = [each.until for each in self._active.values() if not each.computes]
        if oldest := next(iter(self._sessions.values()), None):
            times.append(oldest.used_at + SESSION_IDLE_S)
        return min(times, default=None)

    @property
    def size_bytes(self) -> int:
        return sum(session.size_bytes for session in self._sessions.values())

    def __len__(self) -> int:
        return len(self._sessions)
