"""Reads a checkpoint's defaults for sampling and pooling."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

logger = logging.getLogger(__name__)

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
    "temperature": "temperature", "top_p": "top_p", "top_k": "top_k",
    "repetition_penalty": "repetition",
}  # fmt: skip
_UNSUPPORTED_KEYS = (
    "min_p", "no_repeat_ngram_size", "bad_words_ids", "suppress_tokens", "begin_suppress_tokens",
    "sequence_bias", "penalty_alpha", "forced_eos_token_id",
)  # fmt: skip


def sampling_defaults(given: Mapping[str, Any]) -> Mapping[str, float]:
    """A generation config's default sampling parameters, as fields of `Sampling`."""
    found = {
        field: given[key]
        for key, field in GENERATION_KEYS.items()
        if type(given.get(key)) in (int, float)
    }
    return found | ({"temperature": 0.0} if given.get("do_sample") is False else {})


def warn_of_unsupported(given: Mapping[str, Any]) -> None:
    """Logs the settings of a generation config that are ignored."""
    if ignored := [f"{key}={given[key]}" for key in _UNSUPPORTED_KEYS if given.get(key)]:
        logger.warning(
            "the model's generation config sets %s, which p2pnet ignores: replies may "
            "differ from those of transformers",
            " and ".join(ignored),
        )


def pooling_of(settings: Mapping[str, Any]) -> str:
    """The pooling mode named in `1_Pooling/config.json`; "mean" if there is none."""
    given = settings.get("pooling_mode")
    if given is None:  # before sentence-transformers 5.3
        given = [name for name, on in settings.items() if "mode" in name and on is True] or MEAN
    return given if isinstance(given, str) else " and ".join(map(str, given))
