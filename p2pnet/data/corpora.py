"""Text data for byte-level language models, and token sampling. Part of the public API.

Tokens are the bytes of UTF-8, 0 to 255, so there is no vocabulary to download. `x` is a piece of
the text, and `y` is the same piece shifted by one byte, for next-token prediction.
"""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.data.columns import Array
from p2pnet.data.files import read_text
from p2pnet.errors import UsageError

BYTE_TOKENS = 256
SORTED_MAX = 1024  # tokens
_COLD = 1e-30  # lower temperatures count as 0
LOGIT_GAP = 60.0  # tokens this far below the top logit have negligible probability


def encode(text: str) -> Array:
    """The tokens of a text, int64 [n]; lone surrogates become question marks."""
    return np.frombuffer(text.encode("utf-8", "replace"), np.uint8).astype(np.int64)


def decode(tokens: Array) -> str:
    """The text of tokens, int64 [n]; invalid UTF-8 becomes U+FFFD."""
    return bytes(tokens.astype(np.uint8)).decode("utf-8", "replace")


class Decoder:
    """Decodes tokens one by one; an incomplete character is kept until the rest arrives."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def feed(self, token: int) -> str:
        """The characters that this token completes, often none or one."""
        return self._decoder.decode(bytes([token]))

    def finish(self) -> str:
        """The rest: U+FFFD if the last character is incomplete."""
        return self._decoder.decode(b"", final=True)


REFERENCE = "python-reference:"
CORPUS_SPLITS = ("train", "test")
TEXT_PREFIX = "text:"
TEXT_BYTES_MAX = 1 << 30
TRAIN_SHARE = 0.9  # of the reference, from its beginning; the rest is for testing


def is_text(ref: str) -> bool:
    """Whether `ref` is for `open_text`."""
    return ref.startswith((TEXT_PREFIX, REFERENCE))


def open_text(ref: str, dtype: type[np.integer[Any]] = np.int64) -> Array:
    """Returns a text's tokens [n]: its UTF-8 bytes. As np.uint8 they take an eighth of the memory.

    `ref` is text:FILE, python-reference:train or python-reference:test. The last two are the first
    nine tenths and the last tenth of the language reference that comes with Python (about 700 KB).

    Raises:
        UsageError: there is no such text.
    """
    if ref.startswith(TEXT_PREFIX):
        path = Path(ref.removeprefix(TEXT_PREFIX)).expanduser()
        data = read_text(path, TEXT_BYTES_MAX).encode()
        return np.frombuffer(data, np.uint8).astype(dtype, copy=False)
    part = ref.removeprefix(REFERENCE)
    if not ref.startswith(REFERENCE) or part not in CORPUS_SPLITS:
        raise UsageError(
            f"{ref!r} is not a text: use text:FILE, {REFERENCE}train or {REFERENCE}test"
        )
    from pydoc_data.topics import topics

    tokens = encode("\n".join(topics[topic] for topic in sorted(topics)))
    end = int(TRAIN_SHARE * len(tokens))
    return (tokens[:end] if part == CORPUS_SPLITS[0] else tokens[end:]).astype(dtype, copy=False)


def samples(tokens: Array, length: int) -> tuple[Array, Array]:
    """Consecutive pieces of a text: `x` and `y`, int64 [n, length]. The incomplete rest is dropped.

    Raises:
        UsageError: the text is too short for one piece.
    """
    return pieces(tokens[:-1], tokens[1:], length, len(tokens))


def pieces(x: Array, y: Array, length: int, text_bytes: int) -> tuple[Array, Array]:
    """Cuts a text's tokens and their targets [n] as `samples` does. Raises the same error."""
    count = len(x) // length
    if count < 1:
        raise UsageError(
            f"a text of {text_bytes} bytes is too short: this network needs at least {length} + 1"
        )
    end = count * length
    return x[:end].reshape(count, length), y[:end].reshape(count, length)


def sample_token(
    logits: Array,
    rng: np.random.Generator,
    temperature: float,
    top_k: int,
    top_p: float = 1.0,
    min_p: float = 0.0,
) -> int:
    """Samples the next token from the softmax of its logits [tokens], divided by the temperature.

    Temperature 0 picks the likeliest token. `top_k`: sample only among the k likeliest ones
    (Fan et al., ACL 2018); 0: among all. `top_p`: only among the likeliest ones that together
    have this probability (Holtzman et al., ICLR 2020). `min_p`: only among those with at least this
    share of the likeliest one's probability (Nguyen et al., ICLR 2025).
    """
    if temperature < _COLD or not logits.max() < np.inf:  # the softmax would be NaN
        return int(logits.argmax())
    order = _likeliest(logits, temperature, top_k, top_p)
    scaled = logits[order].astype(np.float64) / temperature
    weights = np.exp(scaled - scaled.max())
    sums = np.cumsum(weights)
    count = int(np.searchsorted(sums, top_p * sums[-1])) + 1 if top_p < 1.0 else len(order)
    if min_p:  # after top_p, as in transformers
        weights[weights < min_p] = 0.0
        sums = np.cumsum(weights)
    if len(logits) <= SORTED_MAX:
        return int(order[np.searchsorted(sums, rng.random() * sums[count - 1], side="right")])
    # The Gumbel-max trick gives each token its own noise. A draft model that uses the same seed
    # then agrees with the target model far more often (Daliri et al., "Coupling without
    # Communication and Drafter-Invariant Speculative Decoding", 2024).
    order, weights = order[:count], weights[:count]
    times = np.random.default_rng(rng.integers(1 << 63)).standard_exponential(order.max() + 1)
    return int(order[(weights / times[order]).argmax()])


def _likeliest(logits: Array, temperature: float, top_k: int, top_p: float) -> Array:
    """Returns the candidate tokens, sorted by probability if `top_k` or `top_p` applies."""
    if len(logits) <= SORTED_MAX:
        return np.argsort(-logits, kind="stable")[: top_k or None]
    # Sorting a large vocabulary for each token is too slow, so drop negligible tokens first.
    found = np.flatnonzero(logits >= logits.max() - LOGIT_GAP * temperature)
    if top_k or top_p < 1.0:
        found = found[np.argsort(-logits[found], kind="stable")[: top_k or None]]
    return found
