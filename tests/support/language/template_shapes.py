"""A chat template of each shape that the imported families have."""

from __future__ import annotations

import re
from typing import NamedTuple

from chat_models import ALTERNATING, GEMMA, HARMONY, XML
from record_samples import CHATML, system
from scripted_model import tokenizer_files
from tokenizers import Tokenizer as Model

SYSTEM = system("You guide a club.\n\nBe brief.")
THINK = "<think>", "</think>"
SWITCH = "{{ '<think></think>' if add_generation_prompt and enable_thinking is false }}"
DATED = (
    "<|im_start|>Today Date: {{ strftime_now('%d %b %Y') }}\n"
    "Mode: {{ '/no_think' if enable_thinking is false else '/think' }}<|im_end|>\n"
)
BARE_SYSTEM = (
    "<|begin_end|>{% for m in messages %}{% if m.role == 'user' %}<|User|>{{ m.content }}<|Bot|>"
    "{% else %}{{ m.content }}{{ '<|im_end|>' if m.role == 'assistant' }}{% endif %}{% endfor %}"
    "{{ '<think>\n' if add_generation_prompt }}"
)
SYSTEM_IN_LAST_TURN = (
    "{% for m in messages %}{% if m.role == 'user' %}[INST]"
    "{{ messages[0].content ~ '\n\n' if loop.last and messages[0].role == 'system' }}"
    "{{ m.content }}[/INST]{% elif m.role == 'assistant' %}{{ m.content }}<|im_end|>{% endif %}"
    "{% endfor %}"
)
MINISTRAL = (
    "{# [ARGS] #}[SYSTEM]{{ messages[0].content if messages[0].role == 'system' "
    "else 'Draft in [THINK][/THINK].' }}[/SYSTEM]{% for m in messages %}{% if m.role == 'user' %}"
    "[INST]{{ m.content }}[/INST]{% elif m.role == 'assistant' %}{{ m.content }}<|im_end|>"
    "{% endif %}{% endfor %}"
)
ROLE_TOKENS = (
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|im_end|>{% endfor %}"
    "{{ '<|assistant|>' if add_generation_prompt }}{# <|user|> <|system|> #}"
)


class Shape(NamedTuple):
    """`reasoning` has what the model writes before and after it."""

    families: str
    template: str
    reasoning: tuple[str, str] = "", ""


SHAPES = {
    "plain": Shape("qwen2 lfm2 gpt2 granite granitemoehybrid", CHATML),
    "role tokens": Shape("phi3", ROLE_TOKENS),
    "dated": Shape("llama smollm3", DATED + CHATML + SWITCH, THINK),
    "switch": Shape("qwen3 qwen3_moe", CHATML + SWITCH, THINK),
    "opened": Shape("qwen3_5_text qwen3_5_moe_text", XML, THINK),
    "bare system": Shape("qwen2 llama", BARE_SYSTEM, THINK),
    "system in first turn": Shape("gemma3_text", ALTERNATING),
    "system in last turn": Shape("mistral ministral", SYSTEM_IN_LAST_TURN),
    "ministral": Shape("ministral3", MINISTRAL, ("[THINK]", "[/THINK]")),
    "harmony": Shape("gpt_oss", HARMONY, ("<|channel|>analysis", "<|channel|>final<|message|>")),
    "channel": Shape("gemma4_text gemma4_unified_text", GEMMA, ("<|channel>", "<channel|>")),
}


def files_with(shape: Shape) -> dict[str, str]:
    """A byte-level tokenizer with this template and its special tokens."""
    files = tokenizer_files() | {"chat_template.jinja": shape.template}
    model = Model.from_str(files["tokenizer.json"])
    model.add_special_tokens(re.findall(r"<\|\w+\|?>|<\w+\|>|\[/?[A-Z]+\]", shape.template))
    return files | {"tokenizer.json": model.to_str()}
