"""Small chat templates that behave like published ones, and a model with a scripted reply."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import cache
from typing import Any

import numpy as np
from scripted_model import config, tokenizer_files
from tokenizers import Tokenizer as Model

from p2pnet.errors import UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.language.generation.generator import Piece, TextGenerator
from p2pnet.language.models.families import design
from p2pnet.language.text.channels import GEMMA_TOKENS, HARMONY_TOKENS
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.vnode.inference.sampling import Sampling

CONTEXT = 4096
VOCABULARY = 272

# Like Qwen 3.5: one system message, tool calls in XML, and a prompt that opens the reasoning.
XML = """\
{% if tools %}{{ tools | tojson }}{% endif %}
{% for m in messages %}
{% if m.role == 'system' and not loop.first %}{{ raise_exception('late system') }}{% endif %}
<|im_start|>{{ m.role }}
{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}
{{ m.content }}
{%- for call in m.tool_calls %}<tool_call><function={{ call.function.name }}>
{%- for key, value in call.function.arguments | items %}<parameter={{ key }}>{{ value }}</parameter>
{%- endfor %}</function></tool_call>{% endfor %}<|im_end|>
{% endfor %}
{% if add_generation_prompt %}<|im_start|>assistant
{% if enable_thinking is not false %}<think>
{% endif %}{% endif %}"""

# Like gpt-oss: silently drops later system messages and calls, and needs tool descriptions.
HARMONY = """\
<|start|>system<|message|>Reasoning: {{ reasoning_effort | default('medium') }}
{% if messages[0].role == 'system' %}{{ messages[0].content }}{% endif %}
{% for tool in tools or () %}{{ '// ' + tool.function.description }}{{ tool.function.name }}
{% endfor %}<|end|>
{%- for m in messages if m.role != 'system' %}<|start|>{{ m.role }}
{%- if m.tool_calls %}<|channel|>analysis<|message|>{{ m.content }}<|end|> to=functions.
{{- m.tool_calls[0].function.name }}<|message|>{{ m.tool_calls[0].function.arguments | tojson }}
{%- else %}{{ '<|channel|>final' if m.role == 'assistant' }}<|message|>{{ m.content }}
{%- endif %}{{ '<|return|>' if loop.last and not add_generation_prompt else '<|end|>' }}
{%- endfor %}
{% if add_generation_prompt %}<|start|>assistant{% endif %}"""

# Like Gemma 4: special tokens around calls, and reasoning that opens after a tool's result.
GEMMA = """\
{% if tools %}{{ tools | tojson }}{% endif %}
{% for m in messages %}<|im_start|>{{ m.role }}
{% if m.reasoning_content %}<|channel>thought {{ m.reasoning_content }}<channel|>{% endif %}
{% for call in m.tool_calls %}<|tool_call>{{ call.function | tojson }}<tool_call|>{% endfor %}
{{ m.content }}<|im_end|>{% endfor %}
{% if add_generation_prompt %}<|im_start|>model
{% if messages[-1].role == 'tool' %}<|channel>thought
{% endif %}{% endif %}"""

# Like Gemma 2 and the first Mistral: no system role, no tools, and roles must alternate.
ALTERNATING = """\
{% for m in messages %}
{% if m.role != ['user', 'assistant'][loop.index0 % 2] %}{{ raise_exception('order') }}{% endif %}
<|im_start|>{{ m.role }}
{{ m.content }}<|im_end|>{% endfor %}
{% if add_generation_prompt %}<|im_start|>assistant
{% endif %}"""

# Like Llama 3.1 and later Mistrals: one call per turn, and no user message right after a tool's.
SINGLE_CALLS = """\
{% if tools %}{{ tools | tojson }}{% endif %}
{% for m in messages %}
{% if m.tool_calls | length > 1 %}{{ raise_exception('one call') }}{% endif %}
{% if m.role == 'user' and loop.previtem and loop.previtem.role == 'tool' %}
{{ raise_exception('order') }}{% endif %}
<|im_start|>{{ m.role }}
{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}<|im_end|>{% endfor %}"""


def tokenizer_with(template: str) -> PretrainedTokenizer:
    """A byte-level tokenizer with this template and the special tokens that it needs."""
    files = tokenizer_files()
    model = Model.from_str(files["tokenizer.json"])
    model.add_special_tokens(list({HARMONY: HARMONY_TOKENS, GEMMA: GEMMA_TOKENS}.get(template, ())))
    ends = [model.token_to_id(end) for end in ("<|im_end|>", "<|return|>", "<|call|>")]
    advice = {"do_sample": False, "eos_token_id": [end for end in ends if end]}
    changed = {"chat_template.jinja": template, "generation_config.json": json.dumps(advice)}
    return PretrainedTokenizer({**files, **changed, "tokenizer.json": model.to_str()})


def text_of(tokenizer: PretrainedTokenizer, tokens: Sequence[int]) -> str:
    """Decodes tokens, including special ones."""
    return b"".join(map(tokenizer.spell, tokens)).decode()


@cache
def _graph() -> CompiledGraph:
    spec = design(config(vocab_size=VOCABULARY, max_position_embeddings=CONTEXT), 0).spec
    return load_spec({"name": "lm", "tokenizer": "00" * 16, **spec})


class ScriptedReplyModel(TextGenerator):
    """A real generator whose network predicts the tokens of `reply` after any prompt.

    Attributes:
        prompt: the last prompt, as text.
        computes: the network does not answer while this is cleared.
        fails: the network is unreachable.
    """

    def __init__(self, template: str, reply: str = "Hello") -> None:
        self.graph, self.reply, self.prompt, self.fails = _graph(), reply, "", False
        self.published = tokenizer_with(template)
        self.computes = asyncio.Event()
        self.computes.set()
        self._preferred: dict[int, int] = {}  # by position
        super().__init__(self, self.published)  # type: ignore[arg-type]

    def write(  # type: ignore[override]
        self, prompt: Sequence[int], sampling: Sampling, **how: Any
    ) -> AsyncGenerator[Piece, None]:
        self.prompt = text_of(self.published, prompt)
        self._preferred = dict(enumerate(self.tokenizer.encode(self.reply), len(prompt)))
        return super().write(prompt, sampling, **how)

    async def should_move(self, session: bytes) -> bool:
        return False

    async def try_once(self, inputs: Mapping[str, Array], part: Any) -> Array:
        """Stands in for a forward pass on the hosts."""
        await self.computes.wait()
        if self.fails:
            raise UnreachableError("no host answers")
        (tokens,) = inputs.values()
        count = tokens.shape[1]
        logits = np.zeros((1, 1 if part.last else count, VOCABULARY), np.float32)
        for row, position in zip(
            logits[0, ::-1], range(part.position + count, 0, -1), strict=False
        ):
            row[self._preferred.get(position, min(self.tokenizer.ends))] = 5.0
        return part.choice.of(logits)
