"""Replays training in rounds for an audit, and names the first wrong pseudo-gradient.

A commit's journal has each peer's signed description of its work in the round, and the log has the
round's starting point. So a round can be replayed while the previous commit's states exist.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack

from p2pnet.base.keys import sha256, short
from p2pnet.client import datasets
from p2pnet.client.inspection.explain import entries_of
from p2pnet.client.training.audits import Audit
from p2pnet.client.training.epochs import job_data
from p2pnet.data.arrays import Samples
from p2pnet.errors import ForgedError, NotFoundError
from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.algorithm import outer_step
from p2pnet.features.diloco.algorithm.assignments import Assignment, assignment_of, samples_of
from p2pnet.features.diloco.algorithm.inner_loop import Data, InnerLoop, Progress, RoundStart
from p2pnet.features.diloco.host.round_samples import SUBSET_BYTES_MAX, round_samples
from p2pnet.features.verification.audit import Commit, Replayer, difference
from p2pnet.log.history import History
from p2pnet.log.jobs import Job, TrainingTerms, has_own_loss
from p2pnet.v1 import log_pb2, orchestrator_pb2, pnode_pb2
from p2pnet.vnode.training.objective import OBJECTIVE, Objective
from p2pnet.vnode.training.stage_runner import StageRunner

OTHER_DATA = "no pseudo-gradient follows from this data, so the network was trained on other data"


class RoundReplayer(Replayer):
    """Replays each peer's inner loop, and then the outer step."""

    async def read_commits(self) -> list[Commit]:
        commits: list[Commit] = []
        # By step, then by `rounds.base_in`: the terms and the job of a round after that step.
        self._bases: dict[int, dict[bytes, tuple[TrainingTerms, Job]]] = {}
        history = History(self.network.network_id)
        for signed in await entries_of(self.session, self.network):
            history.add(signed)
            if (last := history.commit) is None:
                continue
            step = int(last.step)
            if not commits or commits[-1].log != last:
                commits = [commit for commit in commits if commit.step < step]
                commits.append(Commit(step, last.states, log=last))
                self._bases[step] = {}
            if history.job is not None:
                base = rounds.base_in(history, last)
                self._bases[step][base] = history.terms, history.job
        return commits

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
        steps, bases = (before.step + 1, commit.step), self._bases[before.step]
        units = await self._signed_updates(commit, bases)
        updates: dict[str, tuple[int, bytes]] = {}
        for peer, unit in units.items():
            if unit.fingerprint != self._inner_loop.fingerprint:
                self._skipped[peer] = None
                continue
            terms, job = bases[unit.base]
            if self._job is None or self._job.signed != job.signed:
                self._source.read_for(job.begin.objective)
                self._data = await self.run.data.samples(self._source)
                self._job, self._objective = job, await self._objective_of(job)
            start = RoundStart(self.graph, before.step, states, terms, self._objective)
            assignment, progress = assignment_of(unit), Progress(steps_max=unit.steps)
            data = await self._data_of(job.begin, peer, assignment)
            update, _ = await self._inner_loop.train(start, peer, data, assignment, progress)
            updates[peer] = samples_of(unit), update
        wrong = [peer for peer in updates if sha256(updates[peer][1]) != units[peer].update.digest]
        if wrong:
            host, why = ("", OTHER_DATA) if len(wrong) == len(updates) else (wrong[0], "")
            return Audit(before.step, commit.step, {}, steps, host=host, why=why)
        if len(updates) < len(units):  # so the outer step cannot be replayed
            return None
        job_after = 0 if self._job is None else self._job.begin.after_step
        ours, _ = outer_step.apply_outer_step(
            self.graph,
            states,
            updates,
            commit.step,
            before.step,
            job_after,
            terms if assignment.is_gradient else None,
        )
        unequal = [vnode for vnode in ours if sha256(ours[vnode]) != commit.states[vnode].digest]
        if unequal:
            theirs = await self.states(commit, unequal)
            differences = {vnode: difference(ours[vnode], theirs[vnode]) for vnode in unequal}
            why = "all pseudo-gradients are correct, but the outer step is not"
            return Audit(before.step, commit.step, differences, steps, why=why)
        self._states = states | ours
        return None

    def summary(self, first: Commit, last: Commit) -> Audit:
        peers = " and ".join(map(short, self._skipped))
        why = peers and f"{peers} round differently than this machine"
        return Audit(first.step, last.step, {}, is_clear=not peers, why=why)

    async def _objective_of(self, job: Job) -> Objective | None:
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
        load = OBJECTIVE.load()
        objective = await load(self.graph, job.begin, reference, download)
        await self._inner_loop.check(objective)
        return objective

    async def _signed_updates(
        self, commit: Commit, bases: Mapping[bytes, object]
    ) -> dict[str, pnode_pb2.Unit]:
        """Returns each peer's signed description of its work for a commit.

        Raises:
            UnreachableError, NotFoundError: no peer still has the journal.
            ForgedError, MalformedError: the journal belongs to another round or network.
        """
        if not commit.log.HasField("journal"):
            raise NotFoundError(
                f"the log does not record what peers trained for step {commit.step}"
            )
        data = await self.session.fetch(commit.log.journal, self.network.state_url)
        units = orchestrator_pb2.StepJournal.FromString(data).units
        return dict(rounds.open_update(unit, self.network.network_id, bases) for unit in units)

    async def _data_of(self, job: log_pb2.JobBegin, peer: str, assignment: Assignment) -> Data:
        """Returns the part of the data that a peer trained on."""
        if not assignment.positions and sum(part.nbytes for part in self._data) <= SUBSET_BYTES_MAX:
            return self._data  # all of it, so the stored dataset may have expired
        dataset, _ = await datasets.existing(self.session, job.dataset)
        samples = round_samples(self.graph, dataset)
        return await samples.select(job, peer, assignment.positions, self._data)
