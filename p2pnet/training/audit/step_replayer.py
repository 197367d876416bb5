"""Replays synchronous training step by step, for an audit.

Within the first wrong commit, `bisection` finds the first wrong step.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace

from p2pnet.base.keys import sha256
from p2pnet.client.log_reading import read_log
from p2pnet.data.batching import StepBatch
from p2pnet.errors import (
    ForgedError,
    LocalError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
)
from p2pnet.graph.settings import OFF
from p2pnet.log.entries import placement_of
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.orchestrator.training.journal import open_journal
from p2pnet.training.audit.audited_run import Audit
from p2pnet.training.audit.replayer import Commit, Replayer, difference
from p2pnet.training.batches import async_batches, validate_batch
from p2pnet.training.epochs import EpochBatches, epochs_of
from p2pnet.verification.bisection import (
    OTHER_KIND,
    Fault,
    bisect_by_losses,
    bisect_by_statements,
)

# Machines that round differently differ in the last bits, and more after each step.
ROUNDING_MAX = 1e-3  # relative to a tensor's largest value


class StepReplayer(Replayer):
    """Replays steps on the user's batches.

    Where states differ only by rounding, it continues from the hosts' states, so that the
    differences do not accumulate.
    """

    async def read_commits(self) -> list[Commit]:
        """Reads the valid commits that compaction has left, including the initial states.

        Raises:
            ForgedError: the log contradicts itself.
        """
        commits: list[Commit] = []
        terms = NO_TERMS
        terms_by_term: dict[int, TrainingTerms] = {}  # as of each term's claim
        hosts: dict[int, Mapping[str, str]] = {}  # by term
        for each in await read_log(self.session, self.network):
            if not each.signer:
                raise ForgedError(f"the log of {self.network.name} has a forged entry: {each.void}")
            if each.void:
                continue
            if each.entry.HasField("job"):
                terms = terms.after(each.entry.job.terms)
            elif each.entry.HasField("claim"):
                claim = each.entry.claim
                terms_by_term[claim.term] = terms
                hosts[claim.term] = {**dict.fromkeys(claim.hosts, ""), **placement_of(claim)}
                if claim.HasField("genesis"):
                    commits.append(Commit(claim.genesis.step, claim.genesis.states))
                if claim.HasField("from_step"):
                    while len(commits) > 1 and commits[-1].step > claim.from_step:
                        commits.pop()  # its states are lost
            elif each.entry.HasField("commit"):
                commit = each.entry.commit
                # the current ones if the claim was compacted
                known = terms_by_term.get(commit.term, terms)
                loss = commit.loss if commit.samples else None
                placed = hosts.get(commit.term, {})
                commits.append(
                    Commit(commit.step, commit.states, known, commit.term, loss, commit, placed)
                )
        return commits

    def has_todays_rules(self, commit: Commit) -> bool:
        has_no_tiles = self.graph.is_packed and self.graph.training_version == 1
        return commit.log.protocol_version > 0 or not has_no_tiles

    async def start(self, commits: Sequence[Commit], resources: AsyncExitStack) -> None:
        run, first = self.run, commits[0]
        epochs = await epochs_of(run.data, run.batches, run.epochs, run.batch_size, run.seed)
        if run.began_after > first.step:
            raise UsageError(
                f"{self.network.name} is to be replayed from step {first.step} to "
                f"{commits[-1].step}, but this run began only after step {run.began_after}"
            )
        self._batches = await resources.enter_async_context(aclosing(self._all_batches(epochs)))
        self._batch_step = run.began_after  # the step of the last batch read
        self._losses: dict[int, float] = {}  # by step
        self._attested: dict[int, Mapping[str, bytes]] = {}  # expected since the last commit
        self._correct = first  # the last commit that is known to be correct
        self._matching_term = 0  # in which hosts computed the same bits as this machine
        self._diffs: Mapping[str, float] = {}
        self._rounding: Mapping[str, float] = {}  # the last differences that were only rounding
        self._why = ""
        await self._restart(await self.all_states(first), first.step)
        resources.callback(lambda: self._local.stop())  # or Ctrl-C would wait for a whole step

    async def replay(self, before: Commit, commit: Commit) -> Audit | None:
        graph, fingerprint = self.graph, self.compute.fingerprint
        ours = await self._train_to(commit)
        unequal = [
            vnode for vnode, ref in commit.states.items() if sha256(ours[vnode]) != ref.digest
        ]
        if not unequal:
            self._correct, self._matching_term = commit, commit.term
            return None
        # Without replicas, the same hosts compute a whole term.
        rounds_alike = self._matching_term == commit.term and not graph.copied
        if has_fingerprints := bool(fingerprint and commit.log.losses.fingerprint):
            rounds_alike = commit.log.losses.fingerprint == fingerprint
            self._why = "" if rounds_alike else OTHER_KIND
        is_wrong = rounds_alike
        try:
            theirs = await self.states(commit, unequal)
        except (UnreachableError, RefusedError):
            self._diffs = dict.fromkeys(sorted(unequal), math.inf)
        else:
            self._diffs = {key: difference(ours[key], theirs[key]) for key in sorted(theirs)}
            if max(self._diffs.values()) <= ROUNDING_MAX:
                self._correct, self._rounding = commit, self._diffs
                await self._restart({**ours, **theirs}, commit.step)
                return None
            is_near = commit.step - self._correct.step <= 2 * graph.cut_every
            is_wrong |= is_near and not has_fingerprints
        if self._correct is not before:
            return None
        fault = await self._fault_by_attestations(before, commit)
        # A host that only rounds differently differs from the first step on, and is not faulty.
        has_matched = self._matching_term or fault.steps[1] > before.step + 1
        if not (fault.is_sure and (is_wrong or has_matched)):
            if not is_wrong:
                return None
            fault = self._fault_by_losses(before, commit, fault, rounds_alike=rounds_alike)
        result = Audit(before.step, commit.step, self._diffs, fault.steps, fault.vnode)
        return replace(result, host=fault.host, why=fault.why)

    def summary(self, first: Commit, last: Commit) -> Audit:
        if self._correct is last:
            return Audit(first.step, last.step, self._rounding)
        return Audit(self._correct.step, last.step, self._diffs, is_clear=False, why=self._why)

    async def _all_batches(self, epochs: EpochBatches) -> AsyncGenerator[StepBatch, None]:
        for number in range(1, self.run.epochs + 1):
            async with aclosing(async_batches(epochs.of(number))) as batches:
                async for x, y in batches:
                    yield validate_batch(self.graph, x, y)

    async def _restart(self, states: Mapping[str, bytes], step: int) -> None:
        from p2pnet.vnode.training.local_trainer import LocalTrainer  # imports torch

        self._first_step = step + 1
        self._local = await self.compute.run(LocalTrainer, self.graph, states, step)

    async def _train_to(self, commit: Commit) -> Mapping[str, bytes]:
        """Trains up to a commit's step, and returns the states after it."""
        self._attested.clear()
        while self._batch_step < commit.step:
            batch = await anext(self._batches, None)
            if batch is None:
                raise UsageError(
                    f"these batches end with step {self._batch_step}, but {self.graph.name} is to "
                    f"be replayed up to step {commit.step}: pass all data of that run, and its "
                    "number of epochs"
                )
            step = self._batch_step = self._batch_step + 1
            if step >= self._first_step:
                loss = await self.compute.run(self._local.step, batch.micro_batches, commit.terms)
                self._losses[step], self._attested[step] = loss, self._local.noted(step)
        return await self.compute.run(self._local.states)

    async def _fault_by_attestations(self, before: Commit, commit: Commit) -> Fault:
        """Finds the first fault between two commits in what the hosts have signed."""
        steps, network = range(before.step + 1, commit.step + 1), self.network
        suspects = steps[0], steps[-1]
        if self.graph.checked == OFF:
            return Fault(suspects, why="hosts only sign their results if the spec has `check`")
        if not commit.log.HasField("journal"):
            return Fault(suspects, why="its log has no signed results for these steps")
        try:
            data = await self.session.fetch(commit.log.journal, network.state_url)
            journal = open_journal(data, network.network_id, commit.term, commit.hosts)
        except (RemoteError, LocalError):
            return Fault(suspects, why="no peer still has the signed results of these steps")
        fingerprint = self.compute.fingerprint
        return bisect_by_statements(self.graph, steps, journal, self._attested, fingerprint)

    def _fault_by_losses(
        self, before: Commit, commit: Commit, known: Fault, *, rounds_alike: bool
    ) -> Fault:
        """Narrows a fault down without signatures, by the losses and the states."""
        steps, logged = known.steps, commit.log.losses
        if rounds_alike and logged.losses and logged.after_step == before.step:
            first, last = bisect_by_losses(before.step, commit.step, logged.losses, self._losses)
            steps = max(steps[0], first), min(steps[1], last)
        elif commit.loss is not None and commit.loss == self._losses[commit.step]:
            steps = commit.step, commit.step  # the weights were correct until then
        if steps != (commit.step, commit.step):
            return replace(known, steps=steps)
        # Gradients flow backwards from the loss, so the last differing VNode went wrong first.
        return Fault(steps, [vnode for vnode in self.graph.vnodes() if vnode in self._diffs][-1])
