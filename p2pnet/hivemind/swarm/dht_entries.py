"""Decides which records the gateway stores in hivemind's DHT. Sans-I/O.

`Directory` publishes VNode locations under `p2pnet.<network>.<vnode>`, with the host's peer id as
sub-key. `Claims` publishes the records by which hivemind's clients find experts.

Of two values, hivemind keeps the one that expires later, and it caches values until they expire. So
values are short-lived and renewed often, and a new value must expire later than the old one.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from p2pnet.bootstrap.introduction import key_of


@dataclass(frozen=True, slots=True)
class Stored:
    """A value to store in the DHT; msgpack must be able to encode it.

    `subkey` None: a plain value. `expires_unix_s`: wall clock, as in hivemind.
    """

    key: str
    subkey: str | int | None
    value: Any
    expires_unix_s: float


@dataclass(frozen=True, slots=True)
class Found:
    """The DHT's content under a key. It is untrusted, since any peer can write it.

    `value` is a plain value, or None if there are `subkeys` or it is unreadable. Each sub-key has
    its own value and expiry.
    """

    value: Any
    expires_unix_s: float
    subkeys: Mapping[Any, Found]


ENTRY_REFRESH_S, ENTRY_VALID_S = 3.0, 12.0
STORES_A_SECOND = 200  # limit for all renewals; with more records, each is renewed less often
STORES_AT_ONCE = 256
ITEMS_MAX = 50_000
STANDBY = "standby"


@dataclass(frozen=True, slots=True)
class Place:
    """A VNode's host, from its allocation record, which expires at `expires_unix_s`."""

    vnode: str
    host: str  # peer id
    addrs: tuple[str, ...]
    term: int
    role: str
    cid: str
    expires_unix_s: float

    def value(self) -> dict[str, Any]:
        """The value for hivemind's DHT."""
        return {
            "addrs": list(self.addrs), "epoch": self.term, "cid": self.cid, "role": self.role
        }  # fmt: skip


@dataclass(slots=True)
class _Item:
    """A value under a key and sub-key."""

    term: int
    due: float
    value: Any = None
    until: float = math.inf  # latest expiry
    last: bool = False  # store it once more, then let it expire
    changed: bool = False
    stored_until: float = 0.0


class _Name(NamedTuple):
    network: str
    vnode: str
    host: str  # the sub-key

    @property
    def key(self) -> str:
        return f"p2pnet.{self.network}.{self.vnode}"


class Directory:
    """Keeps the VNodes' records up to date. Uses the wall clock, like hivemind."""

    def __init__(self) -> None:
        self._items: dict[_Name, _Item] = {}

    def withdraw(self, network: str) -> None:
        """Stops renewing a network's records, so that they expire."""
        self._items = {name: item for name, item in self._items.items() if name.network != network}

    def renew_all(self, now: float) -> None:
        """Makes all records due, since a restart of the daemon may have lost them."""
        for item in self._items.values():
            item.due = now

    def deadline(self) -> float | None:
        """When the next record must be stored."""
        return min((item.due for item in self._items.values()), default=None)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert len(self._items) <= ITEMS_MAX

    def update(self, network: str, found: Sequence[Place], now: float) -> None:
        """Sets the hosts of a network's VNodes. Those that were not found keep their records."""
        items = {name: item for name, item in self._items.items() if name.network == network}
        newest: dict[str, int] = {}
        for name, item in items.items():
            newest[name.vnode] = max(newest.get(name.vnode, 0), item.term)
        # Older terms come from peers with stale records.
        places = [place for place in found if place.term >= newest.get(place.vnode, 0)]
        primaries = {place.vnode: place for place in places if place.role != STANDBY}
        for place in places:
            name = _Name(network, place.vnode, place.host)
            if name.key != key_of(network):  # reserved for introductions of nodes
                self._put(name, place, now)
                items.pop(name, None)
        for name, item in items.items():  # those that were not found
            primary = primaries.get(name.vnode)
            if primary is None or item.last or primary.term < item.term:
                continue
            item.value = {"moved_to": primary.host, "epoch": primary.term}
            item.due, item.until, item.last, item.changed = now, math.inf, True, True

    def _put(self, name: _Name, place: Place, now: float) -> None:
        item = self._items.get(name)
        if item is None:
            if len(self._items) >= ITEMS_MAX:
                return
            item = self._items[name] = _Item(place.term, now)
        value = place.value()
        if item.value != value:
            item.value, item.due, item.changed = value, now, item.value is not None
        item.until, item.term, item.last = place.expires_unix_s, place.term, False

    def due(self, now: float) -> list[Stored]:
        """Returns the records to store now, at most STORES_AT_ONCE, and schedules their renewal."""
        slower = max(1.0, len(self._items) / (STORES_A_SECOND * ENTRY_REFRESH_S))
        self._items = {name: item for name, item in self._items.items() if item.until > now}
        due = [(name, item) for name, item in self._items.items() if item.due <= now]
        due.sort(key=lambda one: one[1].due)  # stable
        stored = []
        for name, item in due[:STORES_AT_ONCE]:
            expires = min(item.until, now + slower * ENTRY_VALID_S)
            if item.changed:  # otherwise hivemind would keep the old value
                expires = max(expires, item.stored_until + 1)
            stored.append(Stored(name.key, name.host, item.value, expires))
            item.stored_until, item.changed = expires, False
            item.due = now + slower * ENTRY_REFRESH_S
            if item.last:
                del self._items[name]
        return stored


# Claims of experts
#
# If several gateways offer the same expert, one of them stores its records, and the others stand
# by and check that it still does. The first one keeps the expert; if two start at once, the lower
# peer id wins. Invalid values count as no claim: ours is stored with a later expiry.

CLAIMS_A_SECOND = 64  # with more experts, each is renewed less often
UIDS_AT_ONCE = 64  # per lookup; each has a few records
UIDS_MAX = 20_000
OUTLAST_S_MAX = 24 * 3600.0  # invalid values that last longer are not replaced

_PEER_ID = re.compile(r"Qm[1-9A-HJ-NP-Za-km-z]{44}|1[1-9A-HJ-NP-Za-km-z]{20,63}")
_FLAT = -1  # hivemind's coordinate for experts with one number: dht_handler._declare_experts


@dataclass(slots=True)
class _Claim:
    due: float
    ours: bool = False
    holder: str = ""  # the other gateway that last had it


class Claims:
    """The claims of the gateway with this peer id. Uses the wall clock."""

    def __init__(self, peer_id: str) -> None:
        self._peer_id = peer_id
        self._claims: dict[str, _Claim] = {}  # by uid

    def offer(self, uids: Sequence[str], now: float) -> None:
        """Sets the complete list of experts that this gateway offers."""
        self._claims = {uid: self._claims.get(uid) or _Claim(now) for uid in uids[:UIDS_MAX]}

    def renew_all(self, now: float) -> None:
        """Makes all claims due, since a restart of the daemon may have lost their records."""
        for claim in self._claims.values():
            claim.due = now

    def due(self, now: float) -> list[str]:
        """Returns the uids to look up now for `resolve`, and schedules their next lookup."""
        due = [uid for uid, claim in self._claims.items() if claim.due <= now]
        due.sort(key=lambda uid: self._claims[uid].due)  # stable
        for uid in due[:UIDS_AT_ONCE]:
            self._claims[uid].due = now + self._slower() * ENTRY_REFRESH_S
        return due[:UIDS_AT_ONCE]

    def deadline(self) -> float | None:
        """When the next claim must be renewed or checked."""
        return min((claim.due for claim in self._claims.values()), default=None)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert len(self._claims) <= UIDS_MAX

    def resolve(
        self, uids: Sequence[str], values: Mapping[str, Found], now: float
    ) -> tuple[list[Stored], dict[str, list[str]]]:
        """Decides who offers these experts, given the values that a lookup found.

        Returns the records to store, and the uids that other gateways have newly taken, by peer id.
        """
        items: list[Stored] = []
        lost: dict[str, list[str]] = {}
        for uid in uids:
            claim, found = self._claims.get(uid), values.get(uid)
            if claim is None:  # no longer offered
                continue
            owner = holder(found)
            alone = owner in ("", self._peer_id)
            claim.ours = alone or (claim.ours and self._peer_id < owner)
            if claim.ours:
                items += self._records(uid, found, now)
            elif claim.holder != owner:
                claim.holder = owner
                lost.setdefault(owner, []).append(uid)
        return items, lost

    def _records(self, uid: str, found: Found | None, now: float) -> list[Stored]:
        first, *rest = expert_records(uid, self._peer_id, now + self._slower() * ENTRY_VALID_S)
        if found is not None and not holder(found) and found.expires_unix_s < now + OUTLAST_S_MAX:
            expires = max(first.expires_unix_s, found.expires_unix_s + 1)
            first = replace(first, expires_unix_s=expires)
        return [first, *rest]

    def _slower(self) -> float:
        return max(1.0, len(self._claims) / (CLAIMS_A_SECOND * ENTRY_REFRESH_S))


def holder(found: Found | None) -> str:
    """The peer that offers an expert, from the value under its uid; "" if that is invalid."""
    if found is None or not isinstance(found.value, str):
        return ""
    return found.value if _PEER_ID.fullmatch(found.value) else ""


def grid_record(uid: str) -> Stored:
    """The second record that names an expert's server: the one that beam search reads."""
    return expert_records(uid, "", 0)[1]


def grid_holder(uid: str, found: Found | None) -> str:
    """The peer that offers an expert, from the value of its `grid_record`; "" if invalid."""
    inner = None if found is None else found.subkeys.get(grid_record(uid).subkey)
    if inner is None or not isinstance(inner.value, tuple | list) or len(inner.value) != 2:
        return ""
    named, peer_id = inner.value
    return holder(replace(inner, value=peer_id)) if named == uid else ""


def expert_records(uid: str, peer_id: str, expires_unix_s: float) -> list[Stored]:
    """The records by which hivemind's clients find an expert: for its uid and each prefix.

    The same as those of `hivemind.moe.server.dht_handler._declare_experts`.
    """
    records: list[tuple[str, int | None, Any]] = [(uid, None, peer_id)]
    prefix, *numbers = uid.split(".")
    coordinates = [int(number) for number in numbers]
    if len(coordinates) == 1:
        coordinates.append(_FLAT)
    while len(coordinates) > 1:
        last = coordinates.pop()
        key = ".".join([prefix, *map(str, coordinates), ""])
        records.append((key, last, (uid, peer_id)))
    return [Stored(key, subkey, value, expires_unix_s) for key, subkey, value in records]
