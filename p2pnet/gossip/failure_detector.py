"""The failure detector, after SWIM and Lifeguard: which members to probe, suspect and accuse.

SWIM is by Das, Gupta and Motivala, DSN 2002. The detector never declares a member failed. It only
decides on this node's accusations, each of which `MemberStates` counts as one vote.
"""

from __future__ import annotations

import math
import random
from collections.abc import Container
from dataclasses import dataclass
from enum import Enum, auto

from p2pnet.gossip.member_states import MemberStates
from p2pnet.gossip.timings import GossipConfig

# There are two paths to an accusation. An *unresponsive* member is suspected after three missed
# probes, and accused of having failed if the suspicion expires unrefuted. A member that *refuses*
# connections (its connection broke, and reconnecting fails immediately) is accused after two
# consecutive refusals: its machine is up, but its process is not.
#
# A member that answers is probed only every few seconds, but by K observers at different times. The
# first one whose probe it misses alerts the others, and then all probe it in every interval.

_BACKOFF_MAX = 3


class Charge(Enum):
    """What a member is accused of."""

    UNRESPONSIVE = auto()
    FAILED = auto()


@dataclass(slots=True)
class Watch:
    """The probe state of one monitored member."""

    next_at: float
    rpc_id: int | None = None  # the probe in flight
    probed_at: float = -math.inf  # when the last probe that was answered was sent
    misses: int = 0  # in a row
    refusals: int = 0  # in a row
    missing_since: float = 0.0  # when the first of these missed probes was sent
    suspected_at: float | None = None  # when our own suspicion began
    backoff: int = 0  # how often our accusations were refuted without a reply to us
    is_alerted: bool = False  # another observer's probe was missed first

    def answered(self) -> None:
        """Handles a reply. The probe has told the member of any accusations, which it refutes."""
        self.misses = self.refusals = self.backoff = 0
        self.suspected_at, self.is_alerted = None, False

    def refuted(self, now: float) -> None:
        """Handles a refutation. We may just be unable to reach the member, so back off."""
        self.backoff = min(self.backoff + 1, _BACKOFF_MAX)
        self.misses = self.refusals = 0
        self.suspected_at = None
        self.next_at = max(self.next_at, now)

    def missed(self, sent_at: float, now: float, config: GossipConfig) -> None:
        """Handles a probe that timed out or failed."""
        if self.misses == 0:
            self.missing_since = sent_at
        self.misses += 1
        if now - sent_at < config.fast_failure_s:
            self.refusals += 1
            pause = config.probe_interval_s if self.refusing(config) else config.fast_retry_s
            self.next_at = now + pause
        else:
            self.refusals = 0
            self.next_at = max(now, sent_at + config.probe_interval_s)

    def broken(self, now: float, config: GossipConfig) -> None:
        """Handles a broken connection: probe now, or shortly if a probe was already missed."""
        pause = config.fast_retry_s if self.misses else 0.0
        self.next_at = min(self.next_at, now + pause)

    def stalled(self, lateness_s: float, now: float) -> None:
        """Discards the missed probes, because this node stalled."""
        self.misses = self.refusals = 0
        self.next_at = now
        if self.suspected_at is not None:
            self.suspected_at += lateness_s

    def silent(self, now: float, config: GossipConfig, factor: float, extra: int = 0) -> bool:
        """Whether the member has missed enough probes, for long enough, to be suspected."""
        scaled = (config.misses << self.backoff) + extra
        lasting_s = scaled * config.probe_interval_s * factor
        return self.misses >= scaled and now - self.missing_since >= lasting_s

    def refusing(self, config: GossipConfig) -> bool:
        """Whether the member has refused enough connections to be accused."""
        return self.refusals >= config.fast_failures << self.backoff


# Lifeguard: a node that may be slow itself waits longer, and so does a suspicion that few others
# confirm. Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for More Accurate Failure
# Detection", DSN 2018 (arXiv 1707.00788).

_SCORE_MAX = 4


class LocalHealth:
    """Lifeguard's local health multiplier: how much this node distrusts its own observations.

    The score rises when our own ticks are late or others wrongly accuse us, and falls by one in
    each quiet interval.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._score = 0
        self._at = 0.0

    def late(self, lateness_s: float, now: float) -> None:
        """Raises the score for a late tick, by one plus one per full interval of lateness."""
        self._raise_score(1 + int(lateness_s / self._interval_s), now)

    def accused(self, now: float) -> None:
        """Raises the score for a false accusation, since we may have replied too late."""
        self._raise_score(1, now)

    def score(self, now: float) -> int:
        """The current score, from 0 (healthy) to 4."""
        return max(0, self._score - int((now - self._at) / self._interval_s))

    def _raise_score(self, by: int, now: float) -> None:
        self._score = min(_SCORE_MAX, self.score(now) + by)
        self._at = now


def suspicion_s(
    confirmations: int, possible: int, members: int, *, min_s: float, max_s: float
) -> float:
    """How long a suspicion lasts before it becomes a failure (Lifeguard, section IV-B).

    max(min, max - (max - min) * log(C + 1) / log(K + 1)), where C of K possible others confirm
    it; both bounds grow with log10 of the members, as in SWIM.
    """
    scale = max(1.0, math.log10(max(1, members)))
    if possible < 1:
        return min_s * scale
    share = math.log(confirmations + 1) / math.log(possible + 1)
    return scale * max(min_s, max_s - (max_s - min_s) * share)


def extra_misses(members: int) -> int:
    """How many more probes must be missed in a large swarm: one for each tenfold above 100.

    Every member receives every refutation, so false suspicions must not grow with the swarm. With
    5 % loss each further probe makes them ten times rarer. The suspicion is shorter by as much.
    """
    return max(0, round(math.log10(max(1, members))) - 2)


_CONFIRMATIONS = 3  # Lifeguard's K: more confirmations do not shorten a suspicion further


class FailureDetector:
    """Probes the members that this node observes, and decides when to accuse them."""

    def __init__(self, config: GossipConfig, table: MemberStates, rng: random.Random) -> None:
        self._config = config
        self._table = table
        self._rng = rng
        self._interval_s = config.probe_interval_s
        self._health = LocalHealth(config.probe_interval_s)
        self._watches: dict[str, Watch] = {}
        self._subjects: list[str] = []

    def check(self, subjects: list[str], pending: Container[int]) -> None:
        """Raises AssertionError unless it monitors `subjects`, and all its probes are `pending`."""
        assert list(self._watches) == subjects
        assert all(w.rpc_id is None or w.rpc_id in pending for w in self._watches.values())

    def watch(self, subjects: list[str], now: float) -> None:
        """Sets the members to monitor, keeping the state of those already monitored."""
        if subjects is not self._subjects:  # the table reuses the list until it changes
            self._subjects = subjects
            spread_s = self._config.probe_interval_s
            self._watches = {
                peer_id: self._watches.get(peer_id) or Watch(now + self._rng.uniform(0, spread_s))
                for peer_id in subjects
            }

    def late(self, lateness_s: float, now: float) -> None:
        """Handles a late tick: lowers our local health, and discards misses after a stall."""
        self._health.late(lateness_s, now)
        if lateness_s > self._config.stalled_s:
            for watch in self._watches.values():
                watch.stalled(lateness_s, now)

    def accused(self, now: float) -> None:
        """Notes that others have wrongly accused this node."""
        self._health.accused(now)

    def probe_now(self, peer_id: str, now: float) -> None:
        """Probes a peer that others accuse, which also informs it of the accusation."""
        if watch := self._watches.get(peer_id):
            watch.next_at = min(watch.next_at, now)

    def alerted(self, peer_id: str, now: float) -> None:
        """Probes a peer that has missed another observer's probe, at most once per interval."""
        if (watch := self._watches.get(peer_id)) and not watch.misses:
            watch.is_alerted = True
            watch.next_at = min(watch.next_at, max(now, watch.probed_at + self._interval_s))

    def should_alert(self, peer_id: str) -> bool:
        """Whether a peer has just missed its first probe, and the other observers may not know."""
        watch = self._watches.get(peer_id)
        return watch is not None and watch.misses == 1 and not (watch.is_alerted or watch.backoff)

    def request_received(self, peer_id: str) -> None:
        """Counts a peer's request as proof that it is alive."""
        if watch := self._watches.get(peer_id):
            watch.answered()

    def broken(self, peer_id: str, now: float) -> None:
        """Notes that the connection to a peer broke."""
        if watch := self._watches.get(peer_id):
            watch.broken(now, self._config)

    def refuted(self, peer_id: str, now: float) -> None:
        """Notes that a peer that we accused has a new incarnation."""
        if watch := self._watches.get(peer_id):
            watch.refuted(now)

    def to_probe(self, now: float) -> list[str]:
        """The peers whose probes are due. Call `probing` for each probe that is sent."""
        return [p for p, w in self._watches.items() if w.rpc_id is None and w.next_at <= now]

    def probing(self, peer_id: str, rpc_id: int) -> None:
        """Notes that a probe was sent."""
        self._watches[peer_id].rpc_id = rpc_id

    def answered(self, peer_id: str, rpc_id: int, sent_at: float, now: float) -> None:
        """Notes a peer's reply to a probe or any other request."""
        watch = self._watches.get(peer_id)
        if watch is None:
            return
        watch.answered()
        if watch.rpc_id == rpc_id:
            watch.rpc_id, watch.probed_at = None, sent_at
            watch.next_at = max(now, sent_at + self._idle_pause_s())

    def _idle_pause_s(self) -> float:
        """The time until the next probe; random, so that a member's observers take turns."""
        watched = min(len(self._watches), self._config.observers)
        mean_s = max(self._interval_s, watched / self._config.idle_probes_per_s)
        return self._rng.uniform(self._interval_s, 2 * mean_s - self._interval_s)

    def unanswered(self, peer_id: str, rpc_id: int, sent_at: float, now: float) -> Charge | None:
        """Handles a request that failed or timed out; returns what to accuse the peer of."""
        watch = self._watches.get(peer_id)
        if watch is None or watch.rpc_id != rpc_id:
            return None
        watch.rpc_id = None
        watch.missed(sent_at, now, self._config)
        if watch.misses == (1 if watch.refusals else 2):  # find out whether this node is cut off
            for other in self._watches.values():
                if not other.misses:
                    soonest = max(now, other.probed_at + self._interval_s)
                    other.next_at = min(other.next_at, soonest)
        # If all monitored members refuse at once, our own connectivity is probably lost.
        if watch.refusing(self._config) and not self.cut_off:
            return Charge.FAILED
        factor, extra = self._factor(now), extra_misses(self._table.roster.live)
        if watch.suspected_at is None and watch.silent(now, self._config, factor, extra):
            # An alert arrives one interval after the first missed probe was sent.
            watch.suspected_at = now - (extra + watch.is_alerted) * self._interval_s
            return Charge.UNRESPONSIVE
        return None

    @property
    def cut_off(self) -> bool:
        """Whether all monitored members missed probes, which suggests that we are offline."""
        missed = all(watch.misses for watch in self._watches.values())
        return self._config.local_health and len(self._watches) > 1 and missed

    def void(self, peer_id: str, rpc_id: int, now: float) -> None:
        """Ends a probe from before a stall of this node, ignoring its result."""
        watch = self._watches.get(peer_id)
        if watch is not None and watch.rpc_id == rpc_id:
            watch.rpc_id = None
            watch.next_at = now

    def expired_suspicions(self, now: float) -> list[str]:
        """Peers whose suspicion has expired, to be accused of having failed."""
        out = []
        for peer_id, watch in self._watches.items():
            if watch.suspected_at is not None and self._expiry(peer_id, watch, now) <= now:
                watch.suspected_at = None
                out.append(peer_id)
        return out

    def deadline(self, now: float) -> float | None:
        """When the next probe is due or a suspicion expires, as far as known now."""
        due = []
        for peer_id, watch in self._watches.items():
            if watch.rpc_id is None:
                due.append(watch.next_at)
            if watch.suspected_at is not None:
                due.append(self._expiry(peer_id, watch, now))
        return min(due) if due else None

    def _expiry(self, peer_id: str, watch: Watch, now: float) -> float:
        assert watch.suspected_at is not None
        others = [p for p in self._table.watchers.observers(peer_id) if p != self._table.me]
        # An observer that does not answer us either cannot confirm anything.
        possible = [p for p in others if p not in self._watches or not self._watches[p].misses]
        confirmed = [a for a in self._table.accusations(peer_id) if a.accuser != self._table.me]
        lasting_s = suspicion_s(
            min(len(confirmed), len(possible)),
            min(_CONFIRMATIONS, len(possible)),
            self._table.roster.live,
            min_s=self._config.suspicion_min_s,
            max_s=self._config.suspicion_max_s,
        )
        return watch.suspected_at + lasting_s * self._factor(now)

    def _factor(self, now: float) -> float:
        # The factor by which poor local health stretches our timeouts.
        if not self._config.local_health:
            return 1.0
        missing = sum(1 for watch in self._watches.values() if watch.misses)
        mostly_missing = missing > 1 and 2 * missing > len(self._watches)
        return 1.0 + self._health.score(now) + (1.0 if mostly_missing else 0.0)
