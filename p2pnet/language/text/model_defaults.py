"""Reads a checkpoint's defaults for sampling and pooling."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

MEAN, LAST, FIRST = "mean", "last", "first"
POOLINGS = {
    "pooling_mode_mean_tokens": MEAN,
    "pooling_mode_mean_sqrt_len_tokens": MEAN,  # the same after normalization
    "pooling_mode_lasttoken": LAST,
    "pooling_mode_cls_token": FIRST,
    # the names in sentence-transformers 5
    "mean": MEAN,
    "mean_sqrt_len_tokens": MEAN,
    "lasttoken": LAST,
    "cls": FIRST,
}
GENERATION_KEYS = {  # generation_config.json's keys and `Sampling`'s fields
    "temperature": "temperature", "top_p": "top_p", "top_k": "top_k", "min_p": "min_p",
    "repetition_penalty": "repetition",
}  # fmt: skip


def sampling_defaults(given: Mapping[str, Any]) -> Mapping[str, float]:
    """A generation config's default sampling parameters, as fields of `Sampling`."""
    found = {
        field: given[key]
        for key, field in GENERATION_KEYS.items()
        if type(given.get(key)) in (int, float)
    }
    return found | ({"temperature": 0.0} if given.get("do_sample") is False else {})


def suppressed_tokens(given: Mapping[str, Any]) -> tuple[int, ...]:
    """The tokens that a generation config forbids, also as bad words of one token."""
    tokens, words = (given.get(key) for key in ("suppress_tokens", "bad_words_ids"))
    found = list(tokens) if isinstance(tokens, list) else []
    if isinstance(words, list):
        ends = given.get("eos_token_id")
        ends = ends if isinstance(ends, list) else [ends]  # transformers does not count them as bad
        singles = [word[0] for word in words if isinstance(word, list) and len(word) == 1]
        found += [token for token in singles if token not in ends]
    return tuple(sorted({token for token in found if type(token) is int and 0 <= token < 2**32}))


def pooling_of(settings: Mapping[str, Any]) -> str:
    """The pooling mode named in `1_Pooling/config.json`; "mean" if there is none."""
    given = settings.get("pooling_mode")
    if given is None:  # before sentence-transformers 5.3
        given = [name for name, on in settings.items() if "mode" in name and on is True] or MEAN
    return given if isinstance(given, str) else " and ".join(map(str, given))
