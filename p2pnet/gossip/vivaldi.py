"""Vivaldi network coordinates, which predict the round-trip time between two peers. Sans-I/O.

Vivaldi: Dabek, Cox, Kaashoek, Morris, "Vivaldi: A Decentralized Network Coordinate System",
SIGCOMM 2004, with its height vectors (section 5.4), and the gravity of Ledlie, Gardner,
Seltzer, "Network Coordinates in the Wild", NSDI 2007, without which all coordinates drift
together. The constants are those of serf.

Peers may report false coordinates. Values are checked when read, one measurement moves us only
a limited distance, and coordinates only affect estimates.
"""

from __future__ import annotations

import math
import random
from collections import deque
from dataclasses import dataclass
from statistics import median

from p2pnet.base.core import keep_latest
from p2pnet.errors import MalformedError
from p2pnet.v1 import gossip_pb2 as pb

AXES = 4
ROUND_TRIP_S_MAX = 10.0
UNCERTAINTY_MAX = 1.5
_HEIGHT_MIN_S = 1e-5
_ERROR_SHARE = 0.25  # c_e in the paper: the gain of the error estimate
_MOVE_SHARE = 0.25  # c_c in the paper: the gain of the position update
_MOVE_S_MAX = 0.1  # the maximum per measurement
_GRAVITY_RHO_S = 150.0  # Ledlie et al.: the pull to the origin is (length / rho)^2
_RECENT = 3  # use the median of this many measurements per peer (Ledlie et al.)
_PEERS_MAX = 256


@dataclass(frozen=True, slots=True)
class Coordinate:
    """A Euclidean point plus a height, in seconds.

    Attributes:
        error: the relative error, from 0 (exact) to 1.5.
        hidden: the peer's reachability. 0: dialable. 1: behind NAT, but can hole-punch with others
            of that kind. 2: reachable from other peers behind NAT only through relays.
        relayed: the bandwidth of its relays in bytes per second; 0 if unknown.
    """

    axes: tuple[float, ...] = (0.0,) * AXES
    height: float = _HEIGHT_MIN_S
    error: float = UNCERTAINTY_MAX
    hidden: int = 0
    relayed: int = 0

    def round_trip_s(self, other: Coordinate) -> float:
        """The predicted round-trip time to `other`."""
        return math.dist(self.axes, other.axes) + self.height + other.height


def write_coordinate(coordinate: Coordinate) -> pb.Coordinate:
    return pb.Coordinate(
        axes=coordinate.axes, height=coordinate.height, error=min(1.0, coordinate.error)
    )


def read_coordinate(message: pb.Coordinate) -> Coordinate:
    """Parses a coordinate; raises MalformedError if a value is out of range."""
    axes = tuple(message.axes)
    within = all(abs(axis) <= ROUND_TRIP_S_MAX for axis in axes)  # False for NaN
    if len(axes) != AXES or not within:
        raise MalformedError("a coordinate has the wrong number of axes, or one out of range")
    if not 0 <= message.height <= ROUND_TRIP_S_MAX or not 0 <= message.error <= UNCERTAINTY_MAX:
        raise MalformedError("a coordinate's height or error is out of range")
    return Coordinate(axes, message.height, message.error)


class Coordinates:
    """This node's Vivaldi coordinate, and its measured round-trip times to other peers."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.here = Coordinate()
        self._measured: dict[str, deque[float]] = {}
        self._received: dict[str, Coordinate] = {}

    def measured_s(self, peer_id: str) -> float | None:
        """The median of the last measured round trips to a peer, if any."""
        recent = self._measured.get(peer_id)
        return median(recent) if recent else None

    def coordinate_of(self, peer_id: str) -> Coordinate | None:
        """The coordinate that a peer last sent us directly."""
        return self._received.get(peer_id)

    def coordinate_received(self, peer_id: str, there: Coordinate) -> None:
        """Stores the coordinate that a peer sent us directly."""
        keep_latest(self._received, peer_id, there, _PEERS_MAX)

    def measure(self, peer_id: str, round_trip_s: float, there: Coordinate | None) -> None:
        """Updates our coordinate from an RTT sample. `there` is the peer's coordinate, if known."""
        if not 0.0 < round_trip_s <= ROUND_TRIP_S_MAX:
            return
        recent = self._measured.get(peer_id) or deque(maxlen=_RECENT)
        recent.append(round_trip_s)
        keep_latest(self._measured, peer_id, recent, _PEERS_MAX)
        if there is not None:
            self.coordinate_received(peer_id, there)
            self._move(there, median(recent))

    def _move(self, there: Coordinate, round_trip_s: float) -> None:
        # Figure 3 of the paper. `weight` makes the less certain of the two move further.
        here = self.here
        weight = here.error / max(here.error + there.error, 1e-9)
        predicted_s = here.round_trip_s(there)
        sample_error = abs(predicted_s - round_trip_s) / round_trip_s
        share = _ERROR_SHARE * weight
        error = min(UNCERTAINTY_MAX, sample_error * share + here.error * (1 - share))
        force_s = _MOVE_SHARE * weight * (round_trip_s - predicted_s)
        force_s = max(-_MOVE_S_MAX, min(_MOVE_S_MAX, force_s))
        height, unit = here.height, self._away_from(there)
        distance = math.dist(here.axes, there.axes)
        if distance > 1e-9:  # the height takes its share of the force (section 5.4)
            height += (here.height + there.height) * force_s / distance
            height = min(ROUND_TRIP_S_MAX / 2, max(_HEIGHT_MIN_S, height))
        axes = tuple(a + u * force_s for a, u in zip(here.axes, unit, strict=True))
        kept = max(0.0, 1.0 - math.hypot(*axes) / _GRAVITY_RHO_S**2)
        limit = ROUND_TRIP_S_MAX / 2
        within = tuple(max(-limit, min(limit, axis * kept)) for axis in axes)
        self.here = Coordinate(within, height, error)

    def _away_from(self, there: Coordinate) -> tuple[float, ...]:
        away = tuple(a - b for a, b in zip(self.here.axes, there.axes, strict=True))
        length = math.hypot(*away)
        if length <= 1e-9:  # identical positions: pick a random direction
            away = tuple(self._rng.uniform(-1, 1) for _ in range(AXES))
            length = math.hypot(*away) or 1.0
        return tuple(axis / length for axis in away)
