"""Replays training in rounds for an audit, and names the first wrong pseudo-gradient.

A commit's journal has each peer's signed description of its work in its rounds, and the log has the
first one's starting point. So they can be replayed while the previous commit's states exist.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import groupby

from p2pnet.base.keys import parse_message, sha256, short
from p2pnet.client import datasets
from p2pnet.client.log_reading import entries_of
from p2pnet.data.arrays import Samples
from p2pnet.errors import ForgedError, NotFoundError
from p2pnet.log.history import History
from p2pnet.log.jobs import Job, TrainingTerms, has_own_loss
from p2pnet.log.trusted_nodes import trusted_nodes
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.algorithm.assignments import Assignment, assignment_of
from p2pnet.rounds.algorithm.inner_loop import Data, InnerLoop, Progress, RoundStart
from p2pnet.rounds.algorithm.update_weights import size_of
from p2pnet.rounds.host.round_samples import SUBSET_BYTES_MAX, round_samples
from p2pnet.training.audit.audited_run import Audit
from p2pnet.training.audit.replayer import Commit, Replayer, difference
from p2pnet.training.data.epoch_size import stored_size
from p2pnet.training.data.intake import job_data
from p2pnet.training.data.repeated_data import data_by_recipe
from p2pnet.training.small_jobs import continued_data, has_recipe, recipe_for
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2
from p2pnet.vnode.training.objective import Objective
from p2pnet.vnode.training.stage_runner import StageRunner

OTHER_DATA = "no pseudo-gradient follows from this data, so the network was trained on other data"
WRONG_OUTER_STEP = "all pseudo-gradients are correct, but the outer step is not"
_LAST_LABEL = 5  # of 0.6.0, whose rounds have today's arithmetic


class RoundReplayer(Replayer):
    """Replays each peer's inner loop, and then the outer step."""

    async def read_commits(self) -> list[Commit]:
        commits: list[Commit] = []
        # By step, then by start digest: the terms and the job of a round after that step.
        self._starts: dict[int, dict[bytes, tuple[TrainingTerms, Job]]] = {}
        self._has_earlier_rewards: dict[int, bool] = {}  # by a commit's step: whether its job has
        history = History(self.network.network_id)
        for signed in await entries_of(self.session, self.network):
            history.add(signed)
            if (last := history.commit) is None:
                continue
            step = int(last.step)
            if not commits or commits[-1].log != last:
                commits = [commit for commit in commits if commit.step < step]
                commits.append(Commit(step, last.states, log=last))
                self._starts[step], job = {}, history.job
                self._has_earlier_rewards[step] = bool(
                    job and job.begin.objective.has_earlier_rules
                )
            if history.job is not None:
                start_digest = rounds.start_digest_in(history, last)
                self._starts[step][start_digest] = history.terms, history.job
        assert history.parsed_manifest is not None
        self._in_community = bool(trusted_nodes(history.parsed_manifest))
        return commits

    def has_todays_rules(self, commit: Commit) -> bool:
        if commit.log.protocol_version > 0:
            return True
        is_latest = self.graph.training_version >= _LAST_LABEL
        return is_latest and not self._has_earlier_rewards[commit.step]

    async def start(self, commits: Sequence[Commit], resources: AsyncExitStack) -> None:
        self._source = await self.run.data.open(await job_data(self.run.data, self.run.batches))
        self._job: Job | None = None  # of the last round that was replayed
        self._inner_loop = InnerLoop(self.compute)

        async def load(runner: StageRunner, vnodes: Sequence[str]) -> None:
            for vnode in vnodes:
                states = await self.all_states(commits[0], (vnode,))
                await self.compute.run(runner.do_make, vnode, states[vnode])

        await self._inner_loop.load_frozen(self.graph, load)
        self._states: dict[str, bytes] = {}  # of the previous commit; empty if not computed here
        self._skipped: dict[str, None] = {}  # peers that round differently

    async def replay(self, before: Commit, commit: Commit) -> Audit | None:
        states = self._states or await self.all_states(before, outer_step.trained(self.graph))
        self._states = {}
        steps, bases = (before.step + 1, commit.step), self._starts[before.step]
        journal, refs = await self._rounds_of(commit), dict(before.states)
        for after, signed in enumerate(journal, before.step):
            # Of several rounds in one commit, all but the last have one step.
            step = commit.step if signed is journal[-1] else after + 1
            try:
                reports = dict(
                    rounds.open_update(u, self.network.network_id, bases) for u in signed
                )
            except ForgedError:
                if after == before.step:
                    raise
                return Audit(before.step, commit.step, {}, steps, why=WRONG_OUTER_STEP)
            terms, job = bases[next(iter(reports.values())).start_digest]
            start = RoundStart(self.graph, after, states, terms)
            updates = await self._replay_updates(start, job, reports)
            wrong = [
                peer for peer in updates if sha256(updates[peer]) != reports[peer].update.digest
            ]
            if wrong:
                host, why = ("", OTHER_DATA) if len(wrong) == len(updates) else (wrong[0], "")
                return Audit(before.step, commit.step, {}, steps, host=host, why=why)
            if len(updates) < len(reports):  # so the outer step cannot be replayed
                return None
            states = self._outer_step(start, job, reports, updates, step)
            refs |= {vnode: common_pb2.BlobRef(digest=sha256(states[vnode])) for vnode in states}
            bases = {rounds.start_digest_of(step, refs, (job.signed, *terms.signed)): (terms, job)}
        if unequal := _unequal(states, commit):
            theirs = await self.states(commit, unequal)
            differences = {vnode: difference(states[vnode], theirs[vnode]) for vnode in unequal}
            return Audit(before.step, commit.step, differences, steps, why=WRONG_OUTER_STEP)
        self._states = states
        return None

    async def _replay_updates(
        self, start: RoundStart, job: Job, reports: Mapping[str, pnode_pb2.UpdateReport]
    ) -> dict[str, bytes]:
        """The updates of those peers that round like this machine."""
        updates = {}
        for peer, report in reports.items():
            if report.fingerprint != self._inner_loop.fingerprint:
                self._skipped[peer] = None
                continue
            if self._job is None or self._job.signed != job.signed:
                self._data = await self._samples_of(job.begin)
                self._job, self._objective = job, await self._objective_of(job)
            start = replace(start, objective=self._objective)
            assignment, progress = assignment_of(report), Progress(steps_max=report.steps)
            data = await self._data_of(job.begin, peer, assignment)
            updates[peer], _ = await self._inner_loop.train(start, peer, data, assignment, progress)
        return updates

    def _outer_step(
        self,
        start: RoundStart,
        job: Job,
        reports: Mapping[str, pnode_pb2.UpdateReport],
        updates: Mapping[str, bytes],
        step: int,
    ) -> dict[str, bytes]:
        is_gradient = any(report.assignment.is_gradient for report in reports.values())
        states, _ = outer_step.apply_outer_step(
            self.graph,
            start.states,
            {peer: (size_of(reports[peer]), updates[peer]) for peer in reports},
            step,
            start.step,
            job.begin.after_step,
            start.terms if is_gradient else None,
            job_steps=job.begin.steps,
            is_verified=self._in_community,
        )
        return states

    def summary(self, first: Commit, last: Commit) -> Audit:
        peers = " and ".join(map(short, self._skipped))
        why = peers and f"{peers} round differently than this machine"
        return Audit(first.step, last.step, {}, is_clear=not peers, why=why)

    async def _objective_of(self, job: Job) -> Objective | None:
        from p2pnet.language.objectives.loading import load_objective

        async def download(dataset_id: str, bytes_max: int) -> Samples:
            dataset, holders = await datasets.existing(self.session, dataset_id)
            if dataset.about.size_bytes > bytes_max:
                raise ForgedError(f"the dataset {dataset_id} is too large")
            return await datasets.download(self.session, dataset, holders)

        if not has_own_loss(job.begin):
            return None
        reference = None
        if job.reference is not None:
            reference = await self.all_states(
                Commit(job.reference.step, job.reference.states), outer_step.trained(self.graph)
            )
        objective = await load_objective(self.graph, job.begin, reference, download)
        await self._inner_loop.check(objective)
        return objective

    async def _rounds_of(self, commit: Commit) -> list[list[common_pb2.Signed]]:
        """Returns the peers' signed descriptions of their work for a commit, by round.

        Raises:
            UnreachableError, NotFoundError: no peer still has the journal.
            MalformedError: it is invalid.
        """
        if not commit.log.HasField("journal"):
            raise NotFoundError(
                f"the log does not record what peers trained for step {commit.step}"
            )
        data = await self.session.fetch(commit.log.journal, self.network.state_url)
        reports = orchestrator_pb2.StepJournal.FromString(data).reports
        return [list(signed) for _, signed in groupby(reports, _stated_base)]

    async def _samples_of(self, job: log_pb2.JobBegin) -> Data:
        """The user's data, with the rows that the job's recipe has repeated or held out."""
        session, graph, source = self.session, self.graph, self._source
        source.read_for(job.objective)
        x, y = await self.run.data.samples(source)
        if not has_recipe(graph, job):
            return x, y
        if job.rehearsal.keeps_base:
            continued = await continued_data(session, graph, source, job.batch_size)
            return await self.run.data.samples(continued.epoch) if continued else (x, y)
        may_hold_out = bool(job.validation and (await source.table_names(session)).reply)
        has_facts = job.HasField("facts")
        if job.epochs > 1 and not (may_hold_out or has_facts):
            return x, y
        stored = (await stored_size(session, job.dataset)).samples
        for holds_out in (True, False) if may_hold_out else (False,):
            if stored == len(y) and not has_facts:  # whose rows are in another order
                break
            if recipe := await recipe_for(session, graph, source, job.batch_size):
                recipe = recipe if has_facts else recipe._replace(facts=())
                made = await data_by_recipe(session, graph, source, recipe, holds_out=holds_out)
                x, y = await self.run.data.samples(made.epoch)
                if stored == len(y):
                    break
        return x, y

    async def _data_of(self, job: log_pb2.JobBegin, peer: str, assignment: Assignment) -> Data:
        """Returns the part of the data that a peer trained on."""
        if not assignment.positions and sum(part.nbytes for part in self._data) <= SUBSET_BYTES_MAX:
            return self._data  # all of it, so the stored dataset may have expired
        dataset, _ = await datasets.existing(self.session, job.dataset)
        samples = round_samples(self.graph, dataset)
        return await samples.select(job, peer, assignment.positions, self._data)


def _stated_base(signed: common_pb2.Signed) -> bytes:
    return parse_message(
        pnode_pb2.UpdateReport, signed.payload, "a journal cannot be parsed"
    ).start_digest


def _unequal(states: Mapping[str, bytes], commit: Commit) -> list[str]:
    return [vnode for vnode in states if sha256(states[vnode]) != commit.states[vnode].digest]
