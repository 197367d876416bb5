"""What the language-model feature adds to `AsyncNetwork` (docs/language.md)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from p2pnet.client.networks import NetworkInfo
from p2pnet.client.weights import Exported
from p2pnet.graph.adapters import Adaptation


class Tokenizer(Protocol):
    """A language model's tokenizer."""

    def encode(self, text: str, limit: int | None = None) -> list[int]:
        """Tokenizes a prompt.

        Raises:
            TooLongError: it has more than `limit` tokens. A huge text is not tokenized to its end.
        """

    def spell(self, token: int) -> bytes:
        """Returns a token's UTF-8 bytes, which may be only part of a character."""


class Writer(Protocol):
    """A network's text generator. `context` is the model's context length in tokens."""

    context: int


class LanguageModel(ABC):
    """Text generation, checkpoints and LoRA adapters for one network."""

    @abstractmethod
    def generate(
        self,
        prompt: str,
        *,
        tokens: int = 100,
        temperature: float = 1.0,
        top_k: int = 0,
        seed: int = 0,
    ) -> AsyncGenerator[str, None]:
        """Continues a prompt for up to `tokens` tokens, and yields the text as it is generated.

        The same weights, prompt and seed give the same text. When the text outgrows the model's
        context, its second half becomes the new context. A network that was trained from scratch
        here uses UTF-8 bytes as tokens.

        Args:
            temperature: 0 for greedy decoding, 1 to sample from the model's own distribution.
            top_k: sample only from the k most likely tokens; 0 for no limit.

        Raises:
            UsageError: the network is not a language model.
        """

    @abstractmethod
    def chat(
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
        """Yields the model's reply in a conversation as it is generated.

        Args:
            messages: one user message, or the conversation so far:
                `[{"role": "user", "content": "Hello"}, ...]`.
            tokens: the maximum length of the reply.
            temperature, top_p, top_k: sampling parameters. They default to the checkpoint's
                generation_config.json, or else to 0.7, 1 and 0 (no limit).
            stop: strings that end the reply.
            seed: the random seed for sampling.
            tools: functions that the model may call, in the format of OpenAI's API.

        Raises:
            UsageError: the network has no chat template, or the conversation is too long.
        """

    @abstractmethod
    async def tokenizer(self) -> Tokenizer:
        """Returns the network's tokenizer; raises NotFoundError if no peer has its files."""

    @abstractmethod
    async def writer(self) -> Writer:
        """Returns the generator behind `chat`, which reuses KV caches for shared prefixes."""

    @abstractmethod
    async def export_checkpoint(
        self,
        path: Path,
        step: int | None,
        merge: bool,
        weights: str,
        progress: Callable[[int, int], object],
    ) -> Exported:
        """Writes what transformers, peft or llama.cpp can load; see `AsyncNetwork.export`."""

    @abstractmethod
    async def submit_merged(
        self, name: str, step: int | None, weights: str, progress: Callable[[int, int], object]
    ) -> NetworkInfo:
        """Submits a frozen network with the merged weights; see `AsyncNetwork.merge`."""

    @abstractmethod
    async def submit_adapter(
        self, settings: Adaptation, path: str | Path, chat_template: str = ""
    ) -> NetworkInfo:
        """Finds or submits a LoRA adapter of the network; see `AsyncNetwork.adapter`."""
