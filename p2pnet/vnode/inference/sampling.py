"""Samples the next token from a model's logits. Sans-I/O.

The parameters and their ranges are those of OpenAI's API.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from p2pnet.data.corpora import sample_token
from p2pnet.errors import UsageError
from p2pnet.hops.tensors import Array
from p2pnet.v1 import vnode_pb2

TEMPERATURE_MAX = REPETITION_MAX = 100.0
TOP_LOGPROBS_MAX = 20
STOPS_MAX = 16
_SUPPRESSED_LOGIT = -1e30  # finite, since a grammar may allow no other token
_RNG_BYTES = 16  # of PCG64's state, and of its increment


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """Sampling parameters.

    Attributes:
        tokens: the maximum number of tokens to generate.
        temperature: 0: greedy; 1: the model's own distribution.
        top_k: sample among the k likeliest tokens; 0: among all.
        top_p: nucleus sampling: among the likeliest tokens with this total probability.
        min_p: among the tokens with at least this share of the likeliest one's probability.
        presence, frequency: penalties subtracted from the logits of tokens already in the reply,
            once and per occurrence.
        repetition: the penalty for tokens in the prompt or reply (Keskar et al., "CTRL", 2019).
            Positive logits are divided by it and negative ones multiplied; 1: none.
        bias: the logit bias, by token.
        suppressed: tokens that are not sampled.
        stops: stop sequences, which are not part of the reply.
        form: the grammar for constrained decoding (`constrained_decoding.py`); "": none.
    """

    tokens: int = 1_000_000
    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0
    presence: float = 0.0
    frequency: float = 0.0
    repetition: float = 1.0
    bias: Mapping[int, float] = field(default_factory=dict)
    suppressed: Sequence[int] = ()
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
        if not 0.0 <= self.min_p <= 1.0:
            raise UsageError(f"min_p must be 0 to 1, not {self.min_p}")
        if not (abs(self.presence) <= 2.0 and abs(self.frequency) <= 2.0):
            raise UsageError("presence and frequency penalties must be -2 to 2")
        if not 0.0 < self.repetition <= REPETITION_MAX:
            raise UsageError(
                f"the repetition penalty must be above 0 and at most {REPETITION_MAX:g}, not "
                f"{self.repetition}"
            )
        if len(self.stops) > STOPS_MAX or "" in self.stops:
            raise UsageError(f"give at most {STOPS_MAX} stop sequences, none of them empty")


class TokenConstraint(Protocol):
    """Restricts which tokens may follow, as a grammar does."""

    def allowed(self, logits: Array) -> Array:
        """The logits, with -inf for the tokens that are not allowed next."""

    def add(self, token: int) -> None:
        """Advances by a sampled token."""


class Sampler:
    """Samples one reply's tokens in turn. The same logits and seed give the same tokens.

    Args:
        prompt: the tokens before the reply, for the repetition penalty.
        matcher: applies the grammar.
    """

    def __init__(
        self, sampling: Sampling, prompt: Iterable[int] = (), matcher: TokenConstraint | None = None
    ) -> None:
        self._sampling, self._matcher = sampling, matcher
        self._bit_generator = np.random.PCG64(sampling.seed)  # one draw per token
        self._rng = np.random.Generator(self._bit_generator)
        self._counts: dict[int, int] = {}  # by token in the reply
        self._seen = {int(token) for token in prompt} if sampling.repetition != 1.0 else set()
        self._suppressed = np.array(sampling.suppressed, np.int64)

    def copy(self) -> Sampler:
        """A copy in the same state, without the grammar."""
        twin = Sampler(self._sampling)
        twin._bit_generator.state = self._bit_generator.state
        twin._counts, twin._seen = dict(self._counts), set(self._seen)
        return twin

    def to_proto(self, tokens: int, ends: Collection[int] = ()) -> vnode_pb2.Generation:
        """Serializes the state, except bias and grammar, for a host to sample `tokens` tokens."""
        params, state = self._sampling, self._bit_generator.state["state"]
        return vnode_pb2.Generation(
            tokens=tokens, stop_tokens=ends, temperature=params.temperature,
            top_k=min(params.top_k, 2**31), top_p=params.top_p, presence=params.presence,
            frequency=params.frequency, repetition=params.repetition,
            rng_state=state["state"].to_bytes(_RNG_BYTES) + state["inc"].to_bytes(_RNG_BYTES),
            seen=self._seen, token_counts=self._counts, min_p=params.min_p,
            suppressed=params.suppressed,
        )  # fmt: skip

    @staticmethod
    def from_proto(proto: vnode_pb2.Generation, vocab_size: int) -> Sampler:
        """Restores a sampler from `to_proto`; raises UsageError."""
        sampling = Sampling(
            tokens=proto.tokens, temperature=proto.temperature, top_k=proto.top_k,
            top_p=proto.top_p, presence=proto.presence, frequency=proto.frequency,
            repetition=proto.repetition, min_p=proto.min_p, suppressed=tuple(proto.suppressed),
        )  # fmt: skip
        sampling.check()
        if len(proto.rng_state) != 2 * _RNG_BYTES or not proto.rng_state[-1] % 2:
            raise UsageError("the sampler's random state is not a PCG64 state")
        if max(map(len, (proto.stop_tokens, proto.seen, proto.suppressed))) > vocab_size or any(
            token >= vocab_size for token in proto.token_counts
        ):
            raise UsageError(
                f"the sampler's state has tokens beyond the {vocab_size} of this model"
            )
        sampler = Sampler(sampling, proto.seen)
        state, inc = map(
            int.from_bytes, (proto.rng_state[:_RNG_BYTES], proto.rng_state[_RNG_BYTES:])
        )
        generator = sampler._bit_generator
        generator.state = {**generator.state, "state": {"state": state, "inc": inc}}
        sampler._counts = dict(proto.token_counts)
        return sampler

    def choose(self, logits: Array) -> int:
        """Samples from logits. A scalar is a token that a host sampled, and is only recorded."""
        if not logits.ndim:
            self._bit_generator.advance(1)
            return self._record(int(logits))
        params = self._sampling
        if params.bias or params.suppressed or self._counts or self._seen:
            logits = logits.copy()
            seen = np.array([token for token in self._seen if token < len(logits)], np.int64)
            factors = np.where(logits[seen] < 0, params.repetition, 1 / params.repetition)
            logits[seen] *= factors.astype(logits.dtype)
            for token, added in params.bias.items():
                if 0 <= token < len(logits):
                    logits[token] += added
            for token, times in self._counts.items():
                logits[token] -= params.presence + times * params.frequency
            logits[self._suppressed[self._suppressed < len(logits)]] = _SUPPRESSED_LOGIT
        if self._matcher:
            logits = self._matcher.allowed(logits)
        return self._record(
            sample_token(
                logits, self._rng, params.temperature, params.top_k, params.top_p, params.min_p
            )
        )

    def _record(self, token: int) -> int:
        params = self._sampling
        if params.presence or params.frequency:
            self._counts[token] = self._counts.get(token, 0) + 1
        if params.repetition != 1.0:
            self._seen.add(token)
        if self._matcher:
            self._matcher.add(token)
        return token
