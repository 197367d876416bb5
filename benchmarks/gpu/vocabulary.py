"""A generated tokenizer with a chat template, in which each of `WORDS` is one token.

The tokens of conversations have the same ids in a vocabulary of any size.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

PADDING, START, END = _SPECIAL = "<|endoftext|>", "<|im_start|>", "<|im_end|>"
PADDING_ID, END_ID = _SPECIAL.index(PADDING), _SPECIAL.index(END)
SIZE_MIN = 1024
_SPACE = "Ġ"  # as a byte-level vocabulary spells it
_TEMPLATE = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message['role'] + '\\n' + message['content'] + '<|im_end|>\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)


def _all_words() -> Iterator[str]:
    syllables = map("".join, itertools.product("bdfghklmnprstvz", "aeiou"))
    return map("".join, itertools.product(syllables, repeat=3))


WORDS = list(itertools.islice(_all_words(), 360))


def build_tokenizer(size: int = SIZE_MIN) -> Tokenizer:
    """Byte-level BPE that spells any other word in single bytes."""
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokens = [*_SPECIAL, *letters, "system", "user", "assistant", *WORDS]
    tokens += [_SPACE + word for word in itertools.islice(_all_words(), size - len(tokens))]
    ids = {token: number for number, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(ids, [], ignore_merges=True))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(list(_SPECIAL))
    return tokenizer


def write_tokenizer(size: int, directory: Path) -> None:
    """Writes the tokenizer's files into a checkpoint's directory."""
    build_tokenizer(size).save(str(directory / "tokenizer.json"))
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": END,
        "pad_token": PADDING,
        "chat_template": _TEMPLATE,
    }
    (directory / "tokenizer_config.json").write_text(json.dumps(settings))
