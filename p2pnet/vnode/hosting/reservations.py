"""The reservation table: accounts for all memory within a node's limit. Sans-I/O.

Hosted VNodes, their work in progress, and compiled kernels are never evicted. Their sum is what a
node advertises as used, so a host accepts whatever an orchestrator finds to fit. Everything else
uses the remaining memory, and is evicted when something of higher priority needs it. An idle
reservation has the lowest priority of all.

On a node with a GPU, each device has a limit too. A reservation counts against it from the time
when its network is loaded there.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum


class Use(IntEnum):
    """What memory is reserved for, highest priority first."""

    HOSTED = 1  # the VNodes of a network
    KERNELS = 2
    PACKS = 3  # of synchronous training, beyond what their network has reserved
    ROUNDS = 4  # one DiLoCo inner loop: the peer's own, or the recomputation of another's
    SERVED = 5  # a whole network, served from its last commit
    TEXTS = 6  # the KV cache of a text in progress, beyond what its network has reserved
    KV_CACHES = 7  # likewise, of other texts
    CAPTURED_GRAPHS = 8
    STATES = 9  # of uncommitted rounds, which would otherwise be written to the disk
    ACTIVATIONS = 10  # of a packed network, which would otherwise be recomputed


_Key = tuple[Use, Hashable]


@dataclass(frozen=True, slots=True)
class Weights:
    """The frozen weights in a reservation.

    Attributes:
        sizes: by `sharing_key`.
        shareable_bytes: of a frozen model, see `shareable_bytes`; None for a network that trains.
    """

    sizes: Mapping[bytes, int] = field(default_factory=dict)
    shareable_bytes: int | None = None


NO_WEIGHTS = Weights()


@dataclass(frozen=True, slots=True)
class _Reservation:
    size_bytes: int
    evict: Callable[[], None] | None
    weights: Weights  # part of `size_bytes`


class Reservations:
    """Reservations by use and name, which together never exceed `limit_bytes`.

    In DiLoCo, a network's hosted VNodes compute no training steps. So HOSTED and ROUNDS
    reservations with the same name share their memory, and only the larger one counts. Frozen
    weights that several reservations include count once, and models lend adapters the
    memory that they do not use.

    Attributes:
        pinned_bytes: the sum of the reservations that cannot be evicted. Thread-safe.
        device_limits: by device, if it has less memory than `limit_bytes`.
        is_shared_with_gpu: the GPU uses the main memory.
        on_freed: called with a device when a reservation has left it.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.pinned_bytes = 0
        self._table: dict[_Key, _Reservation] = {}  # oldest first
        self._devices: dict[_Key, str] = {}  # of the reservations that have been placed
        self._protected: set[_Key] = set()  # see `protect_rounds`
        self._idle: set[_Key] = set()
        self.device_limits: Mapping[str, int] = {}
        self.is_shared_with_gpu = False
        self.on_freed: Callable[[str], None] = lambda device: None

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self.pinned_bytes <= self.used_bytes <= self.limit_bytes
        assert self._devices.keys() <= self._table.keys()

    @property
    def used_bytes(self) -> int:
        return self._total(self._table)

    def size_bytes(self, use: Use, name: Hashable = "") -> int:
        """The size of a reservation; 0 if there is none."""
        found = self._table.get((use, name))
        return 0 if found is None else found.size_bytes

    def room_bytes(self, use: Use, name: Hashable = "", weights: Weights = NO_WEIGHTS) -> int:
        """The largest size that `reserve` would grant, if it includes these weights."""
        staying = {key: self._table[key] for key in self._staying(use, name)}

        def excess(size_bytes: int) -> int:
            tried = staying | {(use, name): _Reservation(size_bytes, None, weights)}
            return _total(tried) - self.limit_bytes

        least = sum(weights.sizes.values())
        too_large = least + self.limit_bytes + sum(found.size_bytes for found in staying.values())
        room_bytes = too_large - excess(too_large)
        # An inner loop may use its hosted VNodes' memory, but not for further weights.
        lacking = excess(least) if least else 0
        return min(room_bytes, least - lacking) if lacking > 0 else room_bytes

    def weights_beside(self, use: Use, name: Hashable = "") -> Mapping[bytes, int]:
        """The weights that cost this reservation nothing, as others that stay include them."""
        return _weights(self._table[key] for key in self._staying(use, name))

    def without(self, network_ids: Container[Hashable], kept: Iterable[_Key] = ()) -> Reservations:
        """A copy for queries: these networks are unloaded, and those `kept` are not evictable."""
        copy = Reservations(self.limit_bytes)
        for (use, name), found in self._table.items():
            network_id = name[0] if isinstance(name, tuple) else name  # texts have a term too
            if network_id not in network_ids:
                copy._table[use, name] = found
        copy._protected = {*self._protected, *kept}
        return copy

    def reserve(
        self,
        use: Use,
        name: Hashable,
        size_bytes: int,
        evict: Callable[[], None] | None = None,
        weights: Weights = NO_WEIGHTS,
    ) -> bool:
        """Makes or resizes a reservation; returns False, and changes nothing, if it cannot fit.

        Evicts others as needed: lowest priority first, and newest first within a priority.

        Args:
            evict: frees the memory after the reservation was removed; it may reserve a smaller
                size. None means that this reservation is never evicted.
            weights: the part of `size_bytes` that other reservations may share.
        """
        if size_bytes > self.room_bytes(use, name, weights):
            return False
        self._idle.discard((use, name))
        self._table[use, name] = _Reservation(size_bytes, evict, weights)
        self._count_pinned()
        lower = [key for key in reversed(self._table) if self._is_evictable_by(key, use)]
        for key in sorted(lower, key=lambda key: (key not in self._idle, -key[0])):
            if (used_bytes := self.used_bytes) <= self.limit_bytes:
                break
            if key not in self._table:  # an earlier eviction has released it
                continue
            frees = self._total(other for other in self._table if other != key) < used_bytes
            if frees or self._table[key].weights.sizes:  # those are freed with their last user
                self._evict(key)
        return True

    def reserve_on(
        self,
        device: str,
        use: Use,
        name: Hashable,
        size_bytes: int,
        evict: Callable[[], None] | None = None,
    ) -> bool:
        """Like `reserve` and then `place`, for more memory of a network that is loaded."""
        if size_bytes > self.room_on(device, use, name):
            return False
        self.reserve(use, name, size_bytes, evict)
        self.place(device, use, name)
        return True

    def room_on(self, device: str, use: Use, name: Hashable = "") -> int:
        """The largest size that `reserve_on` would grant."""
        room_bytes = self.room_bytes(use, name)
        if device in self.device_limits:
            staying = (key for key in self._placed_on(device) if not self._gives_way(key, use))
            others = self._total(key for key in staying if key != (use, name))
            room_bytes = min(room_bytes, self.limit_on(device) - others)
        return max(0, room_bytes)

    def protect_rounds(self, name: Hashable) -> None:
        """Keeps a hosted network's inner loop from being evicted, until either is released."""
        if {(Use.HOSTED, name), (Use.ROUNDS, name)} <= self._table.keys():
            self._protected.add((Use.ROUNDS, name))
            self._count_pinned()

    def set_idle(self, use: Use, name: Hashable, *, is_idle: bool) -> None:
        """Sets whether an evictable reservation gives way to every other one."""
        if is_idle and (use, name) in self._table:
            self._idle.add((use, name))
        else:
            self._idle.discard((use, name))

    def release(self, use: Use, name: Hashable = "") -> None:
        """Removes a reservation, if there is one."""
        self._table.pop((use, name), None)
        self._idle.discard((use, name))
        if use in (Use.HOSTED, Use.ROUNDS):
            self._protected.discard((Use.ROUNDS, name))
        self._unplace((use, name))
        self._count_pinned()

    def limit_on(self, device: str) -> int:
        """The most memory that may be reserved on a device."""
        return self.device_limits.get(device, self.limit_bytes)

    def usage_if_placed(self, device: str, use: Use, name: Hashable) -> dict[str, int]:
        """By device, the reserved memory after `place`, without what it may evict.

        Weights that are on two devices count on both.
        """
        keys: dict[str, list[_Key]] = {device: []}
        for key, home in (self._devices | {(use, name): device}).items():
            if key in self._table and not self._gives_way(key, use):
                keys.setdefault(home, []).append(key)
        return {home: self._total(placed) for home, placed in keys.items()}

    def place(self, device: str, use: Use, name: Hashable) -> None:
        """Counts a reservation against a device, and evicts what `_gives_way` for room."""
        key = use, name
        if key not in self._table:  # its network was dropped while it loaded
            return
        if self._devices.get(key) != device:
            self._unplace(key)
            self._devices[key] = device
        for other in reversed(self._placed_on(device)):
            is_evictable = other in self._table and self._gives_way(other, use)
            if is_evictable and self._total(self._placed_on(device)) > self.limit_on(device):
                self._evict(other)

    def _placed_on(self, device: str) -> list[_Key]:
        return [key for key, home in self._devices.items() if home == device]

    def _unplace(self, key: _Key) -> None:
        if key in self._devices:
            self.on_freed(self._devices.pop(key))

    def _evict(self, key: _Key) -> None:
        evicted = self._table.pop(key)
        self._idle.discard(key)
        self._unplace(key)
        assert evicted.evict is not None
        evicted.evict()

    def _is_evictable_by(self, key: _Key, to: Use) -> bool:
        return (key[0] > to or key in self._idle) and not self._is_pinned(key)

    def _gives_way(self, key: _Key, to: Use) -> bool:
        """Whether a reservation is evicted when its device is full. Networks in use never are."""
        return key[0] > max(to, Use.TEXTS) or key in self._idle

    def _is_pinned(self, key: _Key) -> bool:
        return self._table[key].evict is None or key in self._protected

    def _staying(self, use: Use, name: Hashable) -> list[_Key]:
        """The other reservations that one of this use cannot evict."""
        staying = (key for key in self._table if not self._is_evictable_by(key, use))
        return [key for key in staying if key != (use, name)]

    def _total(self, keys: Iterable[_Key]) -> int:
        return _total({key: self._table[key] for key in keys})

    def _count_pinned(self) -> None:
        self.pinned_bytes = self._total(filter(self._is_pinned, self._table))


def _weights(reservations: Iterable[_Reservation]) -> dict[bytes, int]:
    return {key: size for found in reservations for key, size in found.weights.sizes.items()}


def _total(table: Mapping[_Key, _Reservation]) -> int:
    own: dict[_Key, int] = {}  # by region, without weights
    for key, found in table.items():
        size_bytes = found.size_bytes - sum(found.weights.sizes.values())
        own[_region(key)] = max(own.get(_region(key), 0), size_bytes)
    shares = {key: found.weights for key, found in table.items() if found.weights.sizes}
    # Any model lends to any adapter: a loan that ended with a third one would raise the total.
    adapters = {_region(key) for key, each in shares.items() if each.shareable_bytes is None}
    lendable = sum(each.shareable_bytes or 0 for each in shares.values())
    wanted = sum(own[region] for region in adapters)
    return sum(own.values()) + sum(_weights(table.values()).values()) - min(lendable, wanted)


def _region(key: _Key) -> _Key:
    """A key that is equal for reservations that share their memory."""
    use, name = key
    return (Use.HOSTED, name) if use is Use.ROUNDS else key
