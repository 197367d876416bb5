"""Trains a network: from here, step by step, and by the swarm itself."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, TypeVar, Unpack

from p2pnet.client.callbacks import Callback, Functions, all_callbacks, run_callbacks
from p2pnet.client.connection import Patience
from p2pnet.client.inference.routing import NotReached
from p2pnet.client.inference.subgraphs import PartCalls
from p2pnet.client.networks import access_of
from p2pnet.client.open_network import STEP_TIMEOUT_S, OpenNetwork, limited
from p2pnet.client.training import jobs
from p2pnet.client.training.batches import StepBatch, as_array, checked, named
from p2pnet.client.training.data_sources import Data
from p2pnet.client.training.epochs import (
    Batches,
    EpochBatches,
    Epochs,
    all_samples,
    epochs_of,
    is_data,
    is_dataset,
)
from p2pnet.client.training.feeder_shell import QueuedBatch, async_batches
from p2pnet.client.training.followed_jobs import follow
from p2pnet.client.training.job_runs import begin_or_resume
from p2pnet.client.training.jobs import JobOptions, TrainingOptions
from p2pnet.client.training.runs import Note, Run
from p2pnet.errors import RefusedError, RemoteError, UnreachableError, UsageError
from p2pnet.features.diloco.audit import audit_rounds
from p2pnet.features.verification.audit import Audit, audit
from p2pnet.graph.draft import TRAIN
from p2pnet.hops.tensors import Array
from p2pnet.v1 import log_pb2

T = TypeVar("T")

logger = logging.getLogger(__name__)

GRADIENTS_S = 5.0  # to fetch gradients after a step; later their host has probably failed


class TrainedNetwork(OpenNetwork):
    """The part of `AsyncNetwork` that trains."""

    @property
    def _note(self) -> Note:
        """The note with which a run goes on after an interruption."""
        return Note(getattr(self._client, "runs", None), self.info.network_id)

    async def train(
        self,
        batches: Any,
        *,
        epochs: int = 1,
        lr: float | None = None,
        on_step: Callable[[int, float], object] | None = None,
        on_epoch: Callable[[dict[str, Any]], object] | None = None,
        on_notice: Callable[[str], None] | None = None,
        callbacks: Sequence[Callback] = (),
        log: str | Path | None = None,
        progress: bool | None = None,
        resume: bool = False,
        **options: Unpack[TrainingOptions],
    ) -> list[dict[str, Any]]:
        """Trains; returns a dict per epoch: epoch, loss, accuracy (or None), samples_per_s.

        With `validation` also val_loss and val_accuracy: the last ones. As many batches are sent at
        a time as the network can use; results arrive in order. If the network trains in rounds,
        peers keep the data, and `on_step` is called once a round and epoch.

        Args:
            batches: pairs (x, y) of arrays or tensors, samples first; for several inputs x is a
                dict by name, or a tuple in alphabetical order of names. They are iterated once per
                epoch, with `async for` if possible. A function is called with the epoch (from 1)
                and returns them. A batch needs a sample for each micro-batch, of which the first
                get any extra ones. All samples and targets together, as for `begin_job`, and a
                Dataset of torch or Hugging Face are divided into batches, in another order each
                epoch.
            lr: the learning rate from now on, also in later runs; by default it stays.
            on_step: called with (step, loss) for each decided step. The loss is NaN if the step
                counts but its result was lost with an orchestrator, which is rare.
            on_epoch: called with the dict of each epoch; if it returns False, the run ends there.
                This and `on_step` may be coroutine functions.
            on_notice: called with messages for the user, such as the loss of the orchestrator. By
                default they are logged as warnings.
            callbacks: see `p2pnet.client.callbacks.Callback`.
            log: a .csv file to add to, or a directory for TensorBoard.
            progress: whether to show a notebook's bar; by default in each notebook.
            resume: if the same run was interrupted, it goes on at the sample where it stopped; in
                rounds, with that epoch.
            options: see `begin_job`; `validation` may be whatever `batches` may be.

        Raises:
            UsageError: a batch or option is invalid, or there are no batches.
            RolledBackError: the states of the last commit are lost; feed again from its `step`.
            RemoteError: no orchestrator was found for too long.
        """
        self._on_notice = on_notice
        # Reports invalid ones first.
        terms = jobs.terms_of(epochs=epochs, lr=lr, **options)
        heard = [Functions(on_step, on_epoch), *callbacks], log, progress
        graph = await self.graph()
        if graph.rounds or access_of(await self.status(), graph).datasets:
            listeners = all_callbacks(*heard)
            return await self._train_by_job(batches, listeners, terms, options, resume=resume)
        fed = await epochs_of(self, batches, epochs, options.get("batch_size"), options.get("seed"))
        judges = options.get("validation")
        unseen = None if judges is None else await all_samples(self, judges)
        session, owner = self._client.session, self._client.owner()
        run = Run(session, self.info, owner, self._note, terms, fed, unseen)
        listeners = all_callbacks(*heard)
        try:
            done = await self._begin(run, resume=resume)
            return await run.feed(self, done, listeners)
        except BaseException:
            await self.abandon()
            raise
        finally:
            await run_callbacks(it.on_end() for it in listeners)

    async def _train_by_job(
        self,
        given: Any,
        listeners: Sequence[Callback],
        terms: log_pb2.JobBegin,
        options: TrainingOptions,
        *,
        resume: bool,
    ) -> list[dict[str, Any]]:
        """Trains by a job that ends with this call: in rounds, or on a charter's datasets."""
        session, owner = self._client.session, self._client.owner()
        say, validation = self._on_notice or logger.warning, options.get("validation")
        if validation is not None and not is_data(validation):
            validation = await all_samples(self, validation)
        data, size = await self._whole(given), options.get("batch_size")
        samples = await self._keep_data(terms, data, validation, size)
        if not resume:
            self._note.forget()
        before = await limited(
            begin_or_resume(session, self.info, owner, self._note, terms, samples, say)
        )
        try:
            rows = await follow(self.name, self.status, listeners, say, epochs_before=before)
        finally:
            await self._end_job()
        self._note.forget()
        return rows

    async def _keep_data(
        self, terms: log_pb2.JobBegin, data: Data, validation: Data | None, batch_size: int | None
    ) -> int:
        """Has peers keep a job's data, and completes its terms; returns the number of samples."""
        await self.finish()
        session, owner, graph = self._client.session, self._client.owner(), await self.graph()
        if batch_size is None:
            terms.batch_size = jobs.usual_batch(graph)
        terms.dataset, samples = await (await self._named(data)).kept(session, owner, graph)
        if validation is not None:
            named_data = await self._named(validation, held_out=True)
            terms.validation, _ = await named_data.kept(session, owner, graph, held_out=True)
        return samples

    async def _whole(self, given: Any) -> Data:
        """All samples and targets, for peers to keep."""
        if isinstance(given, EpochBatches) and given.samples is not None:
            given = given.samples
        if callable(given) and not is_dataset(given):
            raise UsageError(
                f"{self.name} is trained by a job, for which peers keep the data: "
                "pass all samples and targets, (x, y), and no function"
            )
        return given if is_data(given) else await all_samples(self, given, held_out=False)

    async def _end_job(self) -> None:
        """Ends the job, if it goes on; what it has trained stays."""
        with suppress(UsageError, RemoteError):
            await self.stop_job()

    async def _begin(self, run: Run, *, resume: bool) -> int:
        """Begins a run, or continues one; returns how many of its steps are done."""
        await self.finish()
        if resume and (done := await run.steps_to_resume(await self._last_step())):
            say = self._on_notice or logger.warning
            say(f"{self.name} goes on after step {done} of a run that was interrupted")
            return done
        if await run.needs_statement() or resume:
            await self._last_step()  # all that was decided before is committed then
            await run.write_begin(await self.finish(), is_noted=resume)
        else:
            self._note.forget()
        return 0

    async def begin_job(self, data: Data, **options: Unpack[JobOptions]) -> int:
        """Has the network trained by itself, whatever becomes of this program; returns the steps.

        Args:
            data: samples and targets, or as `p2pnet train --data` names them. Peers keep it.
            epochs, batch_size: 1 and 32 by default, or as many samples as the network takes.
            seed: of the order of samples, by default 0.
            schedule: how the learning rate changes: `constant`, `cosine`, which falls to 0, or
                `step:EVERY:FACTOR`.
            warmup: in how many steps it rises at first.
            lr: the learning rate from now on, also in later runs; by default it stays.
            validation: other data, by which the network is judged. Also named `validate`.
            validate_every: after how many steps; by default after each epoch.
            keep: `best` (by that data) or `last:N`: commits that `weights(step)` can still read.
            stop_after: it ends after so many scores without a better one.

        Raises:
            SpecError: the schedule is invalid.
            UsageError: the data does not fit, somebody else trains the network, or you may not.
        """
        terms = jobs.terms_of(**options)
        validation = options.get("validation", options.get("validate"))
        samples = await self._keep_data(terms, data, validation, options.get("batch_size"))
        self._note.forget()
        session, owner = self._client.session, self._client.owner()
        return await limited(jobs.begin(session, self.info, owner, terms, samples))

    async def job(self) -> dict[str, Any] | None:
        """The last training job, as `p2pnet jobs --json` prints it; None if there was none."""
        return jobs.job_json(await self.status())

    async def stop_job(self) -> None:
        """Ends the training job; only for who began it, and the network's owner."""
        await limited(jobs.stop(self._client.session, self.info, self._client.owner()))

    async def audit(
        self,
        batches: Batches | Epochs | Data,
        *,
        epochs: int = 1,
        batch_size: int | None = None,
        seed: int | None = None,
        began_after: int = 0,
        commits: tuple[int, int] | None = None,
    ) -> Audit:
        """Repeats the steps between two commits here, and finds the first wrong one.

        Args:
            batches, epochs, batch_size, seed: as they were given to `train`.
            began_after: the network's step when that training began.
            commits: their steps; by default the last two.

        Raises:
            UsageError: the network cannot be repeated, has no such commit, or other batches were
                given.
            UnreachableError: nobody has the states any more.
        """
        graph = await self.graph()
        if graph.rounds:
            data = await self.samples(await self._whole(batches))
            return await audit_rounds(self._client.session, self.info, graph, data, commits)
        batches_of = await epochs_of(self, batches, epochs, batch_size, seed)

        async def contents() -> AsyncGenerator[StepBatch, None]:
            for number in range(1, epochs + 1):
                async with aclosing(async_batches(batches_of(number))) as coming:
                    async for x, y in coming:
                        yield checked(graph, named(graph, x), as_array(y))

        async with aclosing(contents()) as coming:
            return await audit(
                self._client.session,
                self.info,
                graph,
                coming,
                began_after=began_after,
                commits=commits,
            )

    async def train_step(self, x: Any, y: Any) -> float:
        """Trains one step; returns its loss. `finish` or the next commit saves it."""
        self._note.forget()
        try:
            given = await self.give(x, y)
            return float((await limited(given.result, STEP_TIMEOUT_S)).loss)
        except BaseException as error:
            await self._step_failed(error)
            raise

    async def backward(self, x: Any, gradient: Any) -> dict[str, Array]:
        """Trains one step of a network with `experts: train`; returns its inputs' gradients.

        Args:
            gradient: of the network's output for `x`, in the output's shape.

        Raises:
            UsageError: the batch is invalid, or the owner does not allow it.
            RemoteError: the step failed; or it was done, but its gradients were lost with a host,
                which the message then says.
        """
        parts = await self._trainable()
        return await self._with_gradients(
            lambda: self.give(x, gradient),
            lambda given: parts.input_gradients(given.step, given.samples),
        )

    async def backward_parts(
        self, batches: Mapping[str, Sequence[Any]]
    ) -> dict[str, list[Array | None]]:
        """Trains single nodes and groups for one step, in which all others rest.

        Returns the gradients of each one's inputs, None for integers. Raises the same errors as
        `backward`.

        Args:
            batches: by node or group: its inputs, then the gradients of its outputs, arrays or
                tensors. If a node is in several of them, its gradients are summed.
        """
        parts = await self._trainable()
        arrays = {part: [as_array(it) for it in given] for part, given in batches.items()}

        async def give() -> QueuedBatch:
            return await self._queue_step(0, lambda run: run.give_parts(arrays))

        async def ask(given: QueuedBatch) -> dict[str, list[Array | None]]:
            asked = (parts.part_gradients(given.step, it, len(arrays[it][0])) for it in arrays)
            return dict(zip(arrays, await asyncio.gather(*asked), strict=True))

        return await self._with_gradients(give, ask)

    async def _trainable(self) -> PartCalls:
        graph = await self.graph()
        if graph.experts != TRAIN:
            raise UsageError(
                f"the owner of {self.name} does not allow callers to train it: its spec says "
                f"experts: {graph.experts}"
            )
        return await self.parts()

    async def _with_gradients(
        self, give: Callable[[], Awaitable[QueuedBatch]], ask: Callable[[QueuedBatch], Awaitable[T]]
    ) -> T:
        """Does a step with `give`, then fetches its gradients with `ask`."""
        early: asyncio.Future[T] | None = None
        try:
            given = await give()
            step = given.step
            # Ask at once: the step is computed well before it is decided. Saves a round trip.
            early = asyncio.ensure_future(ask(given))
            await limited(given.result, STEP_TIMEOUT_S)
            if self._run is not None:
                self.uncommitted_step = max(self.uncommitted_step, step)
                await self._run.flush()
        except BaseException as error:
            if early is not None:
                early.cancel()
                await asyncio.gather(early, return_exceptions=True)
            await self._step_failed(error)
            raise
        patience = Patience(f"the gradients of step {step} of {self.name}", GRADIENTS_S)
        while True:
            try:
                if early is not None:
                    return await early
                return await ask(given)
            except (RefusedError, UsageError) as error:
                raise RemoteError(_lost(self.name, step, error)) from None
            except NotReached as error:
                early = None
                try:
                    await patience.wait(error)
                except UnreachableError as timeout:
                    raise RemoteError(_lost(self.name, step, timeout)) from None


def _lost(name: str, step: int, error: Exception) -> str:
    return f"step {step} of {name} is done, but its gradients are lost: {error}"
