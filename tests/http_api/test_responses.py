"""/v1/responses, through OpenAI's official client."""

from __future__ import annotations

import json
from typing import Any

import pytest
from api_server import ANSWERS, CALL, Person, openai, run, talking

TOOL: Any = {
    "type": "function", "name": "weather", "parameters": {"type": "object"}, "strict": False,
}  # fmt: skip


@pytest.mark.medium
def test_streamed_reply_matches_complete_reply() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            whole = await client.responses.create(model="lm", input="Hi", temperature=0)
            assert (whole.output_text, whole.status) == (ANSWERS["Hi"], "completed")
            assert whole.usage
            assert whole.usage.output_tokens == len(ANSWERS["Hi"].encode()) + 1
            async with client.responses.stream(model="lm", input="Hi", temperature=0) as stream:
                kinds = [event.type async for event in stream]
                same = await stream.get_final_response()
            assert (same.output_text, same.usage) == (whole.output_text, whole.usage)
            assert kinds[:4] == [
                "response.created", "response.in_progress", "response.output_item.added",
                "response.content_part.added",
            ]  # fmt: skip
            assert kinds.count("response.output_text.delta") > 10
            truncated = await client.responses.create(
                model="lm", input="Hi", temperature=0, max_output_tokens=5
            )
            assert (truncated.output_text, truncated.status) == ("Hello", "incomplete")

    run(ask())


@pytest.mark.parametrize("turns", [0, 200])
def test_counted_input_tokens_are_those_of_a_response(turns: int) -> None:
    async def ask() -> None:
        async with talking() as (client, swarm):
            swarm.script.free = True
            roles = ["user", "assistant"] * turns + ["user"]
            messages = [{"role": role, "content": "Hi, how are you?"} for role in roles]
            given: Any = {"model": "lm", "input": messages, "tools": [TOOL], "truncation": "auto"}
            counted = await client.responses.input_tokens.count(**given)
            usage = (await client.responses.create(**given, max_output_tokens=0)).usage
            assert usage
            assert counted.to_dict() == {
                "object": "response.input_tokens", "input_tokens": usage.input_tokens,
            }  # fmt: skip

    run(ask())


def test_conversation_with_a_tool() -> None:
    async def ask() -> None:
        async with talking() as (client, swarm):
            conversation: list[Any] = [{"role": "user", "content": "Weather?"}]
            async with client.responses.stream(
                model="lm", input=conversation, tools=[TOOL], temperature=0
            ) as stream:
                kinds = [event.type async for event in stream]
                answer = await stream.get_final_response()
            assert "response.function_call_arguments.delta" in kinds
            (call,) = answer.output
            assert call.type == "function_call"
            assert (call.name, json.loads(call.arguments)) == ("weather", CALL["arguments"])
            swarm.script.free = True
            conversation += [
                {"type": "reasoning", "id": "r", "summary": []},
                call.model_dump(exclude={"parsed_arguments"}, exclude_none=True),
                {"type": "function_call_output", "call_id": call.call_id, "output": "sunny"},
            ]
            after = await client.responses.parse(
                model="lm",
                input=conversation,
                instructions="Be kind.",
                text_format=Person,
                temperature=0,
            )
            assert after.output_parsed == Person(name="", age=0)

    run(ask())


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("previous_response_id", "resp_1"),
        ("include", ["message.output_text.logprobs"]),
        ("tool_choice", {"type": "web_search"}),
        ("input", [{"type": "item_reference", "id": "1"}]),
        ("background", True),
    ],
)
def test_unsupported_fields_are_refused_by_name(field: str, value: Any) -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            with pytest.raises(openai.BadRequestError, match=f"{field}.* (here|not supported)"):
                await client.responses.create(**{"model": "lm", "input": "Hi", field: value})

    run(ask())
