"""Generates training data from random words."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tokenizers import Tokenizer

from benchmarks.gpu.vocabulary import END, START, WORDS

Lengths = tuple[int, int]  # the fewest and the most tokens of a conversation

LONG: Lengths = 200, 800
SHORT: Lengths = 24, 36
IGNORED = -100  # the label of a token that is not learned
_TEMPLATE_TOKENS = 9


@dataclass(frozen=True)
class Conversation:
    """One prompt and its reply."""

    prompt: str
    reply: str

    @property
    def tokens(self) -> int:
        """Its length in the chat template, up to the reply's end token."""
        return _TEMPLATE_TOKENS + len(self.prompt.split()) + len(self.reply.split())

    def encode(self, tokenizer: Tokenizer) -> tuple[list[int], list[int]]:
        """Its tokens, and their labels for transformers."""
        prompt = tokenizer.encode(f"{START}user\n{self.prompt}{END}\n{START}assistant\n").ids
        reply = tokenizer.encode(self.reply + END).ids
        return prompt + reply, [IGNORED] * len(prompt) + reply


def conversations(count: int, lengths: Lengths = LONG, seed: int = 0) -> list[Conversation]:
    """Conversations of uniformly distributed lengths. A third of the words are the prompt's."""
    rng, found = random.Random(seed), []
    for _ in range(count):
        words = rng.choices(WORDS, k=rng.randint(*lengths) - _TEMPLATE_TOKENS)
        split = len(words) // 3
        found.append(Conversation(" ".join(words[:split]), " ".join(words[split:])))
    return found


def write_conversations(path: Path, rows: Iterable[Conversation]) -> Path:
    """Writes a .jsonl file for `p2pnet train`."""
    turns = (
        [{"role": "user", "content": row.prompt}, {"role": "assistant", "content": row.reply}]
        for row in rows
    )
    return _write_lines(path, ({"messages": messages} for messages in turns))


def write_preferences(path: Path, count: int) -> Path:
    """Writes a .jsonl file for DPO."""
    pairs = zip(conversations(count, SHORT), conversations(count, SHORT, seed=1), strict=True)
    rows = (
        {"prompt": chosen.prompt, "chosen": chosen.reply, "rejected": rejected.reply}
        for chosen, rejected in pairs
    )
    return _write_lines(path, rows)


def write_text(path: Path, words: int) -> Path:
    """Writes plain text for pre-training."""
    path.write_text(" ".join(random.Random(0).choices(WORDS, k=words)))
    return path


def _write_lines(path: Path, rows: Iterable[object]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path
