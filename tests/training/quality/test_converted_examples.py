"""An example in one model's tokens becomes what another model would be trained on."""

from __future__ import annotations

import pytest
from fake_chat_models import Reasoner
from record_samples import assistant, system, user
from template_shapes import SHAPES, Shape

CONVERSATIONS = [
    [user("Who chairs it?"), assistant("Änn does.")],
    [user("Chair?"), assistant("Ann"), user("And the cook?\nSay it."), assistant("Bob")],
]
INSTRUCTED = [system("Be brief."), user("Chair?"), assistant("Ann")]


# The template of "channel" puts its role's name into a trained reply.
@pytest.mark.medium
@pytest.mark.parametrize("name", [name for name in SHAPES if name != "channel"])
def test_examples_are_converted_from_and_to_every_template(name: str) -> None:
    shape: Shape = SHAPES[name]
    one, other = Reasoner(shape), Reasoner(SHAPES["role tokens" if name == "plain" else "plain"])
    # A system prompt in a user's turn cannot be told from the question.
    for messages in CONVERSATIONS if one.chat.system_end else [*CONVERSATIONS, INSTRUCTED]:
        own, others = one.examples(messages)[-1], other.examples(messages)[-1]
        assert one.chat.messages(own) == messages
        converted = other.chat.converted(own, one.chat)
        assert (converted.prompt, converted.reply) == (others.prompt, others.reply)
        assert one.chat.converted(converted, other.chat) == own
        back = one.chat.converted(others, other.chat)
        assert (back.key, back.reply) == (own.key, own.reply)
