"""The training methods of `AsyncNetwork`: whole runs, detached jobs, single steps and audits."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from copy import copy
from pathlib import Path
from typing import Any, Literal, TypeVar, Unpack, cast

from p2pnet.api.network import NetworkBase
from p2pnet.base.tasks import cancel_all
from p2pnet.base.text import counted
from p2pnet.client.callbacks import Callback, FunctionCallback, all_callbacks, run_callbacks
from p2pnet.client.connection import STEP_TIMEOUT_S, RetryBudget, with_timeout
from p2pnet.client.datasets import tokens_per_sample
from p2pnet.client.inference.routing import TransientError
from p2pnet.client.networks import NetworkRef, access_of, network_name
from p2pnet.client.provenance import check_not_withdrawn
from p2pnet.client.results import Job
from p2pnet.client.session import LocalNodeError
from p2pnet.errors import (
    CancelledByUs,
    LocalError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
)
from p2pnet.graph.adapters import check_rehearsal
from p2pnet.graph.settings import TRAIN
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import GRPO
from p2pnet.training import jobs
from p2pnet.training.audit.audited_run import Audit, AuditedRun
from p2pnet.training.batch_size import GRPO_BATCH_SIZE, usual_batch_size
from p2pnet.training.batches import as_array
from p2pnet.training.data.community_data import mix_references
from p2pnet.training.data.epoch_size import loaded_size, stored_size
from p2pnet.training.data.intake import Data, job_data, recognize, with_batch_size
from p2pnet.training.data.overlap import overlap_message, overlap_warning
from p2pnet.training.data.strangers import check_may_send, excludes_strangers
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.epochs import Batches, Epochs, Recognized, all_samples, epochs_of
from p2pnet.training.expected_time import state_recipe
from p2pnet.training.feeder.step_queue import QueuedBatch
from p2pnet.training.followed_jobs import follow
from p2pnet.training.job_queue import job_to_wait_for
from p2pnet.training.jobs import JobOptions, TrainingOptions
from p2pnet.training.runs import (
    AttachedRun,
    ResumeFile,
    begin_or_resume_job,
    earlier_recipe,
    how_to_resume,
    is_interrupted_run,
)
from p2pnet.training.small_jobs import (
    apply_recipe,
    automatic_options,
    check_auto,
    has_recipe,
    may_add_data,
    repeat_prompts,
    state_task,
)
from p2pnet.training.strategy_choice import strategy_of
from p2pnet.training.subgraphs import SubgraphCalls
from p2pnet.v1 import log_pb2

T = TypeVar("T")

logger = logging.getLogger(__name__)

GRADIENTS_S = 5.0  # to fetch gradients after a step; after that, their host has probably failed
STOP_JOB_S = 8.0  # to stop a job after Ctrl-C, which the blocking API awaits for `CANCEL_S`


class NetworkTrainer(NetworkBase):
    """Trains one network."""

    _parts: SubgraphCalls | None = None

    async def train(
        self,
        batches: Any = None,
        *,
        epochs: int | Literal["auto"] = 1,
        lr: float | None = None,
        on_step: Callable[[int, float], object] | None = None,
        on_epoch: Callable[[dict[str, Any]], object] | None = None,
        on_notice: Callable[[str], None] | None = None,
        callbacks: Sequence[Callback] = (),
        log: str | Path | None = None,
        progress: bool | None = None,
        resume: bool | None = None,
        **options: Unpack[TrainingOptions],
    ) -> list[dict[str, Any]]:
        """Trains, and returns a dict per epoch: epoch, loss, accuracy (or None), samples_per_s.

        With `validation`, each dict also has the latest val_loss and val_accuracy. As many batches
        are in flight as the network can use, and results arrive in order. If the network trains in
        rounds, peers store the data, and `on_step` is called once per round and epoch.

        Args:
            batches: pairs (x, y) of arrays or tensors, batch dimension first. With several inputs,
                x is a dict by name, or a tuple in alphabetical order of the names. They are
                iterated once per epoch, with `async for` if possible. A function is called with
                the epoch (from 1) and returns its batches. A batch needs at least one sample per
                micro-batch; the first micro-batches get the remainder. A whole dataset (as for
                `begin_job`) is shuffled every epoch and split into batches. In a community, the
                default is its training mix.
            lr: the learning rate from now on, also for later runs. By default it is unchanged.
            on_step: called with (step, loss) for each decided step. The loss is NaN in the rare
                case that the step counts but its result was lost with an orchestrator.
            on_epoch: called with each epoch's dict. If it returns False, the run stops. It and
                `on_step` may be coroutine functions.
            on_notice: called with messages for the user, such as the loss of the orchestrator. By
                default they are logged as warnings.
            callbacks: see `p2pnet.client.callbacks.Callback`.
            log: a .csv file to append to, or a directory for TensorBoard.
            progress: whether to show a notebook progress bar. By default it is shown in notebooks.
            resume: if the same run was interrupted, continue at the sample where it stopped; in
                rounds, at the start of that round, or of that epoch if `max_length` is 0. False
                starts that run again, from the weights that it began with, like `--again`. By
                default a new run begins from the current weights.
            options: see `begin_job`. `validation` takes the same forms as `batches`.

        Raises:
            UsageError: a batch or option is invalid, or there are no batches.
            RolledBackError: the states of the last commit are lost. Feed again from its `step`.
            RemoteError: no orchestrator was found in time.
        """
        self._steps.on_notice = on_notice
        terms = jobs.terms_of(epochs=epochs, lr=lr, **options)  # reports invalid options first
        callbacks = [FunctionCallback(on_step, on_epoch), *callbacks]
        graph = await self.graph()
        check_rehearsal(graph, terms)
        check_auto(graph, terms, {**options, "epochs": epochs})
        data, validation = await self._recognize(batches, options.get("validation"))
        needs_job = strategy_of(graph).hosts_read_data or terms.HasField("objective")
        if needs_job or access_of(await self.status(), graph).restricts_data:
            callbacks = all_callbacks(callbacks, log, progress)
            given = cast("JobOptions", {**options, "epochs": epochs, "lr": lr})
            terms = jobs.terms_of(**(given := with_batch_size(given, batches)))
            return await self._train_by_job(
                data, validation, callbacks, terms, given, resume=resume
            )
        size, seed = options.get("batch_size"), options.get("seed")
        by_epoch = await epochs_of(self._data, data, terms.epochs, size, seed)
        held_out = None if validation is None else await all_samples(self._data, validation)
        if held_out is not None and by_epoch.samples is not None:
            await self._warn_of_overlap(by_epoch.samples, held_out)
        if graph.tokenizer and by_epoch.samples is not None:
            stated = copy(terms)  # a run's own terms identify it when it is resumed
            stated.batch_size = size or mode_of(graph).default_batch_size
            await state_recipe(self._network, stated, loaded_size(graph, *by_epoch.samples))
        run = AttachedRun(self._steps, terms, by_epoch, held_out)
        callbacks = all_callbacks(callbacks, log, progress)
        try:
            return await run.train(callbacks, resume=resume)
        except BaseException as error:
            if on_notice and isinstance(error, asyncio.CancelledError):
                on_notice(how_to_resume(graph, None, resume=resume))
            await self._steps.abandon()
            raise
        finally:
            await run_callbacks(callback.on_end() for callback in callbacks)

    async def _recognize(self, data: Any, validation: Any) -> tuple[Recognized, Recognized | None]:
        """Recognizes a run's data, by default the training mix, and its validation data."""
        await with_timeout(check_not_withdrawn(self._network.session, self.info, "trained further"))
        if data is None:
            data = await mix_references(self._network.session)
        data = await recognize(data, self._data)
        await check_may_send(self._network.session, data)
        if validation is None:
            return data, None
        validation = await recognize(validation, self._data, held_out=True)
        await check_may_send(self._network.session, validation)
        return data, validation

    async def _job_data(
        self, data: Recognized, validation: Recognized | None
    ) -> tuple[TrainingData, TrainingData | None]:
        source = await job_data(self._data, data)
        if validation is None:
            return source, None
        return source, await job_data(self._data, validation, held_out=True)

    async def _train_by_job(
        self,
        data: Recognized,
        validation: Recognized | None,
        callbacks: Sequence[Callback],
        terms: log_pb2.JobBegin,
        options: JobOptions,
        *,
        resume: bool | None,
    ) -> list[dict[str, Any]]:
        """Trains through a job: in rounds, or on a charter's datasets.

        Only Ctrl-C or a callback stops the job. It outlasts any other end of this call.
        """
        network, file = self._network, ResumeFile(self._network)
        notify = self._steps.on_notice or logger.warning
        data, validation = await self._job_data(data, validation)
        if resume:
            terms, samples = await self._upload_to_resume(terms, data, validation, options)
        else:
            samples = await self._upload(terms, data, validation, options)
        if resume is None:
            file.delete()
        await self._state_recipe(terms)
        advice = how_to_resume(await network.graph(), terms, resume=resume)
        tokens = await tokens_per_sample(network.session, terms.dataset)
        scored = [score.step for score in (await network.status()).job.scores]
        try:
            begin = begin_or_resume_job(network, terms, samples, notify, again=resume is False)
            done = await with_timeout(begin, jobs.begin_timeout_s(terms))
        except asyncio.CancelledError:
            self._say_left_running()
            raise
        try:
            rows, is_stopping = await follow(
                network,
                callbacks,
                notify,
                epochs_before=done,
                sample_tokens=0.0 if terms.objective.kind == GRPO else tokens,
                scored_before=scored if terms.done else (),
            )
        except asyncio.CancelledError:
            if self._steps.on_notice:
                self._steps.on_notice(advice)
            await self._stop_followed_job(STOP_JOB_S)
            raise
        except (LocalError, OSError):  # such as a full disk under `log`, or a closed terminal
            self._say_left_running()
            raise
        except BaseException:  # a callback's, or the job has ended already
            await self._stop_followed_job()
            raise
        if is_stopping:
            await self._stop_followed_job()
        file.delete()
        return rows

    async def _stop_followed_job(self, timeout_s: float | None = None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self.stop_job()
        except asyncio.CancelledError:  # by a second Ctrl-C
            self._say_left_running()
            raise
        except (RemoteError, TimeoutError, LocalNodeError, CancelledByUs):
            self._say_left_running()
        except UsageError:  # it has ended already
            pass

    def _say_left_running(self) -> None:
        notify = self._steps.on_notice or logger.warning
        notify(f"its job may still be running: `p2pnet stop {self.name}` ends it")

    async def _upload_to_resume(
        self,
        terms: log_pb2.JobBegin,
        data: TrainingData,
        validation: TrainingData | None,
        options: JobOptions,
    ) -> tuple[log_pb2.JobBegin, int]:
        """Like `_upload`, but also returns the terms: a resumed run keeps its recipe.

        That decides which rows become samples, so the data is read before it is compared.
        """
        if recipe := await earlier_recipe(self._network, options):
            given = cast("JobOptions", {**options, **recipe})
            samples = await self._upload(same := jobs.terms_of(**given), data, validation, given)
            if await is_interrupted_run(self._network, same):
                return same, samples
        return terms, await self._upload(terms, data, validation, options)

    async def _upload(
        self,
        terms: log_pb2.JobBegin,
        data: TrainingData,
        validation: TrainingData | None,
        options: JobOptions,
    ) -> int:
        """Stores a job's data on peers and completes its terms. Returns the number of samples."""
        from p2pnet.language.objectives.terms import check_network

        await self._steps.finish()
        graph = await self.graph()
        if options.get("batch_size") is None:
            is_grpo = terms.objective.kind == GRPO
            terms.batch_size = GRPO_BATCH_SIZE if is_grpo else mode_of(graph).default_batch_size
        if terms.HasField("objective"):
            check_network(graph, terms.objective)
        data = await self._data.open(data)
        data.read_for(terms.objective)
        network, epoch = self._network, await self._data.for_job(data)
        if graph.rounds:  # otherwise no volunteer takes part
            terms.excludes_strangers = await excludes_strangers(network.session, data)
        if options.get("batch_size") is None and has_recipe(graph, terms):
            terms.batch_size = await usual_batch_size(
                network.session, graph, terms, epoch, network.info
            )
        set_aside = None
        wants_recipe = automatic_options(options) and has_recipe(graph, terms)
        if wants_recipe and await may_add_data(network, epoch, terms.batch_size, options):
            job = await apply_recipe(network.session, graph, terms, epoch, options)
            epoch, set_aside = job.epoch, job.held_out
        await state_task(network.session, graph, terms, data)
        terms.dataset, samples = await epoch.upload(network.session, network.owner(), graph)
        repeat_prompts(terms, samples, options)
        jobs.preset_schedule(graph, terms, samples, options)
        if set_aside is not None:
            await self._hold_out(terms, set_aside, samples)
        if validation is not None:
            validation = await self._data.open(validation)
            validation.read_for(terms.objective)
            terms.validation, count = await self._data.upload(validation, held_out=True)
            if terms.validation == terms.dataset:
                logger.warning(overlap_message(count, count))
            elif data.is_loaded and validation.is_loaded:  # nothing is downloaded for this
                held_out = await self._data.samples(validation, held_out=True)
                await self._warn_of_overlap(await self._data.samples(data), held_out)
        return samples

    async def _hold_out(self, terms: log_pb2.JobBegin, rows: TrainingData, samples: int) -> None:
        """Validates only at the end: a task's loss often rises while its replies still improve."""
        network, graph = self._network, await self.graph()
        terms.validation, count = await rows.upload(network.session, network.owner(), graph)
        terms.validate_every = terms.epochs * jobs.steps_in_epoch(graph, samples, terms.batch_size)
        logger.warning(
            "the job holds out %s to score its release: with --validate FILE, it trains on all",
            counted(count, "row"),
        )

    async def _state_recipe(self, terms: log_pb2.JobBegin) -> None:
        if (await self.graph()).tokenizer:
            size = await stored_size(self._network.session, terms.dataset)
            await state_recipe(self._network, terms, size)

    async def _warn_of_overlap(self, train: tuple[Any, Array], held_out: tuple[Any, Array]) -> None:
        if warning := await asyncio.to_thread(overlap_warning, train, held_out):
            logger.warning(warning)

    async def begin_job(
        self, data: Data | None = None, *, after: NetworkRef = "", **options: Unpack[JobOptions]
    ) -> int:
        """Starts a detached job, which continues without this program. Returns its number of steps.

        Args:
            data: samples and targets, a Dataset or DataLoader, or a reference as for `p2pnet train
                --data`. Peers store it. In a community, the default is its training mix.
            after: another network. This job is queued until that one's job has ended.
            epochs, batch_size: by default 1 and 32, or the network's largest batch if smaller.
                For a language model with a `max_length`, the default batch size is 8; for GRPO 4.
                With `epochs="auto"`, conversations and prompts are repeated as in `fine_tune`.
            rehearsal: how many of the model's own conversations each step rehearses, so that an
                adapter keeps what it knew; by default 0. With "auto", as in `fine_tune`.
            seed: for shuffling the samples; by default 0.
            schedule: the learning rate schedule: `constant`, `cosine` and `wsd`, which decay to 0,
                or `step:EVERY:FACTOR`. The default is as for `p2pnet train`.
            warmup: the number of learning rate warm-up steps.
            lr: the learning rate from now on, also for later runs. By default it is unchanged.
            validation: the validation data.
            validate_every: the number of steps between validations; by default one epoch.
            keep: `best` (by validation loss) or `last:N`: commits that `weights(step)` can read.
            stop_after: early stopping, after this many validations without a lower loss.
            objective: `dpo` or `grpo`, for a language model's adapter that trains in rounds.
            beta: for DPO, how close the model stays to the job's start; by default 0.1.
            reward: for GRPO, as for `p2pnet train --reward`; a list for a weighted sum.
            group_size, temperature, reply_length: for GRPO, how many replies are sampled for each
                prompt, at which temperature, and their most tokens; by default 4, 1 and 128.

        Raises:
            SpecError: the schedule is invalid.
            UsageError: the data does not fit, somebody else is training the network, or you lack
                permission.
        """
        options = with_batch_size(options, data)
        network, terms = self._network, jobs.terms_of(**options)
        graph = await self.graph()
        check_rehearsal(graph, terms)
        check_auto(graph, terms, options)
        if after and (earlier := await with_timeout(job_to_wait_for(network, network_name(after)))):
            terms.after.CopyFrom(earlier)
        validation = options.get("validation")
        source, held_out = await self._job_data(*await self._recognize(data, validation))
        samples = await self._upload(terms, source, held_out, options)
        await self._state_recipe(terms)
        begin = jobs.begin(network.session, network.info, network.owner(), terms, samples)
        steps = await with_timeout(begin, jobs.begin_timeout_s(terms))
        ResumeFile(network).delete()  # a refused job leaves the interrupted run as it was
        return steps

    async def job(self) -> Job | None:
        """Returns the last training job as `p2pnet jobs --json` prints it, or None."""
        row = await jobs.describe_job(self._network.session, await self.status())
        return cast("Job | None", row)

    async def stop_job(self) -> None:
        """Stops the training job. Only the user who started it and the network's owner may."""
        network = self._network
        await with_timeout(jobs.stop(network.session, network.info, network.owner()))

    async def audit(
        self,
        batches: Batches | Epochs | Data | Recognized,
        *,
        epochs: int = 1,
        batch_size: int | None = None,
        seed: int | None = None,
        began_after: int = 0,
        commits: tuple[int, int] | None = None,
    ) -> Audit:
        """Replays the steps between two commits on this machine, and finds the first wrong one.

        Args:
            batches, epochs, batch_size, seed: as they were passed to `train`.
            began_after: the network's step when that run began.
            commits: the steps of the two commits; by default the last two.

        Raises:
            UsageError: the network cannot be replayed, has no such commit, or was trained on other
                batches.
            UnreachableError: no peer still has the states.
        """
        from p2pnet.training.audit.audit import audit

        data = await recognize(batches, self._data)
        run = AuditedRun(self._data, data, epochs, batch_size, seed, began_after)
        return await audit(run, commits)

    async def train_step(self, x: Any, y: Any) -> float:
        """Trains one step and returns its loss. `finish` or the next commit makes it durable."""
        ResumeFile(self._network).delete()
        try:
            queued = await self.give(x, y)
            graph = await self.graph()
            timeout_s = STEP_TIMEOUT_S + mode_of(graph).slow_step_s(
                queued.samples * graph.max_length
            )
            return float((await with_timeout(queued.result, timeout_s)).loss)
        except BaseException as error:
            await self._steps.step_failed(error)
            raise

    async def backward(self, x: Any, gradient: Any) -> dict[str, Array]:
        """Trains one step of a network with `experts: train`, and returns its inputs' gradients.

        Args:
            gradient: the gradient with respect to the network's output for `x`, in its shape.

        Raises:
            UsageError: the batch is invalid, or the owner does not allow callers to train.
            RemoteError: the step failed; or it was applied, but its gradients were lost with a
                host. The message says which.
        """
        parts = await self._trainable_parts()
        return await self._step_with_gradients(
            lambda: self._steps.give(x, gradient),
            lambda queued: parts.input_gradients(queued.step, queued.samples),
        )

    async def backward_parts(
        self, batches: Mapping[str, Sequence[Any]]
    ) -> dict[str, list[Array | None]]:
        """Trains single nodes and groups for one step, and leaves all others unchanged.

        Returns the gradients of each one's inputs, None for integer inputs. Raises the same errors
        as `backward`.

        Args:
            batches: for each node or group, its inputs and then the gradients of its outputs, as
                arrays or tensors. The gradients of a node that is in several groups are summed.
        """
        parts = await self._trainable_parts()
        arrays = {part: list(map(as_array, values)) for part, values in batches.items()}

        async def fetch(queued: QueuedBatch) -> dict[str, list[Array | None]]:
            calls = (
                parts.part_gradients(queued.step, part, len(arrays[part][0])) for part in arrays
            )
            return dict(zip(arrays, await asyncio.gather(*calls), strict=True))

        return await self._step_with_gradients(lambda: self._steps.enqueue_parts(arrays), fetch)

    async def parts(self) -> SubgraphCalls:
        """Returns an object that calls single nodes and groups, if the owner allows that."""
        if self._parts is None:
            network = self._network
            self._parts = SubgraphCalls(network.session, network.info, await network.graph())
        return self._parts

    async def _trainable_parts(self) -> SubgraphCalls:
        graph = await self.graph()
        if graph.experts != TRAIN:
            raise UsageError(
                f"the owner of {self.name} does not allow callers to train it: its spec "
                f"has experts: {graph.experts}"
            )
        return await self.parts()

    async def _step_with_gradients(
        self,
        enqueue: Callable[[], Awaitable[QueuedBatch]],
        fetch: Callable[[QueuedBatch], Awaitable[T]],
    ) -> T:
        """Queues a step with `enqueue`, then returns its gradients from `fetch`."""
        early: asyncio.Future[T] | None = None
        try:
            queued = await enqueue()
            # A step is computed well before it is decided, so fetching now saves a round trip.
            early = asyncio.ensure_future(fetch(queued))
            await with_timeout(queued.result, STEP_TIMEOUT_S)
            await self._steps.flush(queued.step)
        except BaseException as error:
            if early is not None:
                await cancel_all([early])
            await self._steps.step_failed(error)
            raise
        step = f"step {queued.step} of {self.name}"
        patience = RetryBudget(f"the gradients of {step}", GRADIENTS_S)
        try:
            while True:
                try:
                    return await (early or fetch(queued))
                except TransientError as error:
                    early = None
                    await patience.wait(error)
        except (RefusedError, UsageError, UnreachableError) as error:
            raise RemoteError(f"{step} is done, but its gradients are lost: {error}") from None
