"""A scripted language model, and the files of a byte-level tokenizer."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer as Model
from tokenizers import decoders, models, pre_tokenizers

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.language.models.families import design
from p2pnet.language.text.tokenizer import PretrainedTokenizer

END = "<|im_end|>"
SPECIAL = ("<|endoftext|>", "<|im_start|>", END)
TEMPLATE = (
    "{% if tools %}<|im_start|>system\n{{ tools | tojson }}<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
CONTEXT = 512


def tokenizer_files() -> dict[str, str]:
    """A byte-level tokenizer with a few special tokens and a chat template."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    words = {char: number for number, char in enumerate(alphabet)}
    model = Model(models.BPE(words, []))
    model.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    model.decoder = decoders.ByteLevel()
    model.add_special_tokens(list(SPECIAL))
    settings = {"chat_template": TEMPLATE, "eos_token": END}
    advice = {"temperature": 0.001, "top_k": 40, "eos_token_id": 258}
    files = {"tokenizer_config.json": settings, "generation_config.json": advice}
    return {"tokenizer.json": model.to_str()} | {k: json.dumps(v) for k, v in files.items()}


def config(**more: Any) -> dict[str, Any]:
    """The config.json of a tiny model for that tokenizer."""
    tiny = {
        "model_type": "llama", "vocab_size": 256 + len(SPECIAL), "hidden_size": 32,
        "intermediate_size": 48, "num_hidden_layers": 3, "num_attention_heads": 4,
        "num_key_value_heads": 2, "max_position_embeddings": CONTEXT, "rms_norm_eps": 1e-6,
        "tie_word_embeddings": True, "hidden_act": "silu",
    }  # fmt: skip
    return {**tiny, **more}


def published(path: Path, *, scale: float = 1.0, layers: int = 3, **more: Any) -> None:
    """Writes this model with random weights, in transformers' format."""
    import torch
    from transformers import CONFIG_MAPPING, AutoModelForCausalLM  # takes a second to import

    torch.manual_seed(5)
    model = AutoModelForCausalLM.from_config(
        CONFIG_MAPPING["llama"](**config(num_hidden_layers=layers, **more))
    )
    with torch.no_grad():
        for param in model.parameters():
            param.mul_(scale)
    model.save_pretrained(path)
    for name, text in tokenizer_files().items():
        (path / name).write_text(text)


def as_published(path: Path) -> Any:
    """Loads a model with transformers."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(path)


class Script:
    """Stands in for the hosts: predicts a scripted answer to the last message or the whole text.

    Attributes:
        stuck: texts with this word are not continued.
        doubt: the logit of a question mark; that of the correct token is 5.
        free: also continue unscripted texts, as well as possible.
    """

    def __init__(self, answers: Mapping[str, str]) -> None:
        spec = design(config(), 0).spec
        self.graph: CompiledGraph = load_spec({"name": "lm", "tokenizer": "00" * 16, **spec})
        self.stuck = ""
        self.doubt = 3.0
        self.free = False
        self.tokenizer = PretrainedTokenizer(tokenizer_files())
        self._asked: list[tuple[list[int], list[int]]] = []  # (prompt, continuation)
        for asked, answer in answers.items():
            conversation = self.tokenizer.converse([{"role": "user", "content": asked}])
            whole = [*self.tokenizer.encode(answer), *self.tokenizer.ends]
            self._asked += [(conversation[1:], whole), (self.tokenizer.encode(asked), whole)]
        self._texts: dict[bytes, list[int]] = {}

    async def should_move(self, session: bytes) -> bool:
        return False

    async def try_once(self, inputs: Mapping[str, Array], part: Any) -> Array:
        """The next token's logits, or those after each token; for an embedding, one-hot tokens."""
        (tokens,) = inputs.values()
        if part.hidden:
            return np.eye(32, dtype=np.float32)[tokens % 32]
        text = self._texts.setdefault(part.session, [])
        assert len(text) >= part.position, "a part is missing"
        text[part.position :] = tokens[0].tolist()
        if self.stuck and self.stuck.encode() in b"".join(map(self.tokenizer.spell, text)):
            await asyncio.Event().wait()
        may_go_on = tokens.shape[1] == self.graph.part_tokens
        ends = [len(text)] if part.last else range(part.position + 1, len(text) + 1)
        scores = np.full((1, len(ends), 256 + len(SPECIAL)), -20.0, np.float32)
        for row, end in zip(scores[0], ends, strict=True):
            row[self.tokenizer.encode("}")[0]] = 4.0 if self.free else -20.0
            known = part.last and not may_go_on
            is_scored = bool(part.choice.next)
            row[text[end - 1] if is_scored else self._next(text[:end], known)] = 5.0
            row[self.tokenizer.encode("?")[0]] = self.doubt
        return part.choice.of(scores)

    def _next(self, text: list[int], known: bool) -> int:
        for prompt, whole in self._asked:
            for size in range(len(whole)):
                if text[len(text) - size - len(prompt) :] == [*prompt, *whole[:size]]:
                    return whole[size]
        assert self.free or not known, f"nobody asked for {text}"
        return self.tokenizer.encode('"')[0]
