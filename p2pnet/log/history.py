"""The state machine of a network's log: which entries are valid, and the state that they produce.

Each slot holds at most one entry, wherever the log is stored. A claim takes the next term, as in a
leader election, and needs the owner's grant. A commit is valid only in the last claim's term and
from that claim's orchestrator, which fences off earlier ones. Nothing is valid after the owner's
closing. Replicas refuse invalid entries; in a directory or object store they can still be written,
and remain there as *void* entries.

The first claim contains the network's initial state, and every claim a full placement, so any
orchestrator can continue the network from the log alone.

If the states of the last commit are lost, a claim may roll back to the commit before it
(`from_step`), and new commits continue from there. The owner may revert to any commit whose states
are retained, and to the initial states if the last run began from them.

A checkpoint replaces all entries before it (log compaction). A history that reaches one drops those
entries, and a history that lacks them starts from the checkpoint.

Why there is only one history, although replicas crash and restart from their disks, messages are
lost, delayed, duplicated and reordered, clocks are wrong, and processes stall:

1. *One entry per slot*. On peers, by Paxos: the manifest names the replicas of slot 1 and each
   entry those of the next, so two proposers never use disjoint quorums. In stores, by create-only
   names.
2. *One orchestrator per term*. A claim is valid only with the previous term + 1.
3. *No stale commit*. A superseded orchestrator's commit competes with the newer claim for a slot.
   If it wins, the claim's author must read it and start from it. In a later slot it is invalid.
4. *No commit is lost or duplicated*. Slots never change, a claimant has read every slot before its
   claim, and commit steps increase. Only `from_step` undoes commits, identically for all readers.
5. *Each commit builds on the previous one*. In a new term, VNodes start from the claim's snapshot
   or from the last step decided in the term directly before. They apply only decided steps, which
   need every VNode's gradients from that term. Two hosts may briefly run the same VNode, but a
   snapshot contains states from only one term.
6. *The feeder counts nothing twice*. It ignores older terms, and delivers each step once.

Byzantine replicas, which misreport what they accepted, are not tolerated: that would take 3f + 1
replicas (Castro and Liskov, "Practical Byzantine fault tolerance", 1999).

Sans-I/O.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

from p2pnet.base import keys
from p2pnet.base.keys import sha256
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import KEEP_MIN
from p2pnet.log import compaction
from p2pnet.log.credits import credits
from p2pnet.log.entries import (
    open_access,
    open_cancellation,
    parse_entry,
    placement_of,
    standbys_of,
)
from p2pnet.log.frozen import States, frozen_states, matches_pin, with_frozen
from p2pnet.log.governed import why_not_closed, why_void
from p2pnet.log.jobs import (
    BY_PROGRAM,
    NO_TERMS,
    NOTHING_INHERITED,
    Job,
    needs_reference,
    open_job,
    resumes,
    submitter_of,
    void_job,
)
from p2pnet.log.moved_jobs import job_of, run_start_of, why_job_is_void
from p2pnet.log.retained_commits import RetainedCommits, retention_of
from p2pnet.log.trusted_nodes import why_untrusted
from p2pnet.log.verdicts import last_unexpired_ms, unexpired
from p2pnet.records.manifest import check_network_id, grants, network_id_of, open_manifest
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

JOURNALS_MAX = 100


def manifest_grants(network_id: str, signed: common_pb2.Signed, peer_id: str) -> bool:
    """Whether a network's manifest lets a peer orchestrate it; raises as `open_manifest_of`."""
    return grants(open_manifest_of(network_id, signed), peer_id)


def open_manifest_of(network_id: str, signed: common_pb2.Signed) -> records_pb2.Manifest:
    """Opens and verifies the manifest of a network.

    Raises:
        MalformedError: not a manifest.
        ForgedError: not signed by its owner, or of another network.
    """
    if network_id_of(signed) != network_id:
        raise ForgedError(f"a manifest is not that of network {network_id}")
    return open_manifest(signed)


class _Made(NamedTuple):
    """The checkpoint that was last built for a slot."""

    slot: int = 0
    statements: frozenset[int] = frozenset()
    inherits: bool = False
    checkpoint: log_pb2.Checkpoint | None = None


class History:
    """The decided entries of one network, in order, and the state that they result in."""

    def __init__(self, network_id: str) -> None:
        """An empty history. Raises MalformedError if `network_id` is invalid."""
        check_network_id(network_id)
        self.network_id = network_id
        self.entries: list[common_pb2.Signed] = []  # since the last checkpoint, if any
        self._last = 0  # the last decided slot
        self._kept: dict[int, common_pb2.Signed] = {}  # embedded in the checkpoint, by slot
        self._void: dict[int, None] = {}  # slots of void entries
        self.claims: list[tuple[int, log_pb2.Claim]] = []  # (slot, claim) of valid claims
        self.term = 0  # of the last valid claim; 0: unclaimed
        self.orchestrator = ""  # peer id of that claim's author
        self.manifest: common_pb2.Signed | None = None
        self._parsed: records_pb2.Manifest | None = None
        self._placed: tuple[int, Mapping[str, str]] = (0, {})  # cached, with its claim's slot
        self.commits = RetainedCommits()  # valid commits that can be restored
        self._initial: log_pb2.Commit | None = None  # the genesis, if it is of step 0
        self._frozen: States = {}  # a frozen network's states
        self.journals: tuple[common_pb2.BlobRef, ...] = ()  # of the last commits, for audits
        self.closing: log_pb2.Cancellation | None = None  # set if the owner has closed the network
        self.access: common_pb2.Signed | None = None  # the last access terms
        self.revert_to: int | None = None  # the step that the owner wants the next claim to restore
        self.job: Job | None = None  # the last job
        self.terms = NO_TERMS  # training settings for hosts, from the next claim on
        self.is_complete = True  # False if it started mid-log, without the earlier state
        self._made = _Made()
        self.verdicts: tuple[log_pb2.Verdict, ...] = ()  # not pardoned; with lifts, see `unlifted`
        self.log_replicas: tuple[str, ...] = ()  # the acceptors of the next slot
        self.deciders: tuple[str, ...] = ()  # the acceptors of the last slot
        self.previous = b""  # SHA-256 of the last entry's payload
        self.size_bytes = 0  # of all entries

    @property
    def parsed_manifest(self) -> records_pb2.Manifest | None:
        """The parsed manifest; None until the first claim."""
        if self._parsed is None and self.manifest is not None:
            self._parsed = open_manifest_of(self.network_id, self.manifest)  # it never changes
        return self._parsed

    @property
    def lineage(self) -> tuple[str, ...]:
        """The network's id, then those of the networks that it continues."""
        return self.network_id, *(self.parsed_manifest.predecessors if self.parsed_manifest else ())

    @property
    def first_replicas(self) -> tuple[str, ...]:
        """The acceptors of slot 1, which the manifest names; empty until the first claim."""
        return () if self.parsed_manifest is None else tuple(self.parsed_manifest.log_replicas)

    @property
    def commit(self) -> log_pb2.Commit | None:
        """The last valid commit."""
        return self.commits.last

    @property
    def before(self) -> log_pb2.Commit | None:
        """The commit before the last one, which a rollback restores."""
        return self.commits.before

    @property
    def states(self) -> States:
        """The states to resume from: those of the last commit, or else of the first claim.

        A frozen network keeps those of the first claim, regardless of commits.
        """
        genesis = self.genesis
        if self.commit is None:
            return {} if genesis is None else genesis.states
        return with_frozen(self.commit.states, self._frozen)

    @property
    def placement(self) -> Mapping[str, str]:
        """The first host of each VNode, from the last claim."""
        if not self.claims:
            return {}
        slot, claim = self.claims[-1]
        if self._placed[0] != slot:
            self._placed = (slot, placement_of(claim))
        return self._placed[1]

    @property
    def standbys(self) -> Mapping[str, tuple[str, ...]]:
        """The hosts of each VNode's further replicas, from the last claim."""
        return standbys_of(self.claims[-1][1]) if self.claims else {}

    @property
    def genesis(self) -> log_pb2.Genesis | None:
        """The graph and the initial states, from the first claim."""
        return self.claims[0][1].genesis if self.claims else None

    @property
    def next_slot(self) -> int:
        """The first undecided slot; slots start at 1."""
        return self._last + 1

    def entry(self, slot: int) -> common_pb2.Signed | None:
        """The decided entry of a slot; None if it is undecided or was compacted."""
        index = slot - self.next_slot
        return self.entries[index] if -len(self.entries) <= index < 0 else self._kept.get(slot)

    def since(self, slot: int) -> list[common_pb2.Signed]:
        """The entries from a slot on. If it was compacted, they start with the checkpoint."""
        return self.entries[max(0, len(self.entries) + slot - self.next_slot) :]

    def contains(self, statement: common_pb2.Signed) -> bool:
        """Whether a user's statement is in a valid entry that compaction has not dropped."""
        wanted = statement.SerializeToString(deterministic=True)
        found = (parse_entry(each) for each in self._valid_entries() if wanted in each.payload)
        return bool(wanted) and any(statement in (e.job.terms, e.access.terms) for e in found)

    def _valid_entries(self) -> list[common_pb2.Signed]:
        """The entries that the last checkpoint embeds, then the valid ones from it on."""
        since = enumerate(self.entries, self.next_slot - len(self.entries))
        return [signed for slot, signed in (*self._kept.items(), *since) if slot not in self._void]

    def add(self, signed: common_pb2.Signed) -> str:
        """Adds the decided entry of the next slot; returns why it is void, or "".

        A checkpoint may be for a later slot, in which case the history skips ahead to it.

        Raises:
            MalformedError, ForgedError: it cannot be this log's next entry.
        """
        entry = parse_entry(signed)
        if self.lacks_entries_before(entry):
            self.__dict__.update(self.before_checkpoint(signed).__dict__)
            void = ""
        else:
            signer = _check_chain(signed, entry, self)
            void = _void(signer, entry, self)
        if void and self.log_replicas:
            raise ForgedError(void)  # no replica accepts it, so it cannot have been decided
        self.entries.append(signed)
        self._last = entry.slot
        self.size_bytes += signed.ByteSize()
        self.previous = sha256(signed.payload)
        if void:
            self._void[entry.slot] = None
        else:
            self._apply(signed, entry)
        return void

    def _apply(self, signed: common_pb2.Signed, entry: log_pb2.LogEntry) -> None:
        """Applies a valid entry to the state."""
        what = entry.WhichOneof("what")
        if what == "claim":
            self.term = entry.claim.term
            self.orchestrator = entry.claim.orchestrator
            self.manifest = entry.claim.manifest
            self.claims.append((entry.slot, entry.claim))
            self.revert_to = None
            if entry.claim.HasField("genesis"):
                self._start(entry.claim.genesis)
            if entry.claim.HasField("from_step"):
                self._return_to(int(entry.claim.from_step))
        elif what == "commit":
            self._add_commit(entry.commit)
            if entry.commit.HasField("journal"):
                self.journals = (*self.journals, entry.commit.journal)[-JOURNALS_MAX:]
            if self.job is not None:
                self.job = self.job.committed(entry.commit)
            self.revert_to = None
        elif what == "access":
            self.access = entry.access.terms
            terms = log_pb2.AccessTerms.FromString(self.access.payload)
            self.verdicts = tuple(v for v in self.verdicts if v.host not in terms.pardoned)
            self.revert_to = terms.revert_to if terms.HasField("revert_to") else None
        elif what == "verdict":
            self.verdicts = (*self.verdicts, entry.verdict)
        elif what == "job":
            signer, job = open_job(entry.job.terms, self.network_id)
            self.terms = self.terms.after(entry.job.terms)
            if job.HasField("begin"):
                self._begin(Job(submitter_of(entry.job.terms), entry.job.terms, job.begin))
            elif job.run.steps:
                end = log_pb2.JobEnd(state=BY_PROGRAM)
                self.job = Job(signer, entry.job.terms, job.run, end)
            elif self.job is not None and job.HasField("score"):
                self.job = self.job.scored(job.score, self.commit)
            elif self.job is not None and job.HasField("end"):
                self.job = replace(self.job, end=job.end)
            if self.revert_to not in self.revertible:
                self.revert_to = None  # only the previous job retained that commit
        elif what == "checkpoint":
            self._compact(signed, entry.checkpoint)
        else:
            manifest = self.parsed_manifest
            assert manifest is not None
            self.closing = open_cancellation(entry.closing.cancellation, self.network_id, manifest)
        self.deciders = self.log_replicas or self.first_replicas
        self.log_replicas = tuple(entry.log_replicas)

    def _start(self, genesis: log_pb2.Genesis) -> None:
        self.commits = RetainedCommits(retention_of(genesis.graph))
        self._frozen = frozen_states(genesis)
        self.job = job_of(genesis)
        if genesis.HasField("access"):
            self.access = genesis.access
        if genesis.step:
            self.commits = self.commits.committed(_genesis_commit(genesis), run_start_of(genesis))
        else:
            self._initial = _genesis_commit(genesis)

    def _add_commit(self, commit: log_pb2.Commit) -> None:
        """Makes a commit the last one, and retains the one from which its run began."""
        start = None
        if commit.HasField("run_start") and commit.run_start < commit.step:
            start = self.revertible.get(commit.run_start)
        self.commits = self.commits.committed(commit, start)

    def _begin(self, job: Job) -> None:
        """Replaces the last job with a new one, which may resume it."""
        if needs_reference(job.begin):
            job = replace(job, reference=self.restorable.get(job.begin.after_step))
        if self.job is not None and resumes(job.begin, self.job.begin):
            job = job.resuming(self.job, self.restorable)
        self.job = job

    def _return_to(self, step: int) -> None:
        """Undoes the commits after that of `step`."""
        found = self.restorable.get(step)  # may be retained only by a job
        if found is None and step and not self.is_complete:
            found = log_pb2.Commit(step=step)
        self.commits = self.commits.back_to(step)
        if found is not None and (self.commit is None or self.commit.step != step):
            self._add_commit(found)
        if self.job is not None:
            self.job = self.job.back_to(step)

    # Compaction

    @property
    def is_long(self) -> bool:
        """Whether the log needs a checkpoint: it has grown since its last one."""
        size_bytes = self.size_bytes - self.entries[0].ByteSize() if self.entries else 0
        return len(self.entries) > compaction.ENTRIES_MAX or size_bytes > compaction.TAIL_BYTES_MAX

    def lacks_entries_before(self, entry: log_pb2.LogEntry) -> bool:
        """Whether `entry` is a checkpoint that covers entries which this history lacks."""
        is_next = self.is_complete and entry.slot == self.next_slot
        return entry.HasField("checkpoint") and entry.slot >= self.next_slot and not is_next

    def checkpoint(
        self, now_ms: int, form: compaction.Format = compaction.Format.CURRENT
    ) -> log_pb2.Checkpoint | None:
        """A checkpoint of all entries so far; None if the log cannot be compacted now.

        It omits the verdicts that have expired by `now_ms`. See `p2pnet.log.compaction`.
        """
        valid = [
            (each, log_pb2.LogEntry.FromString(each.payload)) for each in self._valid_entries()
        ]
        after = copy.copy(self)
        if form is compaction.Format.UNTRIMMED:
            statements = compaction.untrimmed_statements(valid, self.verdicts, self.job, self.terms)
        else:
            after.verdicts = unexpired(
                self.verdicts, self.commit.step if self.commit else 0, now_ms
            )
            statements = compaction.trimmed_statements(valid, after.verdicts, self.job, self.terms)
        inherits = form is compaction.Format.CURRENT and self._has_inherited
        if self.job is not None and inherits:
            statements |= compaction.inherited_statements(valid, self.job)
        elif self.job is not None:
            after.job = replace(self.job, inherited=NOTHING_INHERITED)
        key = self.next_slot, statements, inherits
        if (self._made.slot, self._made.statements, self._made.inherits) != key:
            made = after._checkpoint(valid, statements, omit_cycles=False)
            if made is not None and made.ByteSize() > compaction.CHECKPOINT_BYTES_MAX:
                made = after._checkpoint(valid, statements, omit_cycles=True) or made
            self._made = _Made(*key, made)
        return self._made.checkpoint

    @property
    def _has_inherited(self) -> bool:
        return self.job is not None and self.job.inherited != NOTHING_INHERITED

    def _checkpoint(
        self, valid: compaction.ParsedEntries, statements: frozenset[int], *, omit_cycles: bool
    ) -> log_pb2.Checkpoint | None:
        entries = [entry for _, entry in valid]
        kept = compaction.still_needed(
            [(signed, entry) for signed, entry in valid if not entry.HasField("checkpoint")],
            commits=self.restorable,
            access=self.access,
            statements=statements,
            omit_cycles=omit_cycles,
        )
        steps: list[int] = []  # with only two retained commits, the entries imply them
        if self.commits.most > KEEP_MIN:
            steps = [int(commit.step) for commit in self.commits.commits]
        if not self.claims or self._replay(kept, steps)._state != self._state:
            return None  # the last commit was just undone, for example
        assert self.genesis is not None
        try:
            graph = from_json(self.genesis.graph)
        except MalformedError:  # a graph from another version
            return log_pb2.Checkpoint(entries=kept, commits=steps)
        return log_pb2.Checkpoint(entries=kept, credits=credits(entries, graph), commits=steps)

    def before_checkpoint(self, signed: common_pb2.Signed) -> History:
        """Rebuilds the history that a later checkpoint replaces, up to the slot before it.

        Raises:
            MalformedError, ForgedError: not a checkpoint, or it contradicts known entries.
        """
        entry = parse_entry(signed)
        signer = keys.verify(keys.LOG_ENTRY, signed)
        if entry.network_id != self.network_id:
            raise ForgedError(f"a log entry is network {entry.network_id}'s, not this one's")
        last = 0
        for kept in entry.checkpoint.entries:
            keys.verify(keys.LOG_ENTRY, kept)
            earlier = parse_entry(kept)
            known = self.entry(earlier.slot)
            if (
                not last < earlier.slot < entry.slot
                or earlier.network_id != self.network_id
                or earlier.HasField("checkpoint")
                or (known is not None and known.payload != kept.payload)
            ):
                raise ForgedError("a checkpoint holds entries that are not this log's")
            last = earlier.slot
        past = self._replay(entry.checkpoint.entries, entry.checkpoint.commits)
        if past.closing is not None or past.parsed_manifest is None or signer != past.orchestrator:
            raise ForgedError("a checkpoint is not signed by the network's orchestrator")
        if not grants(past.parsed_manifest, signer):
            raise ForgedError(f"the owner does not let {signer} write this log")
        if past.log_replicas != tuple(entry.log_replicas):
            raise ForgedError("a checkpoint names different replicas")
        past._last, past.previous = entry.slot - 1, entry.previous
        return past

    @property
    def _state(self) -> tuple[object, ...]:
        """Everything that the validity of later entries, and a resuming orchestrator, depend on."""
        claims = (self.claims[0], self.claims[-1]) if self.claims else ()
        last = (self.commits, self.job, self.terms, self.verdicts)
        return (claims, *last, self.access, self.revert_to, self.closing, self.log_replicas)

    def _replay(self, entries: Sequence[common_pb2.Signed], commits: Sequence[int]) -> History:
        """Replays entries that are known to be valid into a new history.

        `commits` lists the steps of the retained commits, unless the entries imply them.
        """
        past = History(self.network_id)
        for signed in entries:
            if past.claims:
                past._apply(signed, parse_entry(signed))
            else:
                past.add(signed)  # verifies that the first claim matches the network id
        if commits:
            known = _commits_in(entries)
            kept = tuple(known[step] for step in commits if step in known)
            past.commits = replace(past.commits, commits=kept)
        return past

    def _compact(self, signed: common_pb2.Signed, checkpoint: log_pb2.Checkpoint) -> None:
        kept = {parse_entry(earlier).slot: earlier for earlier in checkpoint.entries}
        if len(verdicts := _verdicts_in(checkpoint)) < len(self.verdicts):  # it is trimmed
            self.verdicts = verdicts
        if self.job is not None and self.job.begin.done:
            # Keep what a new reader would find, which depends on the checkpoint's format.
            replayed = self._replay(checkpoint.entries, checkpoint.commits).job
            inherited = NOTHING_INHERITED if replayed is None else replayed.inherited
            self.job = replace(self.job, inherited=inherited)
        self.claims = [(slot, claim) for slot, claim in self.claims if slot in kept]
        self.entries, self._kept, self._void = [signed], kept, {}
        self.size_bytes = signed.ByteSize()

    def extend(self, entries: Sequence[common_pb2.Signed]) -> int:
        """Adds decided entries in order, skipping known ones; returns how many were new.

        Raises:
            MalformedError: entries that do not parse or leave a gap.
            ForgedError: an invalid entry, or one that contradicts a known one.
        """
        new = 0
        for signed in entries:
            slot = parse_entry(signed).slot
            known = self.entry(slot)
            if known is None and slot >= self.next_slot:
                self.add(signed)
                new += 1
            elif known is not None and known.payload != signed.payload:
                raise ForgedError(f"two different entries were decided for slot {slot}")
        return new

    def copy(self) -> Self:
        """An independent copy."""
        other = copy.copy(self)
        other.entries, other.claims = list(self.entries), list(self.claims)
        other._void = dict(self._void)
        return other

    @property
    def kept(self) -> tuple[log_pb2.Commit, ...]:
        """The commits that are retained at any age: a run's start, the owner's, and a job's."""
        kept = (each for each in (self.commits.owners, self.commits.run_start) if each is not None)
        return *kept, *(() if self.job is None else self.job.kept)

    def owners_commit(self, step: int) -> log_pb2.Commit | None:
        """The commit of a step, if only the owner's node has orchestrated the training up to it.

        A stored commit may not say that of the earlier ones, and then its signer decides.
        """
        manifest, genesis = self.parsed_manifest, self.genesis
        if manifest is None or genesis is None:
            return None
        for signed in reversed(self._valid_entries()):
            entry = log_pb2.LogEntry.FromString(signed.payload)
            if entry.HasField("commit") and entry.commit.step == step:
                follows_stranger = entry.commit.HasField("is_owners") and not entry.commit.is_owners
                is_own = keys.peer_id_of(signed.public_key) == manifest.owner_node
                return entry.commit if is_own and not follows_stranger else None
        return _genesis_commit(genesis) if step == genesis.step else None

    @property
    def restorable(self) -> dict[int, log_pb2.Commit]:
        """All retained commits, by step."""
        commits = (*self.kept, *self.commits.commits)
        return {int(commit.step): commit for commit in commits if commit is not self._initial}

    @property
    def revertible(self) -> dict[int, log_pb2.Commit]:
        """`restorable`, and the initial states while they are retained. They omit seeded ones."""
        is_retained = self.commit is None or self.commits.run_start is self._initial
        if self._initial is None or not is_retained:
            return self.restorable
        return {0: self._initial} | self.restorable

    @property
    def earlier(self) -> list[int]:
        """The steps of the commits that the owner can revert to."""
        here = 0 if self.commit is None else self.commit.step
        return sorted(step for step in self.revertible if step < here)


def _genesis_commit(genesis: log_pb2.Genesis) -> log_pb2.Commit:
    """The initial states of a network forked from a trained one, as a commit."""
    return log_pb2.Commit(
        step=genesis.step,
        states=genesis.states,
        untrained=genesis.inherited.job.untrained,
        unverified=genesis.inherited.unverified,
        run_start=start.step if (start := run_start_of(genesis)) else None,
    )


def _commits_in(entries: Sequence[common_pb2.Signed]) -> dict[int, log_pb2.Commit]:
    """The last commit of each step."""
    found = {}
    for signed in entries:
        entry = log_pb2.LogEntry.FromString(signed.payload)
        if entry.claim.genesis.step:
            found[int(entry.claim.genesis.step)] = _genesis_commit(entry.claim.genesis)
        elif entry.HasField("commit"):
            found[int(entry.commit.step)] = entry.commit
    return found


def _verdicts_in(checkpoint: log_pb2.Checkpoint) -> tuple[log_pb2.Verdict, ...]:
    entries = map(parse_entry, checkpoint.entries)
    return tuple(entry.verdict for entry in entries if entry.HasField("verdict"))


def claims_left(history: History, limits: records_pb2.Limits) -> bool:
    """Whether the owner's limits allow another claim."""
    return not limits.claims_max or history.term < limits.claims_max


def check_entry(signed: common_pb2.Signed, history: History) -> log_pb2.LogEntry:
    """Checks that an entry is valid as the next one of `history`, and returns it parsed.

    Raises:
        MalformedError: not a well-formed entry for the next slot.
        ForgedError: it is not signed, not granted, not chained, or not in the current term.
    """
    entry = parse_entry(signed)
    signer = _check_chain(signed, entry, history)
    if void := _void(signer, entry, history):
        raise ForgedError(void)
    return entry


def log_replicas_of_next(history: History, signed: common_pb2.Signed) -> tuple[str, ...]:
    """The acceptors for `signed`, the next entry, as named by the previous entry or the manifest.

    Empty for a log in a store. Raises MalformedError or ForgedError.
    """
    if history.next_slot > 1:
        return history.log_replicas
    return tuple(
        open_manifest_of(history.network_id, parse_entry(signed).claim.manifest).log_replicas
    )


def _check_chain(signed: common_pb2.Signed, entry: log_pb2.LogEntry, history: History) -> str:
    """Checks network, slot, signature and hash chain; returns the signer."""
    signer = keys.verify(keys.LOG_ENTRY, signed)
    if entry.network_id != history.network_id:
        raise ForgedError(f"a log entry is network {entry.network_id}'s, not this one's")
    if entry.slot != history.next_slot:
        raise MalformedError(f"a log entry is for slot {entry.slot}, not {history.next_slot}")
    if entry.previous != history.previous:
        raise ForgedError(f"the log entry for slot {entry.slot} does not follow the one before it")
    return signer


def _void(signer: str, entry: log_pb2.LogEntry, history: History) -> str:
    """Why a correctly chained entry is void; "" if it is valid."""
    if history.closing is not None:
        return "the network's owner has closed it: no further entries are valid"
    if history.log_replicas and not entry.log_replicas:
        return "a log entry names no replicas for the next slot"
    manifest = history.parsed_manifest
    if manifest is not None and (why := why_untrusted(entry, manifest)):
        return why
    what = entry.WhichOneof("what")
    if what == "claim":
        return _void_claim(signer, entry, history)
    if what == "commit":
        return _void_commit(signer, entry.commit, history)
    if what in ("verdict", "checkpoint") and signer != history.orchestrator:
        return f"a {what} is signed by {signer}, but {history.orchestrator} holds the claim"
    if what == "verdict":
        return _void_verdict(entry.verdict)
    if what == "checkpoint":
        same_replicas = tuple(entry.log_replicas) == history.log_replicas
        # Its author's clock decides which verdicts have expired, so replicas agree whatever theirs.
        then_ms = last_unexpired_ms(_verdicts_in(entry.checkpoint))
        matches = same_replicas and any(
            entry.checkpoint == history.checkpoint(then_ms, form) for form in compaction.Format
        )
        return "" if matches else "a checkpoint does not match the log"
    if what == "job":
        return _void_job(signer, entry.job, history)
    if manifest is None:
        return "an unclaimed network cannot be closed, nor its access terms changed"
    try:
        if what == "access":
            issued, _ = open_access(entry.access.terms, history.network_id, manifest.owner)
            terms = log_pb2.AccessTerms.FromString(entry.access.terms.payload)
            back = terms.revert_to
            if terms.HasField("revert_to") and history.is_complete and back not in history.earlier:
                return f"cannot revert to step {back}: no earlier commit of that step is retained"
            last = history.access
            if last and issued <= open_access(last, history.network_id, manifest.owner)[0]:
                return "the owner has signed newer access terms"
            if why := why_void(entry.access.terms, last):
                return why
        else:
            open_cancellation(entry.closing.cancellation, history.network_id, manifest)
            if why := why_not_closed(history.access, *history.lineage):
                return why
    except (MalformedError, ForgedError) as error:
        return str(error)
    return "" if grants(manifest, signer) else f"the owner does not let {signer} write this log"


def _void_claim(signer: str, entry: log_pb2.LogEntry, history: History) -> str:
    claim = entry.claim
    if claim.orchestrator != signer:
        return f"a claim for {claim.orchestrator} is signed by {signer}"
    if claim.term != history.term + 1:
        return f"a claim has term {claim.term}, but the next is {history.term + 1}"
    try:
        manifest = open_manifest_of(history.network_id, claim.manifest)
    except (MalformedError, ForgedError) as error:
        return str(error)
    if not grants(manifest, signer):
        return f"the owner does not let {signer} orchestrate this network"
    limits = manifest.limits
    if limits.hosts_max and len(claim.hosts) > limits.hosts_max:
        return f"a claim names {len(claim.hosts)} hosts; the owner allows {limits.hosts_max}"
    if not claims_left(history, limits):
        return f"the owner allows {limits.claims_max} claims, and all are used"
    before = None if history.before is None else history.before.step
    known = not claim.HasField("from_step") or claim.from_step in (before, history.revert_to)
    if not known and history.is_complete:  # otherwise its replicas checked it
        there = f"the commit before the last is of step {before}" if before else "none is before it"
        return f"a claim goes back from the last commit to step {claim.from_step}, but {there}"
    if bool(manifest.log_replicas) != bool(entry.log_replicas):
        return "a log must be on peers or in a store, as its manifest specifies"
    if history.term:
        return (
            "only a network's first claim may have a genesis" if claim.HasField("genesis") else ""
        )
    return _void_genesis(claim, manifest, history.network_id) or why_untrusted(entry, manifest)


def _void_genesis(claim: log_pb2.Claim, manifest: records_pb2.Manifest, network_id: str) -> str:
    if not claim.HasField("genesis") or sha256(claim.genesis.graph) != manifest.spec_digest:
        return "a network's first claim does not hold the graph that its manifest names"
    if not matches_pin(manifest, claim.genesis):
        return "a network's first claim does not name the states that its manifest pins"
    if claim.genesis.HasField("access"):
        try:
            open_access(claim.genesis.access, network_id, manifest.owner)
        except (MalformedError, ForgedError) as error:
            return str(error)
    return why_job_is_void(claim.genesis, manifest)


def _void_commit(signer: str, commit: log_pb2.Commit, history: History) -> str:
    if not history.term or commit.term != history.term:
        return f"a commit has term {commit.term}, but the last is {history.term}"
    if signer != history.orchestrator:
        return f"a commit is signed by {signer}, but {history.orchestrator} holds the claim"
    if history.commit is not None and commit.step <= history.commit.step:
        return f"a commit is of step {commit.step}, but step {history.commit.step} is committed"
    manifest = history.parsed_manifest
    if commit.is_owners and manifest is not None and signer != manifest.owner_node:
        return f"a commit claims to be the owner's, but is signed by {signer}"
    return ""


def _void_job(signer: str, job: log_pb2.Job, history: History) -> str:
    manifest = history.parsed_manifest
    if not history.is_complete:
        return ""  # its replicas checked it
    if manifest is None or signer != history.orchestrator:
        return f"a job is written by {signer}, who does not hold the claim"
    here = 0 if history.commit is None else int(history.commit.step)
    others = (keys.peer_id_of(manifest.owner), history.orchestrator)
    return void_job(job.terms, history.job, here, history.network_id, others)


def _void_verdict(verdict: log_pb2.Verdict) -> str:
    for number, signed in enumerate(verdict.statements):
        try:
            author = keys.verify(keys.STEP, signed)
        except (MalformedError, ForgedError) as error:
            return str(error)
        if (author == verdict.host) != (number == 0):
            return "a verdict does not begin with the accused host's own statement"
    return ""
