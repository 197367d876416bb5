"""Rebuilds the tokenizer.model of a SentencePiece tokenizer, which an import does not keep.

The converters of llama.cpp and Ollama need it. Its schema is sentencepiece_model.proto.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

from gguf import TokenType

from p2pnet.errors import UsageError
from p2pnet.language.export.gguf_vocabulary import vocabulary_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.net.varint import encode_varint

SENTENCEPIECE_MODEL = "tokenizer.model"
_BPE = 2


def sentencepiece_model(
    files: Mapping[str, str], tokenizer: PretrainedTokenizer, config: Mapping[str, Any]
) -> bytes | None:
    """The file's content; None if SentencePiece would not give the same tokens."""
    model = tokenizer.definition()[0]
    # Gemma 4 has no such file, and the converters expect none.
    if not getattr(model.model, "byte_fallback", False) or "gemma4" in config["model_type"]:
        return None
    size = min(tokenizer.size, config.get("vocab_size") or tokenizer.size)
    try:
        values = vocabulary_of(files, "llama", size)
    except UsageError:
        return None
    tokens, scores, types, adds_space = (
        values[f"tokenizer.ggml.{key}"]
        for key in ("tokens", "scores", "token_type", "add_space_prefix")
    )  # GGUF's token types are SentencePiece's
    if model.model.unk_token not in tokens:
        return None
    unknown = tokens.index(model.model.unk_token)
    types[unknown] = TokenType.UNKNOWN
    pieces = [
        _field(1, token.replace(" ", "\u2581").encode()) + _field(2, score) + _field(3, type)
        for token, score, type in zip(tokens, scores, types, strict=True)
    ]
    # model_type, vocab_size, byte_fallback, unk_id
    trainer = _field(3, _BPE) + _field(4, size) + _field(35, True) + _field(40, unknown)
    for number, name in ((46, "bos"), (47, "eos")):  # bos_piece, eos_piece
        if (id := values.get(f"tokenizer.ggml.{name}_token_id")) is not None:
            trainer += _field(number, tokens[id].encode())
    # name, add_dummy_prefix, remove_extra_whitespaces
    normalizer = _field(1, b"identity") + _field(3, adds_space) + _field(4, False)
    fields = [*(_field(1, piece) for piece in pieces), _field(2, trainer), _field(3, normalizer)]
    return b"".join(fields)


def _field(number: int, value: bytes | float) -> bytes:
    """A field in protobuf's wire format."""
    if isinstance(value, bytes):
        return encode_varint(number << 3 | 2) + encode_varint(len(value)) + value
    if isinstance(value, int):
        return encode_varint(number << 3) + encode_varint(value)
    return encode_varint(number << 3 | 5) + struct.pack("<f", value)
