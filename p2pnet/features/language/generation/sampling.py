"""Chooses the next token from a model's logits. Pure.

The terms and their ranges are those of OpenAI's API.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.data.corpora import sample_token
from p2pnet.errors import UsageError
from p2pnet.v1 import vnode_pb2

if TYPE_CHECKING:
    from p2pnet.features.language.generation.constrained_decoding import Guide

Array = np.ndarray[Any, np.dtype[Any]]

TEMPERATURE_MAX = REPETITION_MAX = 100.0
SHOWN_MAX = 20  # likeliest tokens
STOPS_MAX = 16
_LUCK_BYTES = 16  # of each of the two numbers of PCG64


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """How an answer is chosen.

    Attributes:
        tokens: the most tokens to add.
        temperature: 0: always the likeliest token; 1: the model's own probabilities.
        top_k: choose among so many likeliest tokens; 0: among all.
        top_p: choose among the likeliest tokens that together have this probability.
        presence, frequency: subtracted from the logits of tokens that the answer has already,
            once and for each time.
        repetition: by which the logits of tokens are divided, or multiplied if they are below 0,
            that the prompt or the answer has already (Keskar et al., "CTRL", 2019); 1: by nothing.
        bias: added to the logits of tokens.
        stops: texts at which the answer ends; they are not part of it.
        form: the only form that the answer may have (see `forms`); "": any.
    """

    tokens: int = 1_000_000
    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    presence: float = 0.0
    frequency: float = 0.0
    repetition: float = 1.0
    bias: Mapping[int, float] = field(default_factory=dict)
    stops: Sequence[str] = ()
    form: str = ""
    seed: int = 0

    def check(self) -> None:
        """Raises UsageError for a value out of range."""
        if not 0 < self.tokens <= 1_000_000:
            raise UsageError(f"cannot generate {self.tokens} tokens: use 1 to 1000000")
        if not 0.0 <= self.temperature <= TEMPERATURE_MAX or self.top_k < 0:
            raise UsageError("the temperature must be 0 to 100, and top-k 0 (all) or more")
        if not 0.0 < self.top_p <= 1.0:
            raise UsageError(f"top_p must be above 0 and at most 1, not {self.top_p}")
        if not (abs(self.presence) <= 2.0 and abs(self.frequency) <= 2.0):
            raise UsageError("presence and frequency penalties must be -2 to 2")
        if not 0.0 < self.repetition <= REPETITION_MAX:
            raise UsageError(
                f"the repetition penalty must be above 0 and at most {REPETITION_MAX:g}, not "
                f"{self.repetition}"
            )
        if len(self.stops) > STOPS_MAX or "" in self.stops:
            raise UsageError(f"an answer has at most {STOPS_MAX} stop texts, none of them empty")


class Sampler:
    """Chooses an answer's tokens one after another; the same logits and seed give the same.

    Args:
        prompt: the tokens before the answer.
        guide: knows the form that the answer must have.
    """

    def __init__(
        self, sampling: Sampling, prompt: Iterable[int] = (), guide: Guide | None = None
    ) -> None:
        self._sampling, self._guide = sampling, guide
        self._luck = np.random.PCG64(sampling.seed)  # a token takes one of its numbers
        self._rng = np.random.Generator(self._luck)
        self._times: dict[int, int] = {}  # of tokens in the answer
        self._seen = {int(token) for token in prompt} if sampling.repetition != 1.0 else set()

    def copy(self) -> Sampler:
        """One that goes on as this one would, but keeps to no form."""
        twin = Sampler(self._sampling)
        twin._luck.state = self._luck.state
        twin._times, twin._seen = dict(self._times), set(self._seen)
        return twin

    def told(self, tokens: int, ends: Collection[int] = ()) -> vnode_pb2.Writing:
        """What a host needs to choose so many tokens in its place, but for a bias and a form."""
        chosen, luck = self._sampling, self._luck.state["state"]
        return vnode_pb2.Writing(
            tokens=tokens, ends=ends, temperature=chosen.temperature,
            top_k=min(chosen.top_k, 2**31), top_p=chosen.top_p, presence=chosen.presence,
            frequency=chosen.frequency, repetition=chosen.repetition,
            luck=luck["state"].to_bytes(_LUCK_BYTES) + luck["inc"].to_bytes(_LUCK_BYTES),
            seen=self._seen, times=self._times,
        )  # fmt: skip

    @staticmethod
    def of(told: vnode_pb2.Writing, words: int) -> Sampler:
        """The reverse of `told`, for a vocabulary of so many; raises UsageError."""
        sampling = Sampling(
            tokens=told.tokens, temperature=told.temperature, top_k=told.top_k, top_p=told.top_p,
            presence=told.presence, frequency=told.frequency, repetition=told.repetition,
        )  # fmt: skip
        sampling.check()
        if len(told.luck) != 2 * _LUCK_BYTES or not told.luck[-1] % 2:
            raise UsageError("the random numbers for a text are not those of PCG64")
        if max(map(len, (told.ends, told.seen))) > words or any(it >= words for it in told.times):
            raise UsageError(f"a text has other tokens than the {words} of this model")
        made = Sampler(sampling, told.seen)
        state, inc = map(int.from_bytes, (told.luck[:_LUCK_BYTES], told.luck[_LUCK_BYTES:]))
        made._luck.state = {**made._luck.state, "state": {"state": state, "inc": inc}}
        made._times = dict(told.times)
        return made

    def choose(self, logits: Array) -> int:
        """The next token, for logits [tokens]; or the token [] that a host chose in its place."""
        if not logits.ndim:
            self._luck.advance(1)
            return self._noted(int(logits))
        chosen = self._sampling
        if chosen.bias or self._times or self._seen:
            logits = logits.copy()
            seen = np.array([it for it in self._seen if it < len(logits)], np.int64)
            factors = np.where(logits[seen] < 0, chosen.repetition, 1 / chosen.repetition)
            logits[seen] *= factors.astype(logits.dtype)
            for token, added in chosen.bias.items():
                if 0 <= token < len(logits):
                    logits[token] += added
            for token, times in self._times.items():
                logits[token] -= chosen.presence + times * chosen.frequency
        if self._guide:
            logits = self._guide.allowed(logits)
        return self._noted(
            sample_token(logits, self._rng, chosen.temperature, chosen.top_k, chosen.top_p)
        )

    def _noted(self, token: int) -> int:
        chosen = self._sampling
        if chosen.presence or chosen.frequency:
            self._times[token] = self._times.get(token, 0) + 1
        if chosen.repetition != 1.0:
            self._seen.add(token)
        if self._guide:
            self._guide.add(token)
        return token
