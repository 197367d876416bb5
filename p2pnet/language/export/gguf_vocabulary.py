"""Translates a tokenizer to GGUF's metadata, as the inverse of `checkpoints.gguf_tokens`."""

from __future__ import annotations

import json
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

from gguf import TokenType

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.gguf_config import Json
from p2pnet.language.checkpoints.gguf_tokens import (
    PRE_TOKENIZERS,
    SAMPLING_KEYS,
    SPECIAL_KEYS,
    tokenizer_files,
)
from p2pnet.language.checkpoints.model_files import TEMPLATE
from p2pnet.language.export.gguf_architecture import unsupported
from p2pnet.language.export.text_files import unlisted_ends
from p2pnet.language.text.channels import GEMMA_TOKENS
from p2pnet.language.text.tokenizer import PretrainedTokenizer

_BYTE = re.compile(r"<0x[0-9A-F]{2}>")
_SPACE = "\u2581"
# Programs parse these in Gemma 4's replies, and would not be shown control tokens.
VISIBLE_TOKENS = (*GEMMA_TOKENS, "<|tool_response>", "<tool_response|>")
_PHI3 = re.compile("(phi)-?3", re.IGNORECASE)
_PHI3_TOKENS = {"<unk>", "<s>", "</s>", "<|endoftext|>"}  # llama.cpp's rule fails without them
# Each of the known pre-tokenizers splits this text differently.
_PROBE = (
    "It's I'M we'll DON'T camelCase HTTPServer x=12345+6.78; 2024年 ½ ٣٤٥ a/b//\n/c ...\n\n"
    "  two  spaces\t\ttabs \r\n (größer) $x _y हिन्दी ไทย 東京タワー Привет 🦊🦊 \n  7 "
)


def vocabulary_of(files: Mapping[str, str], architecture: str, rows: int, name: str = "") -> Json:
    """The metadata for tokenizing and sampling, for an embedding with this many rows.

    Args:
        name: the model's name, by which llama.cpp selects some rules for tokenizing.

    Raises:
        UsageError: llama.cpp has no tokenizer that gives the same tokens.
    """
    tokenizer = PretrainedTokenizer(files)
    model, special = tokenizer.definition()
    whole = json.loads(model.to_str())
    bpe = whole["model"]
    if bpe["type"] != "BPE":
        raise unsupported(f"a model with a {bpe['type']} tokenizer")
    if not bpe["merges"]:
        raise unsupported("a model whose tokenizer has no merges")
    merges = [merge.split(" ") if isinstance(merge, str) else merge for merge in bpe["merges"]]
    ranks = {"".join(merge): rank for rank, merge in reversed(list(enumerate(merges)))}
    added = {token["id"]: token for token in whole["added_tokens"]}
    entries = [_entry(model, id, added.get(id), ranks, bpe["byte_fallback"]) for id in range(rows)]
    tokens = [token for token, _ in entries]
    values: Json = {"tokens": tokens, "token_type": [int(type) for _, type in entries]}
    if not bpe["byte_fallback"]:
        values |= {"model": "gpt2", "pre": _pre_tokenizer(model, bpe["ignore_merges"])}
    else:
        values["model"] = "gemma4" if architecture == "gemma4" else "llama"
        first = model.encode("a", add_special_tokens=False).tokens[0]
        values["add_space_prefix"] = first.startswith(_SPACE)
    if values["model"] == "llama":
        # SentencePiece merges the pair whose result scores highest, and BPE the first in its list.
        values["scores"] = [-float(ranks.get(token, len(merges))) for token in tokens]
    else:
        values["merges"] = [" ".join(merge) for merge in merges]
    ends = dict.fromkeys([*unlisted_ends(files, tokenizer), *sorted(tokenizer.ends)])
    values |= _special_ids(model, special, [id for id in ends if id < rows], rows)
    if suppressed := [id for id in tokenizer.suppressed if id < rows]:
        values["suppress_tokens"] = suppressed
    found = {f"tokenizer.ggml.{key}": value for key, value in values.items()} | _templates(files)
    try:
        again = PretrainedTokenizer(tokenizer_files(found.get, embeds=False))
    except SpecError:
        raise unsupported("a model with this tokenizer") from None
    if again.encode(_PROBE) != tokenizer.encode(_PROBE):
        raise unsupported("a model whose tokenizer changes texts before it splits them")
    for key, value in tokenizer.advice.items():
        number = int(min(max(0, value), rows)) if key == "top_k" else float(value)
        found[f"general.sampling.{SAMPLING_KEYS[key]}"] = number
    return found | {"general.name": _name(name, tokens, added.values())}


def _entry(
    model: Any, id: int, added: Json | None, merged: Container[str], is_sentencepiece: bool
) -> tuple[str, TokenType]:
    """A token's text and type. `merged` has the results of all merges."""
    token = model.id_to_token(id)
    if token is None:
        return f"[PAD{id}]", TokenType.UNUSED
    if is_sentencepiece and _BYTE.fullmatch(token):
        return token, TokenType.BYTE
    if added is None:
        return token, TokenType.NORMAL
    if added["special"] and token not in VISIBLE_TOKENS:
        return added["content"], TokenType.CONTROL
    if is_sentencepiece and _SPACE in token and token in merged:
        return token, TokenType.NORMAL  # texts get Gemma 3's runs of spaces only through merges
    # llama.cpp matches and prints user-defined tokens literally.
    return token.replace(_SPACE, " ") if is_sentencepiece else token, TokenType.USER_DEFINED


def _name(name: str, tokens: Sequence[str], added: Iterable[Json]) -> str:
    """llama.cpp drops white space after special tokens if, and only if, the name says Phi-3."""
    strips = any(token["rstrip"] and token["content"] not in _PHI3_TOKENS for token in added)
    if strips and _PHI3_TOKENS.issubset(tokens):
        return name if _PHI3.search(name) else f"{name} (Phi-3)"
    return _PHI3.sub(r"\1 3", name)


def _pre_tokenizer(model: Any, ignores_merges: bool) -> str:
    """llama.cpp's name for the way in which a byte-level BPE tokenizer splits a text."""
    words = model.pre_tokenizer and model.pre_tokenizer.pre_tokenize_str(_PROBE)
    names = [
        name
        for name, known in PRE_TOKENIZERS.items()
        if known.build().pre_tokenize_str(_PROBE) == words
    ]
    if not names:
        raise unsupported("a model with this pre-tokenizer")
    return min(names, key=lambda name: PRE_TOKENIZERS[name].whole != ignores_merges)


def _special_ids(model: Any, special: Mapping[str, str], ends: list[int], rows: int) -> Json:
    texts = {name: special.get(f"{name}_token") for name in SPECIAL_KEYS}
    ids = {name: model.token_to_id(text) for name, text in texts.items() if text}
    # GGUF has three keys for the tokens that end a reply. Ollama reads a list instead.
    free = [name for name in ("eos", "eot", "eom") if ids.get(name) is None]
    ids |= dict(zip(free, (id for id in ends if id != ids.get("eos")), strict=False))
    text = model.encode("a")
    if begins := bool(text.special_tokens_mask[0]):
        ids["bos"] = text.ids[0]
    found: Json = {
        f"{SPECIAL_KEYS[name]}_token_id": id
        for name, id in ids.items()
        if id is not None and id < rows
    }
    if ends:
        found["eos_token_ids"] = ends
    return found | {"add_bos_token": begins, "add_eos_token": False}


def _templates(files: Mapping[str, str]) -> Json:
    settings = json.loads(files.get("tokenizer_config.json", "{}"))
    given = files.get(TEMPLATE) or settings.get("chat_template")
    if isinstance(given, list):
        given = {entry["name"]: entry["template"] for entry in given}
    others = dict(given) if isinstance(given, dict) else {"default": given}
    found = {"tokenizer.chat_template": others.pop("default", None)}
    found |= {f"tokenizer.chat_template.{name}": text for name, text in others.items()}
    found["tokenizer.chat_templates"] = sorted(others)
    return {key: value for key, value in found.items() if value}
