"""A small model that guesses how a large one goes on (`guessing.py`).

It is a network like any other. The user's own node answers for it, as peers do for one that is
served: a guess that had to travel would be worth nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import numpy as np

from p2pnet.base.driver import TaskSet, loop_time
from p2pnet.client.connection import raise_refusal
from p2pnet.client.inference.routing import STANDBY, Passes
from p2pnet.client.inference.serving import ask_to_serve
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.features.language.generation.sampling import Sampler, Sampling
from p2pnet.features.language.generation.sessions import TOKEN_GIVE_UP_S, TextSession, Writing
from p2pnet.features.language.generation.speculative_decoding import GUESS_MAX
from p2pnet.features.language.import_export import tokenizer_of
from p2pnet.features.language.text.tokenizer import Tokenizer
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM
from p2pnet.vnode.inference.serving import LEASE_S_MAX
from p2pnet.vnode.inference.top_logits import TopLogits

LOADING_S = 0.5  # until the node is asked again whether it has the model
FAILED_S = 30.0  # until it is asked again after a failure
GUESS_S = 2.0  # longer than any guess is worth
WORDS = TopLogits(best=256)  # among which it chooses
BEHIND_MAX = 2 * GUESS_MAX  # tokens that it reads together with a guess

Load = Callable[[], Awaitable[Passes | None]]

logger = logging.getLogger(__name__)


async def find_guesser(
    session: Session, name: str, tokenizer: Tokenizer
) -> tuple[NetworkInfo, CompiledGraph]:
    """A network that can guess for a model with this tokenizer.

    Raises:
        NotFoundError: there is none of that name.
        UsageError: its tokens are others.
    """
    info = await session.find(name)
    graph = CompiledGraph.from_json((await session.status(info)).graph)
    other = await tokenizer_of(session, graph)
    if await asyncio.to_thread(lambda: other.words() != tokenizer.words()):
        raise UsageError(
            f"{name} cannot guess for this model, as its tokenizer is another one: name a smaller "
            "model of the same family"
        )
    return info, graph


def in_own_node(session: Session, name: str, tokenizer: Tokenizer) -> Load:
    """Has the user's own node answer for a network for LEASE_S_MAX, whenever it is called.

    It returns what reaches the network there, or None while it is loaded.
    """
    found: tuple[NetworkInfo, CompiledGraph] | None = None

    async def load() -> Passes | None:
        nonlocal found
        found = info, graph = found or await find_guesser(session, name, tokenizer)
        me = (await session.info()).peer_id
        rows = [it for it in await session.where_is(info) if it.role != STANDBY]
        places = {it.vnode: (me, it.epoch) for it in rows if it.peer_id == me}
        if len(places) < len(graph.vnodes()):  # otherwise it would be there twice
            places = dict.fromkeys(graph.vnodes(), (me, SERVED_TERM))
            reply = await ask_to_serve(session, info, me, LEASE_S_MAX)
            raise_refusal(reply)
            if not reply.ready:
                return None
        return Passes(session, info, graph, at=places)

    return load


class SmallModel:
    """Guesses for one text at a time. Lives on an asyncio loop.

    Args:
        name: for the log.
        load: called now and then, so that it answers; see `in_own_node`.
    """

    def __init__(self, name: str, load: Load) -> None:
        self._name, self._load = name, load
        self._reader: TextSession | None = None  # None: it does not answer now
        self._turn = asyncio.Lock()  # to read
        self._context = 0
        self._load_at = 0.0
        self._problem = ""
        self._is_wanted = False
        self._text, self._sampler = np.empty(0, np.int64), Sampler(Sampling())
        self._preparing: asyncio.Task[None] | None = None
        self._tasks = TaskSet("guesses of a small model")

    def follow(self, text: Array) -> bool:
        """Whether it can go on with a text now; if not, it prepares for that meanwhile."""
        self._is_wanted = True
        if self._preparing is not None and not self._preparing.done():
            return False
        if loop_time() >= self._load_at:
            self._preparing = self._tasks.spawn(self._keep_loaded())
        elif self._reader is not None:
            if len(text) - self._reader.shared(self._end_of(text)) <= BEHIND_MAX:
                return True
            self._preparing = self._tasks.spawn(self._catch_up(text))
        return False

    def rest(self) -> None:
        """The text has ended."""
        self._is_wanted, self._text = False, self._text[:0]

    async def guess(self, sampler: Sampler, text: Array, count: int) -> Array:
        """The next tokens, as `sampler` would choose them; fewer if it fails.

        While these are checked it writes on, as if they were right.
        """
        begin, end = len(text), len(text) + count
        if not np.array_equal(self._text[:begin], text):
            self._text, self._sampler = text, sampler.copy()
        await self._write(end)
        self._tasks.spawn(self._write(end + count + 1))
        return self._text[begin:end]

    async def _write(self, end: int) -> None:
        """Goes on until the text has so many tokens."""
        while True:
            async with self._turn:
                text, sampler = self._text, self._sampler
                if len(text) >= end or not self._is_wanted:
                    return
                found = await self._read(text, GUESS_S, Writing(sampler, end - len(text)))
                if found is None:
                    return
                if text is self._text:  # and not another one by now
                    self._text = np.append(text, sampler.choose(found))

    async def _catch_up(self, text: Array) -> None:
        async with self._turn:
            await self._read(text, TOKEN_GIVE_UP_S)

    async def _read(
        self, text: Array, limit_s: float, writing: Writing | None = None
    ) -> Array | None:
        """See `TextSession.read`; None: it failed."""
        if self._reader is None:
            return None
        try:
            async with asyncio.timeout(limit_s):
                return await self._reader.read(
                    self._end_of(text), WORDS, ahead=False, writing=writing
                )
        except (P2PNetError, TimeoutError) as error:
            self._failed(str(error) or f"it took longer than {limit_s:g} s")
            return None

    def _end_of(self, text: Array) -> Array:
        """What it can read of a text; this begins at the same place for many tokens."""
        half = max(1, self._context // 2)
        return text[max(0, -((self._context - len(text)) // half)) * half :]

    async def _keep_loaded(self) -> None:
        self._load_at = loop_time() + LOADING_S
        try:
            passes = await self._load()
        except P2PNetError as error:
            self._failed(str(error))
            return
        if passes is not None:
            if self._reader is None:
                self._context = passes.graph.context_tokens
                self._reader = TextSession(passes, together=True)
            self._load_at = loop_time() + LEASE_S_MAX / 2

    def _failed(self, why: str) -> None:
        """Texts go on without its guesses, until it is loaded again."""
        self._reader, self._load_at = None, loop_time() + FAILED_S
        if why != self._problem and self._is_wanted:
            self._problem = why
            logger.warning("texts are written without guesses of %s: %s", self._name, why)
