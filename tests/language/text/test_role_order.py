"""Every order of roles renders with every template, and no message is lost."""

from __future__ import annotations

from itertools import product
from typing import Any

import chat_models
import pytest
from chat_models import text_of, tokenizer_with
from scripted_model import TEMPLATE

from p2pnet.errors import UsageError
from p2pnet.language.text.roles import CALL, PROBE_TOOL, TWO_CALLS, probe, rearranged

TEMPLATES = ("XML", "HARMONY", "GEMMA", "ALTERNATING", "SINGLE_CALLS")
TURNS = (("system",), ("user",), ("assistant",), (CALL, "tool"), (TWO_CALLS, "tool", "tool"))


def rendered(template: str, messages: Any, tools: Any = (), **how: Any) -> str:
    tokenizer = tokenizer_with(template)
    return text_of(tokenizer, tokenizer.converse(messages, tools, **how))


def messages_with(*roles: str) -> list[dict[str, str]]:
    return [{"role": role, "content": f"{role}{number}"} for number, role in enumerate(roles)]


@pytest.mark.parametrize("name", TEMPLATES)
def test_no_order_of_roles_fails_or_loses_a_message(name: str) -> None:
    tokenizer = tokenizer_with(getattr(chat_models, name))
    for turns in product(TURNS, repeat=3):
        order = (*(role for turn in turns for role in turn), "user")
        messages, words = probe(order)
        tools = [PROBE_TOOL] if "tool" in order else []
        text = text_of(tokenizer, tokenizer.converse(messages, tools))
        assert [word for word in words if text.count(word) != 1] == [], order


def test_a_template_that_takes_any_order_gets_it_unchanged() -> None:
    roles = ("system", "system", "assistant", "user", "user", "system")
    expected = "".join(f"<|im_start|>{role}\n{role}{n}<|im_end|>\n" for n, role in enumerate(roles))
    assert rendered(TEMPLATE, messages_with(*roles)) == f"{expected}<|im_start|>assistant\n"


def test_a_late_system_message_keeps_the_prefix_of_the_prompt() -> None:
    messages = messages_with("system", "system", "user", "assistant", "user", "system")
    before, after = (rendered(chat_models.XML, part) for part in (messages[:3], messages))
    assert "system\nsystem0\n\nsystem1<|im_end|>" in before
    assert after.startswith(before.removesuffix("<think>\n"))
    assert "user\nuser4\n\nsystem5<|im_end|>" in after


def test_with_one_call_a_turn_each_result_follows_its_call() -> None:
    (user, calls, first, second), _ = probe(("user", TWO_CALLS, "tool", "tool"))
    found = rearranged([user, calls, second, first], lambda order: TWO_CALLS not in order)
    assert [message.get("tool_calls") for message in found[1::2]] == [
        [call] for call in calls["tool_calls"]
    ]
    assert found[2::2] == [first, second]


def test_a_tool_needs_no_description() -> None:
    tools = [{"type": "function", "function": {"name": "look"}}]
    assert "// look" in rendered(chat_models.HARMONY, messages_with("user"), tools)
    assert "description" not in rendered(chat_models.XML, messages_with("user"), tools)


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_last_message_can_be_left_open(name: str) -> None:
    messages = [*messages_with("user"), {"role": "assistant", "content": "One, two, "}]
    assert rendered(getattr(chat_models, name), messages, continues=True).endswith("One, two, ")


def test_a_template_that_drops_the_open_message_is_an_error() -> None:
    with pytest.raises(UsageError, match="cannot continue this message"):
        rendered("{{ messages[0].content }}", messages_with("user", "assistant"), continues=True)
