"""Asks a network: for outputs, texts and answers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import Any

from p2pnet.client.inference import batched
from p2pnet.client.inference.batched import Chunk, Missing
from p2pnet.client.inference.serving import COPIES_MAX, Serving, serve
from p2pnet.client.open_network import OpenNetwork
from p2pnet.client.training.epochs import all_samples
from p2pnet.client.training.evaluation import ErrorMetrics, evaluate, score_json
from p2pnet.errors import UsageError
from p2pnet.features.language import import_export
from p2pnet.features.language.generation import generator
from p2pnet.features.language.generation.draft_model import SmallModel, in_own_node
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.text.tokenizer import Tokenizer
from p2pnet.graph.draft import TRAIN


class AskedNetwork(OpenNetwork):
    """The part of `AsyncNetwork` that asks."""

    _small: SmallModel | None = None  # guesses for it, once it is asked for texts

    async def infer(self, x: Any) -> AsyncGenerator[Chunk | Missing, None]:
        """Yields the outputs for any number of samples in parts, in order, as they arrive.

        For failed samples it yields a `Missing` with the reason, and continues.
        """
        await self.finish()
        passes = await self._open_passes()
        items = batched.infer(passes, await self._trainer.data.named_inputs(x))
        async with aclosing(items):
            async for item in items:
                yield item

    async def evaluate(self, data: Any) -> dict[str, Any]:
        """How it does on data: the dict that `p2pnet evaluate --json` prints.

        Args:
            data: samples and targets, like `batches` of `train`.

        Raises:
            UsageError: they do not fit.
            UnreachableError: the network's hosts do not answer.
        """
        step = await self.finish() or int((await self.status()).committed_step)
        graph = await self.graph()
        x, y = await all_samples(self._trainer.data, data)
        errors = ErrorMetrics(graph)
        score = await evaluate(await self._open_passes(), x, y, step, errors.add)
        if self.info.release is not None:  # its own network has never been trained
            score.step = self.info.release.step
        more = {"samples": len(y), "answers": int(score.answers), **errors.figures(score)}
        return score_json(score, graph) | more | {"classes": list(await self.classes())}

    async def generate(
        self,
        prompt: str,
        *,
        tokens: int = 100,
        temperature: float = 1.0,
        top_k: int = 0,
        seed: int = 0,
    ) -> AsyncGenerator[str, None]:
        """Yields the text after a prompt as it is generated, for up to `tokens` tokens.

        The same weights, prompt and seed give the same text. Once that is longer than the model's
        context, the last half is used as the new context. The tokens of a network that was trained
        here are the bytes of UTF-8.

        Args:
            temperature: 0: always the likeliest token; 1: the model's own probabilities.
            top_k: sample from that many likeliest tokens; 0: from all.

        Raises:
            UsageError: the network is not a language model.
        """
        await self.finish()
        writer = await self._new_writer()
        sampling = Sampling(tokens=tokens, temperature=temperature, top_k=top_k, seed=seed)
        begin = writer.tokenizer.encode(prompt or generator.BEGINNING)
        async with aclosing(writer.text(begin, sampling, endless=True)) as pieces:
            async for piece in pieces:
                yield piece

    async def chat(
        self,
        messages: str | Sequence[Mapping[str, Any]],
        *,
        tokens: int = 1000,
        temperature: float | None = None,
        top_p: float | None = None,
        top_k: int | None = None,
        stop: Sequence[str] = (),
        seed: int = 0,
        tools: Sequence[Mapping[str, Any]] = (),
    ) -> AsyncGenerator[str, None]:
        """Yields the model's answer in a conversation, as it is written.

        Args:
            messages: what the user says, or the whole conversation so far:
                `[{"role": "user", "content": "Hello"}, ...]`.
            tokens: the longest answer.
            temperature, top_p, top_k: see `Sampling`; by default as the
                model's makers advise, or 0.7, 1 and 0.
            stop, seed: see there.
            tools: functions that the model may ask for, as in OpenAI's API.

        Raises:
            UsageError: the network has no chat template, or the conversation is too long.
        """
        if isinstance(messages, str):
            messages = [{"role": "user", "content": messages}]
        writer = await self.writer()
        prompt = await asyncio.to_thread(
            writer.tokenizer.converse, messages, tools, limit=writer.context
        )
        wanted = {"temperature": temperature, "top_p": top_p, "top_k": top_k}
        given: dict[str, Any] = {name: it for name, it in wanted.items() if it is not None}
        sampling = Sampling(
            tokens=tokens,
            **{"temperature": 0.7, **writer.tokenizer.advice, **given},
            stops=tuple(stop),
            seed=seed,
        )
        async with aclosing(writer.text(prompt, sampling, begins=True)) as pieces:
            async for piece in pieces:
                yield piece

    async def tokenizer(self) -> Tokenizer:
        """What the network's texts are made of; raises NotFoundError if it is lost."""
        if self._tokenizer is None:
            self._tokenizer = await import_export.tokenizer_of(
                self._client.session, await self.graph()
            )
        return self._tokenizer

    async def writer(self) -> generator.Writer:
        """What writes the answers; it goes on where texts begin alike. See `chat`."""
        if self._writer is None:
            self._writer = await self._new_writer(together=True)
        return self._writer

    async def _new_writer(self, *, together: bool = False) -> generator.Writer:
        tokenizer = await self.tokenizer()
        if self._small is None and tokenizer.guesser:
            load = in_own_node(self._client.session, tokenizer.guesser, tokenizer)
            self._small = SmallModel(tokenizer.guesser, load)
        passes = await self._open_passes()
        return generator.Writer(passes, tokenizer, together=together, small=self._small)

    async def serve(self, copies: int = 0) -> AsyncGenerator[Serving, None]:
        """Has other peers answer inference too, with the last commit, while it is iterated.

        Yields who they are at each change. Each new commit is taken over within seconds.

        Args:
            copies: how many peers, up to 64; 0: all idle ones.

        Raises:
            UsageError: callers train the network (`experts: train`), or its owner has closed it.
        """
        if not 0 <= copies <= COPIES_MAX:
            raise UsageError(f"{copies} peers cannot serve a network: use 1 to {COPIES_MAX}")
        if (await self.graph()).experts == TRAIN:
            raise UsageError(
                f"{self.name} is trained by those who call it, who need its newest weights: only "
                "its own hosts can answer"
            )
        async with aclosing(serve(self._client.session, self.info, copies)) as changes:
            async for state in changes:
                yield state
