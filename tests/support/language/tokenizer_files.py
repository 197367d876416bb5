"""Tiny tokenizers of each kind, and the checkpoint files that describe them."""

from __future__ import annotations

import json
from typing import Any

from tokenizers import (
    AddedToken,
    Regex,
    Tokenizer,
    decoders,
    models,
    normalizers,
    pre_tokenizers,
    processors,
    trainers,
)

TEXT = "The quick brown fox isn't 42 years old; größer als 7 Bäume!\n\n  Ja? 東京 🦊"
SPACE = "\u2581"
LLAMA_3 = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}"
    "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}</a>{% endgeneration %}"
    "{% else %}<u>{{ m.content }}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<a>{% endif %}"
)
WORDS = ("<unk>", "<s>", "</s>", "<u>", "<a>", "</a>")


def _trained(tokenizer: Tokenizer, alphabet: list[str]) -> tuple[dict[str, int], list[Any]]:
    """Trains BPE; returns the vocabulary, which starts with the special tokens, and the merges."""
    trainer = trainers.BpeTrainer(
        vocab_size=500, special_tokens=list(WORDS), initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator([TEXT[:60]] * 9, trainer)
    model = json.loads(tokenizer.to_str())["model"]
    return model["vocab"], [tuple(pair) for pair in model["merges"]]


def _sentence_pieces(*, old: bool) -> Tokenizer:
    """A tokenizer like Llama 2's (`old`) or Mistral's."""
    first = Tokenizer(models.BPE())
    first.pre_tokenizer = pre_tokenizers.Metaspace(SPACE, "always")
    words, merges = _trained(first, [])
    words |= {f"<0x{byte:02X}>": len(words) + byte for byte in range(256)}
    made = Tokenizer(
        models.BPE(words, merges, unk_token="<unk>", fuse_unk=True, byte_fallback=True)
    )
    if old:
        made.normalizer = normalizers.Sequence(
            [normalizers.Prepend(SPACE), normalizers.Replace(" ", SPACE)]
        )
    else:
        made.pre_tokenizer = pre_tokenizers.Metaspace(SPACE, "first", split=False)
    made.decoder = decoders.Sequence(
        [
            decoders.Replace(SPACE, " "), decoders.ByteFallback(), decoders.Fuse(),
            decoders.Strip(" ", 1, 0),
        ]
    )  # fmt: skip
    return made


def _bytes(*, whole: bool) -> Tokenizer:
    """A tokenizer like GPT-2's, or with `whole` like Llama 3's, which ignores merges for words."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    first = Tokenizer(models.BPE())
    first.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    words, merges = _trained(first, alphabet)
    words["Ġunmerged"] = len(words)
    made = Tokenizer(models.BPE(words, merges, ignore_merges=whole))
    made.pre_tokenizer = (
        pre_tokenizers.Sequence(
            [
                pre_tokenizers.Split(Regex(LLAMA_3), "isolated"),
                pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
            ]
        )
        if whole
        else pre_tokenizers.ByteLevel(add_prefix_space=False)
    )
    made.decoder = decoders.ByteLevel()
    return made


def gemma3_tokenizer() -> Tokenizer:
    """Like Gemma 3's, where runs of spaces are both added tokens and results of merges."""
    model = json.loads(_sentence_pieces(old=True).to_str())["model"]
    runs = [SPACE * length for length in range(2, 5)]
    words = model["vocab"] | {run: len(model["vocab"]) + at for at, run in enumerate(runs)}
    merges = [(run[1:], SPACE) for run in reversed(runs)] + list(map(tuple, model["merges"]))
    made = Tokenizer(models.BPE(words, merges, unk_token="<unk>", byte_fallback=True))
    made.normalizer = normalizers.Replace(" ", SPACE)
    made.decoder = decoders.Sequence(
        [decoders.Replace(SPACE, " "), decoders.ByteFallback(), decoders.Fuse()]
    )
    made.add_tokens([AddedToken(token, normalized=False) for token in (*runs, f"<a{SPACE}b>")])
    return made


KINDS = {
    "Llama 2": lambda: _sentence_pieces(old=True),
    "Mistral": lambda: _sentence_pieces(old=False),
    "Llama 3": lambda: _bytes(whole=True),
    "GPT-2": lambda: _bytes(whole=False),
}


def files(model: Tokenizer, **settings: Any) -> dict[str, str]:
    """A checkpoint's text files for a tokenizer."""
    model.add_special_tokens(list(WORDS))
    model.post_processor = processors.TemplateProcessing(
        single=["<s>", "$A"], special_tokens=[("<s>", 1)]
    )
    usual = {
        "tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>", "eos_token": "</s>",
        "unk_token": "<unk>", "chat_template": TEMPLATE,
    }  # fmt: skip
    return {
        "config.json": json.dumps({"model_type": "llama", "bos_token_id": 1, "eos_token_id": 2}),
        "tokenizer.json": model.to_str(),
        "tokenizer_config.json": json.dumps({**usual, **settings}),
    }
