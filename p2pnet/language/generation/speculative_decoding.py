"""Speculative decoding: decides how many draft tokens hosts verify per round trip. Sans-I/O.

Drafts come from prompt lookup, which copies what followed the last n-gram earlier in the text
(Saxena, "Prompt Lookup Decoding", 2023), or from a draft model (Leviathan et al., "Speculative
Decoding", ICML 2023; `draft_model.py`). The target model alone decides each token, so drafts do not
change the output.

A host that has the whole model saves round trips without drafts, by sampling several tokens itself.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from p2pnet.hops.tensors import Array

DRAFT_TOKENS_MAX = 16
_NGRAM_MIN, _NGRAM_MAX = 3, 32  # the n-gram lengths for prompt lookup
_PROBE_INTERVAL = 24  # round trips between probes, while drafts do not pay off
_PROBE_TOKENS = 2  # the draft tokens of such a probe
_HOST_TOKENS_MAX = 256  # tokens that a host samples per round trip
_HOST_S = 0.1  # the minimum time that it samples; the stream advances at this interval
_LATENCY_FACTOR = 4  # or this multiple of the network latency, if that is longer


class Draft(NamedTuple):
    """Draft tokens; or else how many the draft model should draft, or the host should sample."""

    tokens: Array = np.empty(0, np.int64)
    from_model: int = 0
    written: int = 0


class DraftSource:
    """A source of drafts, with moving averages of its acceptance rate and its time per token."""

    def __init__(self) -> None:
        self._accepted, self._verified = 3.0, 4.0  # tokens after a rejection are not counted
        self._token_s = 0.0  # to draft and verify one more token; 0: unknown
        self._pauses = 0

    def size(self, alone_s: float, gain: float = 1.0) -> tuple[int, float]:
        """The best draft length, and its expected speedup over decoding one token in `alone_s`.

        At an acceptance rate p, n draft tokens yield 1 + p + ... + p^n tokens. A draft must beat
        `gain`, the speedup that is available without it.
        """
        accepted, token_s = self._accepted / self._verified, self._token_s or alone_s / 10
        best, tokens = 0, 1.0
        for count in range(1, DRAFT_TOKENS_MAX + 1):
            tokens += accepted**count
            faster = tokens * alone_s / (alone_s + count * token_s)
            if faster > gain:
                best, gain = count, faster
        if best:
            return best, gain
        self._pauses = (self._pauses + 1) % _PROBE_INTERVAL
        return (0 if self._pauses else _PROBE_TOKENS), gain

    def record(self, drafted: int, accepted: int, more_s: float) -> None:
        """Records how many draft tokens were accepted, and the extra time that they took."""
        self._accepted = 0.8 * self._accepted + accepted
        self._verified = 0.8 * self._verified + min(accepted + 1, drafted)
        self._token_s += (max(more_s, 0.0) / drafted - self._token_s) / (4 if self._token_s else 1)


class HostSampling(DraftSource):
    """Sampling on a host with the whole model: a source whose tokens are always accepted."""

    def size(self, alone_s: float, gain: float = 1.0) -> tuple[int, float]:
        """The tokens to sample after the first; occasionally none, to measure the latency."""
        token_s = min(self._token_s or alone_s, alone_s)
        latency_s = alone_s - token_s
        count = min(
            _HOST_TOKENS_MAX - 1, math.ceil(max(_HOST_S, _LATENCY_FACTOR * latency_s) / token_s)
        )
        gain = (1 + count) * alone_s / (alone_s + count * token_s)
        self._pauses = (self._pauses + 1) % _PROBE_INTERVAL
        return (count if self._pauses else 0), gain


class Speculator:
    """Chooses the source and length of each draft, across the texts of a session."""

    def __init__(self) -> None:
        self._alone_s = 0.0  # the average time for a token without a draft; 0: unknown
        self._lookup, self._model, self._host = DraftSource(), DraftSource(), HostSampling()
        self._last = self._lookup  # the source of the last draft

    def draft(self, text: Array, room: int, *, model: bool = False, host: bool = False) -> Draft:
        """Drafts up to `room` tokens by lookup, unless the draft model or the host is faster."""
        if not self._alone_s:
            return Draft()
        place = _prompt_lookup(text) if room else 0
        written, least = self._host.size(self._alone_s) if host else (0, 1.0)
        size, gain = self._lookup.size(self._alone_s, least) if place else (0, least)
        if model:
            other, better = self._model.size(self._alone_s, least)
            if other and (not size or better > gain):
                self._last = self._model
                return Draft(from_model=min(other, room))
        if not size:
            self._last = self._host
            return Draft(written=written)
        self._last = self._lookup
        # A continuation shorter than the draft is repeated, as the text is in a loop.
        return Draft(np.resize(text[place:], min(size, room)))

    def record(self, drafted: int, accepted: int, took_s: float) -> None:
        """Records how many draft tokens were accepted, and the time with their verification."""
        if drafted:
            self._alone_s = min(self._alone_s, took_s)  # a longer time included queueing
            self._last.record(drafted, accepted, took_s - self._alone_s)
        else:
            self._alone_s += (took_s - self._alone_s) / (4 if self._alone_s else 1)


def _prompt_lookup(text: Array) -> int:
    """The index after the longest earlier match of the text's last tokens; 0: no match."""
    places, matched = np.arange(1, len(text)), 0
    while matched < _NGRAM_MAX:
        longer = places[places > matched]
        longer = longer[text[longer - 1 - matched] == text[-1 - matched]]
        if not len(longer):
            break
        places, matched = longer, matched + 1
    return int(places[-1]) if matched >= _NGRAM_MIN else 0
