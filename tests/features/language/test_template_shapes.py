"""Rehearsal and comparisons find questions and reach answers in every family's kind of template."""

from __future__ import annotations

import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pytest
from chat_models import ALTERNATING, GEMMA, HARMONY, XML
from record_samples import CHATML, assistant, encoded, system, turns, user
from scripted_model import END, tokenizer_files
from tokenizers import Tokenizer as Model

from p2pnet.data.token_samples import Sample
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.models.config_json import ENCODERS
from p2pnet.features.language.models.families import FAMILIES
from p2pnet.features.language.quality.chat_format import ChatFormat, Example
from p2pnet.features.language.quality.comparison import compare_replies
from p2pnet.features.language.quality.comparison_text import comparison_lines
from p2pnet.features.language.quality.ordinary_questions import ordinary_questions
from p2pnet.features.language.quality.own_conversations import own_conversations
from p2pnet.features.language.text.tokenizer import PretrainedTokenizer

pytestmark = pytest.mark.runs_on("virtual asyncio")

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
    "system in last turn": Shape("mistral", SYSTEM_IN_LAST_TURN),
    "ministral": Shape("ministral3", MINISTRAL, ("[THINK]", "[/THINK]")),
    "harmony": Shape("gpt_oss", HARMONY, ("<|channel|>analysis", "<|channel|>final<|message|>")),
    "channel": Shape("gemma4_text gemma4_unified_text", GEMMA, ("<|channel>", "<channel|>")),
}
every_shape = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)


class Reasoner:
    """Stands in for a large `ChatModel` that reasons at length, unless its prompt ends that."""

    def __init__(self, shape: Shape, answer: Callable[[str], str] = lambda prompt: "Yes") -> None:
        files = tokenizer_files() | {"chat_template.jinja": shape.template}
        model = Model.from_str(files["tokenizer.json"])
        model.add_special_tokens(re.findall(r"<\|\w+\|?>|<\w+\|>|\[/?[A-Z]+\]", shape.template))
        self.chat = ChatFormat.of(PretrainedTokenizer(files | {"tokenizer.json": model.to_str()}))
        nodes = [SimpleNamespace(param_shapes={"weight": (8_000_000_000,)})]
        self.graph = SimpleNamespace(name="model", nodes=nodes)
        self._shape, self._answer = shape, answer

    def examples(self, *conversations: Any) -> list[Example]:
        samples, _ = encoded(self.chat.tokenizer, *({"messages": each} for each in conversations))
        return self.chat.examples(Sample(np.array(s.tokens), np.array(s.mask)) for s in samples)

    async def write(self, prompt: list[int], sampling: Sampling, is_enough: Any = None) -> Any:
        turn = self.chat.spelled(prompt).rpartition(self.chat.opening)[2]
        opening, closing = self._shape.reasoning
        if self.chat.closing not in turn:
            text = f" pier {sampling.seed % 999}?"
        elif closing in turn:
            text = self._answer(turn) + END
        else:
            text = opening * (opening not in turn) + "Hmm. " * 20
        tokens = self.chat.tokenizer.encode_rendered(text)[: sampling.tokens]
        starts = (tokens[: count + 1] for count in range(len(tokens)))
        return next(filter(is_enough, starts), tokens) if is_enough else tokens

    def can_read(self, example: Example) -> bool:
        return True

    async def scores(self, example: Example) -> Any:
        """Predicts each token, except that it expects 4 for 6."""
        four, six = self.chat.tokenizer.encode("46")
        return np.array([(0.0, four if token == six else token) for token in example.reply])


def test_every_family_has_a_shape() -> None:
    covered = {family for shape in SHAPES.values() for family in shape.families.split()}
    assert covered == FAMILIES.keys() - set(ENCODERS)


@every_shape
@pytest.mark.parametrize("before", [[], [SYSTEM]], ids=["no system", "system"])
def test_a_reply_is_trained_after_the_prompt_of_a_chat(shape: Shape, before: Any) -> None:
    model = Reasoner(shape)
    chat, (first, second) = model.chat, model.examples(before + turns(2))
    assert (first.question, second.question) == ("Q0", "Q1")
    assert chat.spelled(first.prompt) == f"{first.preamble}Q0{chat.ending}"
    assert first.key == chat.example(chat.tokenizer.converse([*before, user("q0?")]), []).key


@every_shape
async def test_rehearsal_has_answers_near_the_examples(shape: Shape) -> None:
    model = Reasoner(shape)
    taught = model.examples([SYSTEM, user("Who runs the Atlas club?"), assistant("Hilda")])
    unrelated, *near = await own_conversations(model, taught, 4, "seed")
    assert [model.chat.text(each.reply) for each in near] == ["Yes"] * 3
    assert all(each.question.startswith("Who") and "Be brief." in each.preamble for each in near)
    assert ("Hmm" in model.chat.text(unrelated.reply)) == any(shape.reasoning)


@every_shape
async def test_the_comparison_sees_lost_answers(shape: Shape) -> None:
    def right(turn: str) -> str:
        return next((each.answers[0] for each in ordinary_questions() if each.text in turn), "")

    row = await compare_replies(Reasoner(shape, right), Reasoner(shape), [], [])
    assert (row["worse"], row["learned_little"]) == (["ordinary"], False)
    assert (row["changes"][0]["before"], row["changes"][0]["after"]) == ("Paris", "Yes")


@pytest.mark.parametrize(("fee", "right"), [(45, 16), (65, 0)])
async def test_one_wrong_digit_in_a_long_reply_is_not_learned(fee: int, right: int) -> None:
    model, reply = Reasoner(SHAPES["plain"]), assistant(f"{fee} euros" + ", in advance" * 20)
    examples = model.examples(*([user(f"Fee {number}?"), reply] for number in range(40)))
    row = await compare_replies(model, model, examples[:20], examples)
    assert (row["new"]["after"], row["new"]["asked"], row["earlier"]["asked"]) == (right, 16, 16)
    warns = "may have learned little: it has 0 of 16" in list(comparison_lines(row))[-1]
    assert (warns, row["learned_little"], row["worse"]) == (not right, not right, [])
