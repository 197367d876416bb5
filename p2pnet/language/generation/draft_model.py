"""The draft model for speculative decoding (`speculative_decoding.py`).

It is an ordinary network, which the user's own node serves: draft tokens that had to cross the
network would save nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import numpy as np

from p2pnet.base.driver import TaskSet, loop_time
from p2pnet.client.inference.own_node import load_here
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.hops.tensors import Array
from p2pnet.language.generation.prefill_decode import TOKEN_GIVE_UP_S, TextSession, Writing
from p2pnet.language.generation.speculative_decoding import DRAFT_TOKENS_MAX
from p2pnet.language.import_export import tokenizer_of
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.vnode.inference.sampling import Sampler, Sampling
from p2pnet.vnode.inference.serving import SERVING_LEASE_S_MAX
from p2pnet.vnode.inference.top_logits import TopLogits

LOAD_POLL_S = 0.5  # between polls while the node loads the model
DRAFT_RETRY_S = 30.0  # before retrying after a failure
DRAFT_S = 2.0  # a draft that takes longer is useless
_TOP_LOGITS = TopLogits(top_k=256)  # the draft model samples among these
BEHIND_MAX = 2 * DRAFT_TOKENS_MAX  # tokens that it may prefill while drafting

Load = Callable[[], Awaitable[InferenceRouter | None]]

logger = logging.getLogger(__name__)


async def find_draft_model(
    session: Session, name: str, tokenizer: Tokenizer
) -> tuple[NetworkInfo, CompiledGraph]:
    """Looks up a draft model, and checks that it has this tokenizer.

    Raises:
        NotFoundError: there is no network of that name.
        UsageError: its vocabulary differs.
    """
    info = await session.find(name)
    graph = from_json((await session.status(info)).graph)
    other = await tokenizer_of(session, graph)
    if await asyncio.to_thread(lambda: other.words() != tokenizer.words()):
        raise UsageError(
            f"{name} cannot be this model's draft model, as its tokenizer differs: name a smaller "
            "model of the same family"
        )
    return info, graph


def serve_locally(session: Session, name: str, tokenizer: Tokenizer) -> Load:
    """A function that makes the user's own node serve a network for another SERVING_LEASE_S_MAX.

    That function returns the route to the network, or None while it is still loading.
    """
    found: tuple[NetworkInfo, CompiledGraph] | None = None

    async def load() -> InferenceRouter | None:
        nonlocal found
        found = info, graph = found or await find_draft_model(session, name, tokenizer)
        places = await load_here(session, info)
        return None if places is None else InferenceRouter(session, info, graph, at=places)

    return load


class DraftModel:
    """Drafts tokens for one sequence at a time. Runs on an asyncio loop.

    Args:
        name: the network's name, for log messages.
        load: called periodically to keep the model served; see `serve_locally`.
    """

    def __init__(self, name: str, load: Load) -> None:
        self._name, self._load = name, load
        self._session: TextSession | None = None  # None while the model is unavailable
        self._lock = asyncio.Lock()  # guards the session
        self._context = 0
        self._load_at = 0.0
        self._problem = ""
        self._is_wanted = False
        self._text, self._sampler = np.empty(0, np.int64), Sampler(Sampling())
        self._preparing: asyncio.Task[None] | None = None
        self._tasks = TaskSet("draft model")

    def follow(self, text: Array) -> bool:
        """Whether it can draft for this text. If not, it loads or prefills in the background."""
        self._is_wanted = True
        if self._preparing is not None and not self._preparing.done():
            return False
        if loop_time() >= self._load_at:
            self._preparing = self._tasks.spawn(self._keep_loaded())
        elif self._session is not None:
            if len(text) - self._session.shared(self._tail(text)) <= BEHIND_MAX:
                return True
            self._preparing = self._tasks.spawn(self._catch_up(text))
        return False

    def rest(self) -> None:
        """Stops drafting, as the text has ended."""
        self._is_wanted, self._text = False, self._text[:0]

    async def draft(self, sampler: Sampler, text: Array, count: int) -> Array:
        """Drafts `count` tokens with a copy of `sampler`; fewer on failure.

        While they are verified, it keeps drafting on the assumption that they are accepted.
        """
        begin, end = len(text), len(text) + count
        if not np.array_equal(self._text[:begin], text):
            self._text, self._sampler = text, sampler.copy()
        await self._extend(end)
        self._tasks.spawn(self._extend(end + count + 1))
        return self._text[begin:end]

    async def _extend(self, end: int) -> None:
        """Extends the drafted text to `end` tokens."""
        while True:
            async with self._lock:
                text, sampler = self._text, self._sampler
                if len(text) >= end or not self._is_wanted:
                    return
                found = await self._read(text, DRAFT_S, Writing(sampler, end - len(text)))
                if found is None:
                    return
                if text is self._text:  # unless it was replaced meanwhile
                    self._text = np.append(text, sampler.choose(found))

    async def _catch_up(self, text: Array) -> None:
        async with self._lock:
            await self._read(text, TOKEN_GIVE_UP_S)

    async def _read(
        self, text: Array, limit_s: float, generation: Writing | None = None
    ) -> Array | None:
        """Like `TextSession.read`, but returns None on failure."""
        if self._session is None:
            return None
        try:
            async with asyncio.timeout(limit_s):
                return await self._session.read(
                    self._tail(text), _TOP_LOGITS, ahead=False, generation=generation
                )
        except (P2PNetError, TimeoutError) as error:
            self._failed(str(error) or f"it took longer than {limit_s:g} s")
            return None

    def _tail(self, text: Array) -> Array:
        """The text's tail that fits the context. Its start rarely moves, to keep the KV cache."""
        half = max(1, self._context // 2)
        return text[max(0, -((self._context - len(text)) // half)) * half :]

    async def _keep_loaded(self) -> None:
        self._load_at = loop_time() + LOAD_POLL_S
        try:
            router = await self._load()
        except P2PNetError as error:
            self._failed(str(error))
            return
        if router is not None:
            if self._session is None:
                self._context = router.graph.context_tokens
                self._session = TextSession(router, together=True)
            self._load_at = loop_time() + SERVING_LEASE_S_MAX / 2

    def _failed(self, why: str) -> None:
        """Disables drafting until the model is loaded again."""
        self._session, self._load_at = None, loop_time() + DRAFT_RETRY_S
        if why != self._problem and self._is_wanted:
            self._problem = why
            logger.warning("generating without the draft model %s: %s", self._name, why)
