"""Stand-ins for chat models, with scripted replies."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
from chat_models import ALTERNATING, tokenizer_with
from record_samples import encoded
from scripted_model import END
from template_shapes import Shape, files_with

from p2pnet.data.token_samples import Sample
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.vnode.inference.sampling import Sampling


class FakeNetwork:
    """Ends each reply as the question says."""

    info = SimpleNamespace(network_id="id", charter="")
    graph = SimpleNamespace(context_tokens=999)

    def who_answers(self):
        return ""

    def tokenizer(self):
        return tokenizer_with(ALTERNATING)

    def chat(self, messages, on_finish, **sampling):
        yield "At"
        if (ending := messages[-1]["content"]) == "Ctrl-C":
            raise KeyboardInterrupt
        on_finish(ending)


class Reasoner:
    """Stands in for a large `ChatModel` that reasons at length, unless its prompt ends that."""

    def __init__(self, shape: Shape, answer: Callable[[str], str] = lambda prompt: "Yes") -> None:
        self.chat = ChatFormat.of(PretrainedTokenizer(files_with(shape)))
        nodes = [SimpleNamespace(param_shapes={"weight": (8_000_000_000,)})]
        self.graph = SimpleNamespace(name="model", nodes=nodes)
        self.replies = ReplyCache()
        self._shape, self._answer = shape, answer

    def examples(self, *conversations: Any) -> list[Example]:
        samples, _ = encoded(self.chat.tokenizer, *({"messages": each} for each in conversations))
        return self.chat.examples(Sample(np.array(s.tokens), np.array(s.mask)) for s in samples)

    async def write(self, prompt: list[int], sampling: Sampling, is_enough: Any = None) -> Any:
        turn = self.chat.spelled(prompt).rpartition(self.chat.opening)[2]
        opening, closing = self._shape.reasoning
        if self.chat.closing not in turn:
            text = f" pier {sampling.seed % 999}?"
        elif closing in turn:
            text = self._answer(turn) + END
        else:
            text = opening * (opening not in turn) + "Hmm. " * 20
        tokens = self.chat.tokenizer.encode_rendered(text)[: sampling.tokens]
        starts = (tokens[: count + 1] for count in range(len(tokens)))
        return next(filter(is_enough, starts), tokens) if is_enough else tokens

    def can_read(self, example: Example) -> bool:
        return True

    async def scores(self, example: Example) -> Any:
        """Predicts each token, except that it expects 4 for 6."""
        four, six = self.chat.tokenizer.encode("46")
        return np.array([(0.0, four if token == six else token) for token in example.reply])
