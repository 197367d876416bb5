"""Which volunteer has standing in each IP group, and which groups have lost it. Sans-I/O.

Keys are free but subnets are not, so standing and penalties belong to IP groups. A community has
one table for all its networks, of which every trusted node has a replica. Replicas converge by
keeping each group's greatest entry (`_order`): a penalty or its lifting outranks any standing that
was granted without knowing of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from p2pnet.base.keys import PEER_ID_CHARS_MAX, sha256
from p2pnet.errors import MalformedError
from p2pnet.log.verdicts import QUARANTINE_MS, lift_of, unlifted
from p2pnet.v1.log_pb2 import Verdict
from p2pnet.v1.orchestrator_pb2 import Standing

HOUR_MS = 3_600_000
# QUARANTINE_MS is also the longest probation, and how long one is remembered.
PROBATION_MS, PROBATION_FACTOR = HOUR_MS, 8  # the first one, and the growth of further ones
FORGIVEN_EVERY_MS = 72 * HOUR_MS  # at most one strike
GROUPS_MAX = 10_000
_TIME_MS_MAX = 2**47


class Standings:
    """One replica of a community's table.

    Args:
        now_ms: the wall clock.

    Attributes:
        on_change: called after every change.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self._now_ms = now_ms
        self._by_group: dict[str, Standing] = {}
        self._by_peer: dict[str, list[Standing]] = {}
        self._digest = b""  # cached until the next change

    def entries(self) -> list[Standing]:
        """All entries, sorted by group."""
        return [self._by_group[group] for group in sorted(self._by_group)]

    def digest(self) -> bytes:
        """Identifies the table's content."""
        if not self._digest:
            self._digest = sha256(b"".join(sha256(_encoded(entry)) for entry in self.entries()))
        return self._digest

    def holder(self, group: str) -> str:
        """The peer that has a group's standing; "" if none has."""
        entry = self._by_group.get(group)
        return entry.peer_id if entry is not None and not entry.until_ms else ""

    def has_standing(self, peer: str, group: str = "") -> bool:
        """Whether a peer has the standing of its group, or of any if that is not known yet."""
        held = (entry.ip_group for entry in self._by_peer.get(peer, ()) if not entry.until_ms)
        return any(group in ("", each) for each in held) and self.penalty(peer, group) is None

    def penalty(self, peer: str, group: str = "") -> Standing | None:
        """The penalty in force against a peer, wherever it is now, or against its group."""
        entries = (*self._by_peer.get(peer, ()), self._by_group.get(group))
        penalties = [each for each in entries if each is not None and each.until_ms]
        if not penalties:
            return None
        found = (each for each in penalties if each.until_ms > self._now_ms())
        return max(found, key=lambda each: each.quarantined, default=None)

    def seconds_left(self, penalty: Standing) -> float:
        """How long a penalty still lasts."""
        return max(0, penalty.until_ms - self._now_ms()) / 1000

    def bars(self, peer: str, group: str = "") -> bool:
        """Whether a peer or its group is in quarantine. One on probation may still train."""
        penalty = self.penalty(peer, group)
        return penalty is not None and penalty.quarantined

    def quarantines(self) -> list[Standing]:
        """The quarantines in force, latest first."""
        now_ms = self._now_ms()
        found = (each for each in self.entries() if each.quarantined and each.until_ms > now_ms)
        return sorted(found, key=lambda entry: -entry.at_ms)

    def has_strikes(self, peer: str) -> bool:
        """Whether a peer's group has had a penalty that is not lifted, forgiven or forgotten."""
        return any(self._strikes(entry) for entry in self._by_peer.get(peer, ()))

    def offenders(self) -> list[str]:
        """The peers that have strikes, sorted."""
        return sorted(filter(self.has_strikes, self._by_peer))

    def grant(self, peer: str, group: str) -> bool:
        """Gives a peer its group's standing, in place of another; False if it has it or may not."""
        if self.has_standing(peer, group) or self.penalty(peer, group) is not None:
            return False
        old = self._by_group.get(group, Standing())
        self._put(group, Standing(peer_id=peer, version=old.version, strikes=self._strikes(old)))
        return True

    def quarantine(self, peer: str, group: str) -> int:
        """Bars a peer whose result is proven wrong, and its group. Returns the entry's version."""
        self._penalize(peer, group, QUARANTINE_MS, quarantined=True)
        return self._by_group[group].version

    def restore(self, verdicts: Sequence[Verdict]) -> None:
        """Adopts the quarantines in a log that this replica has not heard of."""
        self.merge(
            Standing(
                ip_group=each.ip_group,
                peer_id=each.host,
                version=each.version,
                strikes=1,
                until_ms=each.version + QUARANTINE_MS,
                quarantined=True,
            )  # without `at_ms`, so that the original entry outranks it
            for each in unlifted(verdicts)
            if 0 < len(each.ip_group) <= PEER_ID_CHARS_MAX
            and each.version < _TIME_MS_MAX - QUARANTINE_MS
        )

    def lifts(self, verdicts: Sequence[Verdict]) -> list[Verdict]:
        """The lifts that a log with these verdicts lacks."""
        now_ms = self._now_ms()
        return [
            lift_of(each)
            for each in unlifted(verdicts)
            if (entry := self._by_group.get(each.ip_group)) is not None
            and each.version < entry.version
            and now_ms < each.version + QUARANTINE_MS
            and not self.bars(each.host, each.ip_group)
        ]

    def put_on_probation(self, peer: str, group: str) -> None:
        """Takes a group's standing for a while, after a wrong result that proves no fault.

        The time grows quickly, or an invented fingerprint would make false updates free to try.
        """
        old = self._by_group.get(group, Standing())
        if old.until_ms <= self._now_ms():
            for_ms = PROBATION_MS * PROBATION_FACTOR ** min(self._strikes(old), 8)
            self._penalize(peer, group, min(for_ms, QUARANTINE_MS), quarantined=False)

    def forgive(self, peer: str, group: str) -> bool:
        """Takes a strike from the group of a peer with standing, if that is due."""
        old = self._by_group.get(group, Standing())
        is_due = self.holder(group) == peer and self._now_ms() >= old.at_ms + FORGIVEN_EVERY_MS
        if not (is_due and self._strikes(old)):
            return False
        self._put(group, Standing(peer_id=peer, version=old.version, strikes=old.strikes - 1))
        return True

    def lift(self, peer: str) -> bool:
        """Ends a peer's penalties and those of its groups; False if it has none."""
        now_ms = self._now_ms()
        found = [entry for entry in self._by_peer.get(peer, ()) if entry.until_ms > now_ms]
        for old in found:
            self._put(old.ip_group, Standing(version=max(now_ms, old.version + 1)))
        return bool(found)

    def merge(self, entries: Iterable[Standing]) -> None:
        """Adopts the entries that outrank ours. Raises MalformedError, and then changes nothing."""
        newer: dict[str, Standing] = {}
        for entry in entries:
            known = newer.get(entry.ip_group) or self._by_group.get(entry.ip_group)
            if entry == known:
                continue  # as most are
            _check(entry)
            if known is None or _order(entry) > _order(known):
                newer[entry.ip_group] = entry
        if newer:
            self._by_group |= newer
            self._changed()

    def clear(self) -> None:
        """Forgets everything."""
        self._by_group.clear()
        self._changed()

    def _strikes(self, entry: Standing) -> int:
        """A group's penalties, until it has gone without one for as long as a quarantine lasts."""
        is_forgotten = self._now_ms() > max(entry.version, entry.until_ms) + QUARANTINE_MS
        return 0 if is_forgotten else entry.strikes

    def _penalize(self, peer: str, group: str, for_ms: int, *, quarantined: bool) -> None:
        old, now_ms = self._by_group.get(group, Standing()), self._now_ms()
        penalty = Standing(
            peer_id=peer,
            version=max(now_ms, old.version + 1),
            strikes=self._strikes(old) + (old.until_ms <= now_ms),
            until_ms=now_ms + for_ms,
            quarantined=quarantined,
        )
        self._put(group, penalty)

    def _put(self, group: str, entry: Standing) -> None:
        """Makes an entry a group's, and dates it after the one that it replaces."""
        old = self._by_group.get(group, Standing())
        entry.ip_group, entry.at_ms = group, max(self._now_ms(), old.at_ms + 1)
        self._by_group[group] = entry
        self._changed()

    def _changed(self) -> None:
        if len(self._by_group) > GROUPS_MAX:
            # Newcomers must not push out penalties. Replicas must agree, so no clock is used.
            kept = sorted(self.entries(), key=lambda entry: max(entry.at_ms, entry.until_ms))
            self._by_group = {entry.ip_group: entry for entry in kept[-GROUPS_MAX:]}
        self._digest = b""
        self._by_peer = {}
        for entry in self._by_group.values():
            self._by_peer.setdefault(entry.peer_id, []).append(entry)
        self.on_change()


def _order(entry: Standing) -> tuple[int, int, bytes]:
    return entry.version, entry.at_ms, _encoded(entry)


def _encoded(entry: Standing) -> bytes:
    return entry.SerializeToString(deterministic=True)


def _check(entry: Standing) -> None:
    is_valid = (
        0 < len(entry.ip_group) <= PEER_ID_CHARS_MAX
        and len(entry.peer_id) <= PEER_ID_CHARS_MAX
        and max(entry.version, entry.at_ms, entry.until_ms) < _TIME_MS_MAX
    )
    if not is_valid:
        raise MalformedError("a standing has an invalid group, peer or time")
