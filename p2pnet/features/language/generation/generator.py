"""Has a language model continue texts, token by token.

The prompt is sent first, then each token alone: hosts keep what they need of the earlier ones
(`text_sessions.py`).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.client.inference.routing import Passes
from p2pnet.client.training.data_sources import reads_tokens
from p2pnet.data import corpora
from p2pnet.errors import SpecError, TooLongError, UsageError
from p2pnet.features.language.generation.sampling import Sampler, Sampling
from p2pnet.features.language.generation.sessions import (
    TEXTS_MAX,
    SessionRoom,
    TextSession,
    Writing,
)
from p2pnet.features.language.text.detokenizer import Decoder
from p2pnet.features.language.text.encoding import too_long
from p2pnet.features.language.text.roles import leading_system_messages
from p2pnet.features.language.text.tokenizer import FIRST, LAST, Tokenizer
from p2pnet.features.language.text.tool_calls import before_partial
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.incremental_decoding import looks_around
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.sessions import SESSION_BYTES_MAX
from p2pnet.vnode.inference.top_logits import ALL_LOGITS, TopLogits, log_softmax

if TYPE_CHECKING:
    from p2pnet.features.language.generation.constrained_decoding import Guide, Vocabulary
    from p2pnet.features.language.generation.draft_model import SmallModel

IDLE_MAX = 16  # sessions that are kept for texts that begin alike
WORDS = 1024  # the likeliest, among which texts that are written together choose
BEGINNING = "\n"  # used if the prompt is empty
ANSWER = 0.25  # of a model's context is kept free for the next answer of a long conversation
_FIRST_TURNS = 8  # that are tried at once when a conversation is shortened
STOP, LENGTH = "stop", "length"


@dataclass(frozen=True, slots=True)
class Chance:
    """A token with the logarithm of its probability, and the likeliest ones at its place.

    A text's first token has no probability (None), as it follows nothing.
    """

    token: int
    logprob: float | None
    top: tuple[tuple[int, float], ...] = ()


@dataclass(frozen=True, slots=True)
class Piece:
    """A piece of an answer.

    Attributes:
        text: often empty: a token can be part of a character, or of a stop text.
        tokens: how many tokens the answer has so far.
        end: of the last piece: "stop" if the answer is complete, "length" if it was cut off.
        stop: the stop text that ended it, if one did.
        chance: of the token, if asked for; in the last piece that of the one that ended the answer.
    """

    text: str
    tokens: int
    end: str = ""
    chance: Chance | None = None
    stop: str = ""


class Writer:
    """Continues texts with one network.

    Args:
        together: hosts may compute the tokens of several texts in one batch. That serves many at
            a time, but where torch computes, last bits depend on it, and so sometimes the text.
        small: guesses the next tokens, of which then several are checked at once.

    Raises:
        UsageError: the network is not a language model.
    """

    def __init__(
        self,
        passes: Passes,
        tokenizer: Tokenizer,
        *,
        together: bool = False,
        small: SmallModel | None = None,
    ) -> None:
        self.tokenizer = tokenizer
        self.context = context_of(passes.graph)
        self._passes = passes
        self._together = together
        self._small = small
        graph = passes.graph
        cached = sum(map(graph.cache_bytes, graph.vnodes())) or 1
        # As if one host had all VNodes.
        self._fixed = sum(map(graph.fixed_bytes, graph.vnodes())) // cached  # as so many tokens
        # A cache may have room for twice its tokens.
        self._room = SessionRoom(
            self._fixed + self.context + SESSION_BYTES_MAX // cached,
            self._fixed + self.context // 2,
        )
        self._vocabulary: Vocabulary | None = None  # once an answer has a form
        self._idle: list[TextSession] = []  # the last one that was used is the last
        self._embedding: list[TextSession] = []  # idle, too; hosts keep no more for further texts

    async def write(
        self,
        prompt: Sequence[int],
        sampling: Sampling,
        *,
        begins: bool = False,
        continues: bool = False,
        endless: bool = False,
        chances: int | None = None,
    ) -> AsyncGenerator[Piece, None]:
        """Yields an answer to a prompt, a piece for each token; the last piece says why it ended.

        Args:
            begins: the answer is a reply in a conversation.
            continues: the prompt has the beginning of that reply.
            endless: once the text is longer than the model's context, go on with the last half.
            chances: say how likely each token was, and so many likeliest ones.

        Raises:
            TooLongError: the prompt is longer than the model's context.
            UsageError: the network refuses it.
            UnreachableError: the network did not answer in time.
        """
        guide = await self.check(sampling)
        window = np.array(prompt, np.int64)
        if not endless:
            self.check_length(prompt)
        reader = self._reader_for(window)
        try:
            decoder = self.tokenizer.decoder()
            if begins:
                decoder = self.tokenizer.reply_decoder(prompt, continues=continues)
            pieces = self._pieces(reader, window, sampling, guide, decoder, endless, chances)
            async with aclosing(pieces):
                async for piece in pieces:
                    yield piece
        finally:
            self._keep(reader)

    async def check(self, sampling: Sampling) -> Guide | None:
        """Raises UsageError if no answer can be sampled like this; else compiles its grammar."""
        sampling.check()
        self._check_writes()
        return await asyncio.to_thread(self._guide, sampling.form) if sampling.form else None

    async def text(
        self, prompt: Sequence[int], sampling: Sampling, **how: bool
    ) -> AsyncGenerator[str, None]:
        """The text of `write` alone."""
        async with aclosing(self.write(prompt, sampling, **how)) as pieces:
            async for piece in pieces:
                if piece.text:
                    yield piece.text

    async def _pieces(
        self,
        reader: TextSession,
        window: Array,
        sampling: Sampling,
        guide: Guide | None,
        decoder: Decoder,
        endless: bool,
        chances: int | None,
    ) -> AsyncGenerator[Piece, None]:
        sampler, text = Sampler(sampling, window.tolist(), guide), _Stops(sampling.stops)
        end, number, chance = LENGTH, 0, None
        # The hosts send all scores only where they count: a large vocabulary takes long on the way.
        if not self._together or sampling.bias or guide:
            choice = ALL_LOGITS
        elif chances is None:
            choice = TopLogits(best=_words(sampling))
        elif sampling.repetition != 1.0:  # it changes logits, and not shares
            choice = ALL_LOGITS
        else:
            choice = TopLogits(likeliest=max(WORDS, sampling.top_k))
        while number < sampling.tokens:
            if len(window) > self.context:
                if not endless:
                    break
                window = window[-max(1, self.context // 2) :]
                reader.restart()
            if self._together:
                await self._room.reserve(reader, self._fixed + len(window))
            small, ahead = None, self._room.is_quiet
            if ahead and self._small is not None and self._small.follow(window):
                small = partial(self._small.guess, sampler)
            writing = None
            if not (sampling.bias or guide or chances is not None):  # these need all scores here
                writing = Writing(sampler, sampling.tokens - number, self.tokenizer.ends)
            logits = await reader.read(window, choice, ahead=ahead, small=small, writing=writing)
            token = sampler.choose(logits)
            number += 1
            if chances is not None:
                chance = _chance(log_softmax(logits), token, chances)
            if token in self.tokenizer.ends:
                end = STOP
                break
            window = np.append(window, token)
            piece = text.feed(decoder.feed(token))
            if text.found:
                yield Piece(piece, number, STOP, chance, text.found)
                return
            yield Piece(piece, number, chance=chance)
            chance = None
            if guide and guide.complete:
                end = STOP
                break
        rest = text.feed(decoder.finish())
        rest, end = (rest, STOP) if text.found else (rest + text.held, end)
        yield Piece(rest, number, end, chance, text.found)

    async def score(self, text: Sequence[int], count: int) -> list[Chance]:
        """How likely each token of a text was after those before it, with `count` likeliest ones.

        Raises:
            TooLongError: the text is longer than the model's context.
            UnreachableError: the network did not answer in time.
        """
        self._check_writes()
        self.check_length(text)
        reader, found = (
            TextSession(self._passes, self._together, self._room),
            [Chance(text[0], None)],
        )
        await self._room.reserve(reader, len(text))
        try:
            async with aclosing(reader.score(np.array(text, np.int64), count)) as parts:
                async for shares in parts:
                    following = zip(shares, text[len(found) :], strict=False)
                    found += [_chance(row, token, count) for row, token in following]
        finally:
            self._keep(reader)
        return found

    async def embed(self, text: Sequence[int]) -> Array:
        """A text's place among others with a like meaning: float32 [values], of length 1.

        Raises:
            UsageError: the model has none, or the text is too long.
            UnreachableError: the network did not answer in time.
        """
        pooling = self.tokenizer.pooling
        if (self.tokenizer.writes and not self._passes.graph.hidden) or not pooling:
            raise UsageError(f"{self._passes.graph.name} writes text, and has no embeddings")
        self.check_length(text)
        tokens = np.array(text, np.int64)
        reader = self._embedding.pop() if self._embedding else TextSession(self._passes, False)
        await self._room.reserve(reader, len(tokens))
        try:
            hidden = await reader.embed(tokens, last=pooling == LAST)
            hidden = hidden[:1] if pooling == FIRST else hidden
        finally:
            self._room.release(reader)
            self._embedding = [*self._embedding, reader][-TEXTS_MAX:]
        found: Array = hidden.mean(axis=0, dtype=np.float64)
        return (found / max(float(np.linalg.norm(found)), 1e-12)).astype(np.float32)

    def _check_writes(self) -> None:
        if not self.tokenizer.writes:
            name = self._passes.graph.name
            raise UsageError(f"{name} gives embeddings (/v1/embeddings), and writes no text")

    def _guide(self, form: str) -> Guide:
        """What keeps an answer to its form."""
        from p2pnet.features.language.generation.constrained_decoding import Guide, Vocabulary

        if self._vocabulary is None:
            self._vocabulary = Vocabulary(self.tokenizer)
        return Guide(self._vocabulary, form)

    def check_length(self, text: Sequence[int]) -> None:
        """Raises TooLongError if a text is longer than the model's context."""
        if len(text) > self.context:
            raise too_long(len(text), self.context)

    def _keep(self, reader: TextSession) -> None:
        """Its text has ended; the next one may begin alike."""
        self._room.release(reader)
        reader.end()
        if self._small is not None:
            self._small.rest()
        if reader.tokens:
            self._idle = [*self._idle, reader][-IDLE_MAX:]

    def _reader_for(self, window: Array) -> TextSession:
        """The idle session whose text begins most like this one, or a new one."""
        found = max(self._idle, key=lambda it: it.shared(window), default=None)
        if found is None or not found.shared(window):
            return TextSession(self._passes, self._together, self._room)
        self._idle.remove(found)
        return found


def recent(
    messages: Sequence[Mapping[str, Any]],
    tokenizer: Tokenizer,
    context: int,
    tools: Sequence[Mapping[str, Any]] = (),
    settings: Mapping[str, Any] = {},
) -> list[Mapping[str, Any]]:
    """A conversation without its oldest turns, so that an answer fits into the context, too.

    The first system messages stay, and the last turn, however long it is. The search goes back
    from the end, so its cost depends on the context, and not on the conversation's length.
    """
    system = leading_system_messages(messages)
    turns = [place for place in range(system, len(messages)) if messages[place]["role"] == "user"]
    begins = [*turns[:0:-1], system] if turns else [system]  # from the shortest to the longest
    if turns and turns[0] > system:  # a greeting goes first
        begins.insert(-1, turns[0])

    def since(begin: int) -> list[Mapping[str, Any]]:
        return [*messages[:system], *messages[begin:]]

    def overflows(begin: int) -> bool:
        try:
            tokenizer.converse(since(begin), tools, settings, limit=int(context * (1 - ANSWER)))
        except TooLongError:
            return True
        return False

    fits, last = 0, len(begins) - 1
    while fits < last:  # exponential search
        probe = min(2 * fits + _FIRST_TURNS, last)
        if overflows(begins[probe]):
            return since(begins[bisect_left(begins, True, fits + 1, probe, key=overflows) - 1])
        fits = probe
    return since(begins[fits])


def context_of(graph: CompiledGraph) -> int:
    """The longest text of a language model, in tokens; raises UsageError for other networks."""
    output = graph.tensor(graph.output).shape
    known = output[-1:] == (corpora.TOKENS,) or graph.tokenizer
    if not reads_tokens(graph) or len(output) != 2 or output[0] != graph.part_tokens or not known:
        raise UsageError(
            f"network {graph.name} is not a language model over bytes: one has a single input of "
            f"tokens, int64[context], and returns logits, float32[context, {corpora.TOKENS}]; "
            "others come from `p2pnet import`"
        )
    try:
        graph.at_length(1)
    except SpecError as error:
        raise UsageError(f"{graph.name} cannot be fed token by token: {error}") from None
    if not graph.tokenizer and (node := looks_around(graph)):  # an imported one gives embeddings
        raise UsageError(
            f"{graph.name} cannot continue a text, as {node} looks at all of it at once: use "
            "causal attention, as F.scaled_dot_product_attention with is_causal=True"
        )
    return graph.context_tokens


def _words(sampling: Sampling) -> int:
    """Among how many of the likeliest words an answer's next one is chosen."""
    if sampling.presence or sampling.frequency or sampling.repetition != 1.0:
        return max(WORDS, sampling.top_k)
    return 1 if sampling.temperature == 0.0 else sampling.top_k or WORDS


def _chance(shares: Array, token: int, count: int) -> Chance:
    """A token's, from the logarithms of all probabilities."""
    first = np.argpartition(-shares, min(count, len(shares) - 1))[:count]
    first = first[np.argsort(-shares[first], kind="stable")]
    return Chance(token, float(shares[token]), tuple((int(it), float(shares[it])) for it in first))


@dataclass(slots=True)
class _Stops:
    """Looks for stop texts in an answer, and holds back what may be the beginning of one."""

    stops: Sequence[str]
    held: str = ""
    found: str = ""

    def feed(self, text: str) -> str:
        """What can be shown now."""
        if not self.stops:
            return text
        text = self.held + text
        places = [(place, stop) for stop in self.stops if (place := text.find(stop)) >= 0]
        if places:
            place, self.found = min(places)
            self.held = ""
            return text[:place]
        shown = before_partial(text, *self.stops)
        self.held = text[len(shown) :]
        return shown
