"""The inference methods of `AsyncNetwork`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Self

from p2pnet.api.network import NetworkBase
from p2pnet.client.connection import STEP_TIMEOUT_S, with_timeout
from p2pnet.client.inference import batched
from p2pnet.client.inference.batched import Chunk, Missing
from p2pnet.client.inference.own_node import LocalRelease
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.inference.serving import SERVING_PEERS_MAX, Serving, serve
from p2pnet.client.release_checks import check_hosted
from p2pnet.data.labels import Names
from p2pnet.data.learned_tables import all_labels, tables_of
from p2pnet.data.token_samples import TokenSamples, samples_of
from p2pnet.errors import RemoteError, UnreachableError, UsageError
from p2pnet.graph.catalogue.operator_graphs import split_outputs
from p2pnet.graph.packed import scores_whole_samples
from p2pnet.graph.settings import TRAIN
from p2pnet.hops.tensors import Array
from p2pnet.inspection.job_json import score_json
from p2pnet.training.data.intake import recognize
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.epochs import Recognized, all_samples
from p2pnet.training.evaluation import ErrorMetrics, SampleLosses, evaluate
from p2pnet.training.jobs import reward_terms
from p2pnet.v1 import log_pb2


class NetworkInference(NetworkBase):
    """Runs inference on one network, after committing the steps that this client has trained."""

    _cached_router: InferenceRouter | None = None
    _cached_evaluation_router: InferenceRouter | None = None
    _local: Self | None = None  # the result of `local`
    _original: Self | None = None  # if this is such a result

    def local(self) -> Self:
        """Returns this network for inputs that must never leave this machine.

        Calling it, and its `chat`, `generate`, `infer` and `evaluate`, use only your own node. They
        raise ResourceError while that cannot run the network. Training is not affected.
        """
        if self._original is not None:
            return self
        if self._local is None:
            self._local = type(self)(self._client, self.info)
            self._local._original = self
        return self._local

    async def _router(self) -> InferenceRouter:
        """Returns the sender of the user's prompts and inputs."""
        if self._cached_router is None:
            router = await (self._original or self)._evaluation_router()
            restricted = router.for_prompts() if self._original is None else router.local()
            self._cached_router = self._cached_router or restricted
        return self._cached_router

    async def _evaluation_router(self) -> InferenceRouter:
        """Returns the sender of a job's or community's data, which may go to any of its hosts.

        The first call verifies a release's weights.
        """
        if self._original is not None:
            return await self._router()
        if self._cached_evaluation_router is None:
            session, info = self._network.session, self.info
            await self._check_any_answers()
            await with_timeout(check_hosted(session, info), STEP_TIMEOUT_S)
            router = InferenceRouter(session, info, await self.graph())
            self._cached_evaluation_router = self._cached_evaluation_router or router
        return self._cached_evaluation_router

    async def _check_any_answers(self) -> None:
        """Raises UnreachableError if no trusted node is up, unless this machine runs it."""
        session, info = self._network.session, self.info
        try:
            await with_timeout(Recipients(session, info.manifest).check_any_is_up())
        except UnreachableError as error:
            if not info.held_graph:
                raise
            local = LocalRelease(session, info, await self.graph())
            if not await local.places():
                why = f"this machine has {info.name}, but cannot run it now ({local.why_not})"
                raise UnreachableError(f"{why}; {error}") from None

    async def who_answers(self) -> str:
        """Returns a sentence on who sees the prompts for a community's network; otherwise "".

        A member with room first loads a release onto its own machine, and this waits for that.

        Raises:
            UnreachableError: no peer that may answer is up.
            ResourceError: prompts must stay on this machine, which cannot run the network now.
        """
        return await (await self._router()).who_answers()

    async def runs_locally(self) -> bool:
        """Returns whether `who_answers` names this machine. Raises like it."""
        return await (await self._router()).runs_locally()

    async def __call__(self, x: Any) -> Any:
        """Returns the network's output for a batch: a Tensor for a Tensor, otherwise an array.

        The batch dimension comes first. A module's several outputs come as a tuple or a dict.

        Raises:
            UsageError: `x` has a wrong shape or dtype.
            RemoteError: some samples failed. The message names them.
        """
        await self._steps.finish()
        work = batched.infer_all(await self._router(), await self._data.named_inputs(x))
        outcome = await with_timeout(work, STEP_TIMEOUT_S)
        if outcome.missing:
            first = outcome.missing[0]
            raise RemoteError(
                f"no output for samples {first.first} to {first.last}: {first.reason}"
            )
        return split_outputs(
            (await self._router()).graph.loss.config, _same_type_as(x, outcome.output)
        )

    async def infer(self, x: Any) -> AsyncGenerator[Chunk | Missing, None]:
        """Yields the outputs for any number of samples, in order, as each `Chunk` arrives.

        For samples that fail, it yields a `Missing` with the reason and continues.
        """
        await self._steps.finish()
        items = batched.infer(await self._router(), await self._data.named_inputs(x))
        async with aclosing(items):
            async for item in items:
                yield item

    async def evaluate(
        self,
        data: Any,
        *,
        reward: str | Sequence[str] | None = None,
        reply_length: int | None = None,
        mistakes: int = 10,
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> dict[str, Any]:
        """Evaluates the network on data. Returns the dict that `p2pnet evaluate --json` prints.

        The data goes only where your prompts may go; see `who_answers`.

        Args:
            data: samples and targets, in any form that `train` accepts.
            reward, reply_length: as for `train`: score greedy replies to the data's prompts.
            mistakes: how many of a language model's commonest mistakes to list.
            progress: called with the number of samples done, and their total.

        Raises:
            UsageError: the data does not fit the network.
            UnreachableError: the network's hosts do not answer.
            ResourceError: prompts must stay on this machine, which cannot run the network now.
        """
        router = await self._router()
        return await self._evaluate(data, reward, reply_length, mistakes, progress, router=router)

    async def _evaluate(
        self,
        data: Any,
        reward: str | Sequence[str] | None = None,
        reply_length: int | None = None,
        mistakes: int = 0,
        progress: Callable[[int, int], object] = lambda done, total: None,
        losses: SampleLosses | None = None,
        router: InferenceRouter | None = None,
    ) -> dict[str, Any]:
        from p2pnet.training.objective_validation import validate
        from p2pnet.training.reward_evaluation import score_replies

        terms = reward_terms(reward, reply_length)
        data = await recognize(data, self._data, held_out=True)
        if not terms.kind and isinstance(data, TrainingData) and data.objective.reference_log_odds:
            terms = data.objective  # the validation pairs of a DPO job, with its reference
        router = router or await self._evaluation_router()
        step = await self._steps.finish() or int((await self.status()).committed_step)
        graph = await self.graph()
        x, y = await self._held_out(data, terms)
        names = await self._data.names()
        if names.others and isinstance(data, TrainingData):
            names = tables_of(names, await data.table_names(self._network.session))
        figures = dict.fromkeys(("perplexity", "mean_absolute_error", "confusion", "replies"))
        if terms.reference_log_odds:
            score = await validate(self._network.session, terms, router, x, y, step, losses)
        elif terms.kind:
            score, *means = await score_replies(
                self._network.session, terms, router, x, y, step, progress, losses
            )
            figures |= zip(("reward", "reply_length", "cut_off", "terms"), means, strict=True)
        else:
            errors = ErrorMetrics(graph)
            score = await evaluate(
                router, x, y, step, errors, progress, reuses_prefix=names.is_task, losses=losses
            )
            figures |= errors.figures(score)
            if errors.verbatim and graph.tokenizer and (samples := samples_of(x, y)):
                figures |= await self._score_whole_replies(
                    router, names, step, samples, errors.verbatim, mistakes
                )
        if (release := self.info.release) is not None:
            score.step = release.step  # the release's own network is always at step 0
        more = {"samples": len(y), "answers": int(score.answers), **figures}
        return score_json(score, graph) | more | {"classes": list(all_labels(names))}

    async def _score_whole_replies(
        self,
        router: InferenceRouter,
        names: Names,
        step: int,
        samples: TokenSamples,
        verbatim: Mapping[int, bool],
        mistakes: int,
    ) -> dict[str, Any]:
        """Returns more keys for `evaluate`. `LanguageModel` implements it."""
        return {}

    async def _held_out(self, data: Recognized, terms: log_pb2.Objective) -> tuple[Any, Array]:
        if terms.kind:
            if not (scores_whole_samples(await self.graph()) and isinstance(data, TrainingData)):
                raise UsageError(
                    "a reward scores the replies of an imported language model to rows of prompt "
                    "and answer: give those, or leave out --reward"
                )
            data = await self._data.open(data)
        if isinstance(data, TrainingData):
            data.read_for(terms)
        return await all_samples(self._data, data, whole=True)

    async def serve(self, copies: int = 0) -> AsyncGenerator[Serving, None]:
        """Has additional peers serve inference from the latest commit, while you iterate.

        Yields the serving peers whenever they change. They load each new commit within seconds.

        Args:
            copies: the number of peers, up to 64; 0 for all idle ones.

        Raises:
            UsageError: callers train the network (`experts: train`), or it has been cancelled.
        """
        network = self._network
        if not 0 <= copies <= SERVING_PEERS_MAX:
            raise UsageError(f"{copies} peers cannot serve a network: use 1 to {SERVING_PEERS_MAX}")
        if (await network.graph()).experts == TRAIN:
            raise UsageError(
                f"{network.name} is trained by its callers, who need its newest weights: only "
                "its own hosts can answer"
            )
        async with aclosing(serve(network.session, network.info, copies)) as changes:
            async for state in changes:
                yield state


def _same_type_as(given: Any, output: Array) -> Any:
    """Converts the output to a Tensor if the (first) input was one."""
    if isinstance(given, Mapping):
        given = next(iter(given.values()), None)
    if isinstance(given, tuple):
        given = next(iter(given), None)
    if hasattr(given, "detach"):
        import torch

        return torch.from_numpy(output)
    return output
