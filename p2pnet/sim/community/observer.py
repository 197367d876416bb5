"""Watches a simulated community from outside, and knows what really happened. Sans-I/O.

It relies on the logs, on what is sent, on which updates each outer step was given, and on when
they became final; never on what the orchestrator believes.
"""

from __future__ import annotations

import itertools
import math
import statistics
import traceback
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import IO, Any
from unittest.mock import patch

from p2pnet.base.keys import sha256, short
from p2pnet.graph.settings import ALL
from p2pnet.log.entries import parse_entry
from p2pnet.log.frozen import is_frozen
from p2pnet.log.history import History
from p2pnet.log.replication.replica import LogReplica, Persist
from p2pnet.net.multiaddr import ip_group
from p2pnet.orchestrator.controller import Controller
from p2pnet.rounds.algorithm.assignments import Assignment, assignment_in
from p2pnet.rounds.algorithm.outer_step import OuterStep
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound
from p2pnet.rounds.rounds import start_digest_in
from p2pnet.storage.transfers import digest_of_file
from p2pnet.testing.environment.world import World
from p2pnet.v1 import log_pb2, pnode_pb2

CHECKED_MEMBERS = 100  # per event of an orchestrator, on average
SHARE_MAX = 2  # times the median
BARRED_S = 3000.0  # the least time for which a cheat costs its IP group the standing

Updates = Mapping[str, bytes]  # their digests, by author
# An author and its assignment: a peer may have a trial and an update from the same starting point.
Loop = tuple[str, Assignment | None]


@dataclass(frozen=True, slots=True)
class CommittedRound:
    """A round that a log has committed, and when."""

    step: int
    updates: Updates
    at_s: float


@dataclass(slots=True)
class Forgery:
    """A false update. `odds` is the probability that a fairly drawn verifier is an accomplice."""

    author: str
    assignment: Assignment | None
    start_digest: bytes
    odds: float
    has_counted: bool = False

    @property
    def loop(self) -> Loop:
        """The inner loop whose result it claims to be."""
        return self.author, self.assignment


@dataclass(slots=True)
class _Round:
    """What has been sent about the inner loops from one starting point.

    Attributes:
        asked: by inner loop, the peers that were asked to replay it.
        refereed: the inner loops that a trusted node has replayed.
    """

    after: float = math.inf
    shares: dict[str, int] = field(default_factory=dict)
    asked: dict[Loop, dict[str, None]] = field(default_factory=dict)
    refereed: dict[Loop, None] = field(default_factory=dict)


@dataclass(slots=True)
class _OuterStep:
    """An outer step's updates, and the digests of the states before and after it."""

    after: int
    step: int
    updates: dict[str, bytes] = field(default_factory=dict)
    old: set[bytes] = field(default_factory=set)
    new: set[bytes] = field(default_factory=set)


class Observer:
    """The ground truth of one run.

    Attributes:
        trusted: the nodes that governors have ever trusted.
        colluders: all identities that the attackers have used.
        forgeries: their false updates, by digest.
        standing: by IP group, the untrusted peer whose updates count.
        caught: the peers that must have lost it, and since when.
        quarantined: the peers with a verdict in any log.
        networks: their orchestrators, by id.
        orchestrator: the author of the newest claim of a network that trains.
        violations: the rules that were broken, each with its first case.
    """

    def __init__(self, world: World, verifiers: int, check: str) -> None:
        self._is_sampled = check != ALL
        self.trusted: dict[str, None] = {}
        self.colluders: dict[str, None] = {}
        self.forgeries: dict[bytes, Forgery] = {}
        self.caught: dict[str, float] = {}
        self.rounds: list[CommittedRound] = []
        self.standing: dict[str, str] = {}
        self.quarantined: dict[str, None] = {}
        self.networks: dict[str, str] = {}
        self.orchestrator = ""
        self.violations: dict[str, str] = {}
        self._world, self._verifiers = world, verifiers
        self._barred: dict[str, tuple[str, float]] = {}  # by IP group: through whom, and until when
        self._sums: dict[frozenset[bytes], _OuterStep] = {}  # by the digests of the new states
        self._seen: dict[tuple[str, int], None] = {}  # log entries, by network and slot
        self._admitted: dict[str, None] = {}  # a trusted node has replayed one of their updates
        self._rounds: defaultdict[bytes, _Round] = defaultdict(_Round)  # by start digest
        self._bases: dict[bytes, bytes] = {}  # of the updates, by digest
        self._final_at: dict[bytes, float] = {}  # likewise; their commit may come rounds later

    def violated(self, rule: str, case: str) -> None:
        """Records that a rule was broken."""
        self.violations.setdefault(rule, f"{rule}: {case}, at {self._world.now:.0f} s")

    def group_of(self, peer_id: str) -> str:
        """The IP group that a peer really is in."""
        return ip_group(peer_id, self._world.by_id[peer_id].addr)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Instruments log replicas and outer steps, and checks the invariants of orchestrators."""
        handle, inspect, apply = LogReplica.handle, OuterStep.inspect, OuterStep.apply
        control, events = Controller.handle, itertools.count()
        begin_commit = PendingRound.begin_commit

        def checked(controller: Controller, event: Any, now: float) -> Any:
            effects = control(controller, event, now)
            # A check scans all members, so a large community gets fewer of them.
            if next(events) % (1 + len(self._world.machines) // CHECKED_MEMBERS) == 0:
                try:
                    controller.check()
                except AssertionError as error:
                    assertion = traceback.extract_tb(error.__traceback__)[-1].line
                    self.violated("an orchestrator's invariant does not hold", str(assertion))
            return effects

        def handled(replica: LogReplica, event: Any, now: float) -> Any:
            effects = handle(replica, event, now)
            for effect in effects:
                if isinstance(effect, Persist) and (log := replica.history(effect.network_id)):
                    self._decided(log, effect.slot)
            return effects

        def inspected(outer: OuterStep, peer: str, samples: int, file: IO[bytes]) -> None:
            inspect(outer, peer, samples, file)
            if peer not in outer.invalid:
                seen = _OuterStep(outer.optimizer.after, outer.optimizer.step)
                vars(outer).setdefault("seen", seen).updates[peer] = digest_of_file(file)

        def applied(outer: OuterStep, vnode: str, state: bytes) -> bytes:
            new, seen = apply(outer, vnode, state), vars(outer)["seen"]
            seen.old.add(sha256(state))
            seen.new.add(sha256(new))
            self._sums[frozenset(seen.new)] = seen
            return new

        def made_final(pending: PendingRound) -> None:
            begin_commit(pending)
            for update in pending.counted_updates:
                self._final_at[update.report.update.digest] = self._world.now

        with (
            patch.object(Controller, "handle", checked),
            patch.object(LogReplica, "handle", handled),
            patch.multiple(OuterStep, inspect=inspected, apply=applied),
            patch.object(PendingRound, "begin_commit", made_final),
        ):
            yield

    def emitted(self, event: str) -> None:
        """Takes a node's event. All trusted nodes compute rightly here."""
        if event == "referee_faulty":
            self.violated("a trusted node is taken for faulty", event)

    def forged(self, report: pnode_pb2.UpdateReport, author: str) -> None:
        """Records that a colluder sends a false update."""
        odds = self.odds_of(author) if self.has_standing(author) else 0.0
        self.forgeries[report.update.digest] = Forgery(
            author, assignment_in(report), report.start_digest, odds
        )

    def answered(
        self, peer: str, request: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply
    ) -> None:
        """Records what a peer was asked to do in a round."""
        is_trial = bool(request.starts) and not request.has_standing
        if request.samples and not is_trial:
            sent = self._rounds[request.start_digest]
            sent.after, sent.shares[peer] = request.after_step, request.samples
        if reply.HasField("report"):
            report = pnode_pb2.UpdateReport.FromString(reply.report.payload)
            self._bases[report.update.digest] = report.start_digest
        if reply.missing and peer in self.trusted:
            self.violated("a withheld update voids a round", short(reply.missing[0]))
        if author := request.replay.trainer:
            sent, loop = (
                self._rounds[request.replay.start_digest],
                (author, assignment_in(request.replay)),
            )
            sent.asked.setdefault(loop, {})[peer] = None
            if peer in self.trusted and reply.HasField("repeated"):
                sent.refereed[loop] = self._admitted[author] = None

    def has_standing(self, peer: str) -> bool:
        """Whether one of a peer's updates has counted, and it has not been caught since."""
        return self.standing.get(self.group_of(peer)) == peer

    def odds_of(self, author: str) -> float:
        """The colluders' share of all standing, apart from an author's own."""
        peers = dict.fromkeys((*self.trusted, *self.standing.values()))
        others = [peer for peer in peers if peer != author and self._world.by_id[peer].alive]
        return sum(peer in self.colluders for peer in others) / len(others)

    def _decided(self, log: History, slot: int) -> None:
        signed = log.entry(slot)
        if signed is None or (log.network_id, slot) in self._seen:
            return
        self._seen[log.network_id, slot] = None
        self.networks.setdefault(log.network_id, "")
        entry = parse_entry(signed)
        self._only_trusted("an untrusted node replicates a log", *log.first_replicas)
        self._only_trusted("an untrusted node replicates a log", *entry.log_replicas)
        if entry.HasField("claim"):
            claim = entry.claim
            trains = log.genesis is not None and not is_frozen(log.genesis)
            if trains and self.networks[log.network_id] != claim.orchestrator:
                self._rounds.clear()  # the new orchestrator begins them again
            self.networks[log.network_id] = claim.orchestrator
            self._only_trusted("an untrusted node is in a claim", claim.orchestrator, *claim.hosts)
        elif entry.HasField("verdict"):
            self._convicted(entry.verdict.host)
        elif entry.HasField("commit") and log.job is not None and log.job.end is None:
            self.orchestrator = log.orchestrator
            self._committed(log, entry.commit)

    def _only_trusted(self, rule: str, *peers: str) -> None:
        for peer in peers:
            if peer not in self.trusted:
                self.violated(rule, short(peer))

    def _convicted(self, peer: str) -> None:
        if peer not in self.colluders:
            self.violated("an honest node is quarantined", short(peer))
        self.quarantined[peer] = None
        self._catch(peer)

    def _catch(self, peer: str) -> None:
        if peer not in self.caught:
            self.caught[peer] = self._world.now
            self._barred[self.group_of(peer)] = peer, self._world.now + BARRED_S
            self.standing.pop(self.group_of(peer), None)

    def _committed(self, log: History, commit: log_pb2.Commit) -> None:
        if log.before is None or log.before.step == commit.step:
            return  # the states that the network began with
        holders = (holder for ref in commit.states.values() for holder in ref.holders)
        self._only_trusted("an untrusted node holds committed states", *holders)
        start_digest = start_digest_in(log, log.before)
        for outer in self._outer_steps_to(commit, log.before.step):
            updates = outer.updates
            self.rounds.append(CommittedRound(outer.step, updates, self._world.now))
            start_digests = [
                self._bases[digest] for digest in updates.values() if digest in self._bases
            ]
            if outer.after > log.before.step and start_digests:  # its start was not committed
                start_digest = start_digests[0]
            if any(each != start_digest for each in start_digests):
                self.violated("a round does not follow from the last commit", f"step {outer.step}")
            self._check_forgeries(updates, outer.after)
            self._check_standings(updates, self._rounds[start_digest])
            self._check_shares(self._rounds[start_digest].shares)

    def _outer_steps_to(self, commit: log_pb2.Commit, after: int) -> list[_OuterStep]:
        """Those that have led from a step to a commit, the earliest first."""
        found: list[_OuterStep] = []
        states = {ref.digest for ref in commit.states.values()}
        while not found or found[0].after > after:
            if (outer := self._sums.get(frozenset(states))) is None:
                self.violated("a false sum is committed", f"step {commit.step}")
                return [_OuterStep(after, commit.step)]
            found.insert(0, outer)
            states = outer.old
        return found

    def _check_forgeries(self, updates: Updates, after: int) -> None:
        for forgery in filter(None, map(self.forgeries.get, updates.values())):
            forgery.has_counted, author = True, short(forgery.author)
            if self._is_sampled:
                continue
            asked = self._rounds[forgery.start_digest].asked.get(forgery.loop, {})
            if any(peer not in self.colluders for peer in asked):
                self.violated("a false update counts without an honest verifier's consent", author)
            elif len(asked) < self._verifiers:
                self.violated("a false update counts with too few verifiers", author)
        for forgery in self.forgeries.values():
            sent = self._rounds[forgery.start_digest]
            # The ruling on a sampled update is due only with the next round's commit.
            is_due = sent.after < after if self._is_sampled else sent.after <= after
            if not is_due:
                continue
            asked = sent.asked.get(forgery.loop, {})
            if forgery.loop in sent.refereed:
                self._catch(forgery.author)
            elif forgery.has_counted and any(peer not in self.colluders for peer in asked):
                self.violated("a sampled false update goes unnoticed", short(forgery.author))

    def _check_standings(self, updates: Updates, sent: _Round) -> None:
        groups: dict[str, str] = {}
        refereed = {author for author, _ in sent.refereed}
        for peer, digest in updates.items():
            if peer in self.trusted:
                continue
            if peer not in self._admitted:
                self.violated("a first update counts without a trusted node's replay", short(peer))
            group = self.group_of(peer)
            if groups.setdefault(group, peer) != peer:
                self.violated("two peers of one IP group have standing", group)
            cheat, until = self._barred.get(group, ("", 0.0))
            if self._world.now >= until:
                self.standing[group] = peer
            elif cheat not in self.quarantined and peer in refereed:
                continue  # on probation, an update counts if a trusted node has replayed it
            elif cheat in self.quarantined and self._final_at[digest] < self.caught[cheat]:
                continue  # a verdict undoes no round that was final before it
            elif cheat == peer:
                self.violated("a cheat keeps its standing", short(peer))
            else:
                self.violated("a cheat's IP group has standing again", group)

    def _check_shares(self, shares: Mapping[str, int]) -> None:
        """Allows for the rounding of shares to whole samples."""
        usual = statistics.median_high(shares.values() or [0])
        for peer, samples in shares.items():
            if peer not in self.trusted and samples > SHARE_MAX * (usual + 1):
                self.violated("a share is over twice the median", f"{samples} and {usual}")
