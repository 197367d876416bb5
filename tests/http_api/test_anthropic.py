"""/v1/messages, through Anthropic's official client."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from agent_requests import anthropic
from api_server import ANSWERS, CALL, Swarm, run, server, user_message

TOOL: Any = {"name": "weather", "description": "of a city", "input_schema": {"type": "object"}}


@asynccontextmanager
async def talking(
    key: str = "any", token: str = ""
) -> AsyncIterator[tuple[anthropic.AsyncAnthropic, Swarm]]:
    async with (
        server(token) as (swarm, url),
        anthropic.AsyncAnthropic(api_key=key, base_url=url, max_retries=0) as client,
    ):
        yield client, swarm


def test_streamed_reply_matches_complete_reply() -> None:
    async def ask() -> None:
        async with talking("secret", token="secret") as (client, _):
            given: Any = {"model": "lm", "messages": user_message("Hi"), "max_tokens": 99}
            whole = await client.messages.create(**given)
            (block,) = whole.content
            assert block.type == "text"
            assert (block.text, whole.stop_reason) == (ANSWERS["Hi"], "end_turn")
            assert whole.usage.output_tokens == len(ANSWERS["Hi"].encode()) + 1
            async with client.messages.stream(**given) as stream:
                pieces = [text async for text in stream.text_stream]
                same = await stream.get_final_message()
            assert "".join(pieces) == block.text
            assert len(pieces) > 10
            assert same.usage == whole.usage
            counted = await client.messages.count_tokens(model="lm", messages=user_message("Hi"))
            assert counted.input_tokens == whole.usage.input_tokens
            stopped = await client.messages.create(**given, stop_sequences=[", w"])
            assert (stopped.stop_reason, stopped.stop_sequence) == ("stop_sequence", ", w")
            truncated = await client.messages.create(**{**given, "max_tokens": 3})
            assert truncated.stop_reason == "max_tokens"

    run(ask())


def test_zero_max_tokens_gives_an_empty_reply() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            given: Any = {"model": "lm", "messages": user_message("Hi"), "max_tokens": 0}
            async with client.messages.stream(**given) as stream:
                replies = [await stream.get_final_message(), await client.messages.create(**given)]
            for reply in replies:
                assert (reply.content, reply.stop_reason) == ([], "max_tokens")
                assert reply.usage.output_tokens == 0 < reply.usage.input_tokens

    run(ask())


def test_models_have_the_fields_of_the_client_s_type() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            listed = [model async for model in client.models.list()]
            model = await client.models.retrieve("lm")
            assert model in listed
            valid = anthropic.types.ModelInfo.model_validate(model.to_dict())
            assert valid.display_name == "lm"

    run(ask())


def test_conversation_with_a_tool() -> None:
    async def ask() -> None:
        async with talking() as (client, swarm):
            conversation: list[Any] = user_message("Weather?")
            given: Any = {"model": "lm", "max_tokens": 99, "tools": [TOOL]}
            async with client.messages.stream(**given, messages=conversation) as stream:
                answer = await stream.get_final_message()
            (call,) = answer.content
            assert call.type == "tool_use"
            assert (call.input, answer.stop_reason) == (CALL["arguments"], "tool_use")
            swarm.script.free = True
            result = {"type": "tool_result", "tool_use_id": call.id, "content": "sunny"}
            conversation += [
                {"role": "assistant", "content": [call.model_dump(exclude_none=True)]},
                {"role": "user", "content": [result, {"type": "text", "text": "And now?"}]},
            ]
            again = await client.messages.create(
                **given, messages=conversation, tool_choice={"type": "any"}, system="Be kind."
            )
            assert again.content[0].type == "tool_use"

    run(ask())


def test_errors_use_anthropic_types() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            make = client.messages.create
            with pytest.raises(anthropic.NotFoundError, match=r"no model 'claude' .* are lm"):
                await make(model="claude", messages=user_message("Hi"), max_tokens=9)
            image = [{"type": "image", "source": {"type": "url", "url": "http://127.0.0.1/"}}]
            search = {"type": "web_search_20250305", "name": "web_search"}
            named = {"type": "tool", "name": "web_search"}
            wrong: list[tuple[dict[str, Any], str]] = [
                ({"messages": [{"role": "user", "content": image}]}, "only text, not image"),
                ({"tools": [search], "tool_choice": {"type": "any"}}, "requires web_search_2025"),
                ({"tools": [TOOL, search], "tool_choice": named}, "requires web_search_2025"),
            ]
            for more, message in wrong:
                given: Any = {
                    "model": "lm",
                    "messages": user_message("Hi"),
                    "max_tokens": 9,
                    **more,
                }
                with pytest.raises(anthropic.BadRequestError, match=message):
                    await make(**given)

    run(ask())
