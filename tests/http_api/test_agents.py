"""The requests of coding agents, on their first and later turns, through the official clients."""

from __future__ import annotations

import json
from typing import Any

import pytest
from agent_requests import anthropic, reciting
from api_server import Person, openai, run, user_message
from chat_models import ALTERNATING, CONTEXT, HARMONY, XML
from pydantic import TypeAdapter

READ = {"type": "object", "properties": {"path": {"type": "string"}, "lines": {"type": "integer"}}}
THOUGHT = "I need the file.\n</think>\n\n"
CACHED = {"cache_control": {"type": "ephemeral"}}


def call(name: str, **values: object) -> str:
    body = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in values.items())
    return f"<tool_call>\n<function={name}>\n{body}</function>\n</tool_call>"


def test_claude_code_session(caplog: pytest.LogCaptureFixture) -> None:
    def request(number: int) -> dict[str, Any]:
        billing = f"x-anthropic-billing-header: cc_version=2.1; cch={number};"
        return {
            "model": "lm",
            "system": [{"type": "text", "text": text, **CACHED} for text in (billing, "You code.")],
            "tools": [
                {"name": "Read", "input_schema": READ, **CACHED},
                {"type": "web_search_20250305", "name": "web_search"},
            ],
            "thinking": {"type": "adaptive"},
            "output_config": {"effort": "high"},
            "context_management": {"edits": [{"type": "clear_thinking_20251015", "keep": "all"}]},
        }

    async def work() -> None:
        reply = f"{THOUGHT}{call('Read', path=12, lines=12)}\n{call('Read', path='b.png')}"
        async with reciting(XML, reply) as served:
            api = served.anthropic.beta.messages
            messages = [*user_message("Fix it."), {"role": "system", "content": "Today is Monday."}]
            async with api.stream(**request(1), max_tokens=32000, messages=messages) as stream:
                answer = await stream.get_final_message()
            thinking, first, second = answer.content
            assert (thinking.thinking, answer.stop_reason) == ("I need the file.", "tool_use")
            assert thinking.signature
            assert (first.input, second.input) == ({"path": "12", "lines": 12}, {"path": "b.png"})
            before = served.model.prompt
            assert "Monday" in before
            assert "web_search" not in before

            image = {"type": "image", "source": {"type": "base64", "data": "AA=="}}
            results = [
                {"type": "tool_result", "tool_use_id": first.id, "content": "x = 1", **CACHED},
                {"type": "tool_result", "tool_use_id": second.id, "content": [image]},
            ]
            messages += [
                {"role": "assistant", "content": answer.content},
                {"role": "user", "content": results},
            ]
            served.model.reply = "Easy.\n</think>\n\nDone."
            for number in (2, 3):
                answer = await api.create(**request(number), max_tokens=99, messages=messages)
            assert [block.type for block in answer.content] == ["thinking", "text"]
            assert answer.content[1].text == "Done."
            after = served.model.prompt
            assert after.startswith(before.rstrip()), "so the KV cache is reused"
            assert "<think>I need the file.</think>" in after
            assert "[image omitted" in after
            counted = await api.count_tokens(**request(4), messages=messages)
            assert counted.input_tokens == answer.usage.input_tokens

    run(work())
    first, second = caplog.messages  # not repeated for the same hints
    assert first == (
        "/v1/messages with lm does not use: context_management, the tool web_search_20250305, "
        "reasoning effort"
    )
    assert "image in a tool's result" in second


@pytest.mark.more
def test_codex_session(caplog: pytest.LogCaptureFixture) -> None:
    grammar = {"type": "grammar", "syntax": "lark", "definition": 'start: "*** Begin"'}
    read = {"type": "function", "name": "read", "parameters": READ, "strict": False}
    request: dict[str, Any] = {
        "model": "lm", "instructions": "You code.", "store": False, "prompt_cache_key": "1",
        "reasoning": {"summary": "auto"}, "include": ["reasoning.encrypted_content"],
        "text": {"verbosity": "low"},
        "tools": [
            {"type": "namespace", "name": "mcp__files__", "description": "", "tools": [read]},
            {"type": "custom", "name": "apply_patch", "format": grammar},
            {"type": "web_search"},
        ],
    }  # fmt: skip

    async def work() -> None:
        calls = call("mcp__files__read", lines=3), call("apply_patch", input='*** "a"\n+b')
        async with reciting(XML, THOUGHT + "I look.\n\n" + "\n".join(calls)) as served:
            api = served.openai.responses
            items: list[Any] = [{"role": "developer", "content": "No network."}]
            items += [*user_message("The folder is /a."), *user_message("Fix it.")]
            stream = await api.create(**request, input=items, stream=True)
            events = [event.to_dict() async for event in stream]
            TypeAdapter(list[openai.types.responses.ResponseStreamEvent]).validate_python(events)
            output = events[-1]["response"]["output"]
            assert [e["item"] for e in events if e["type"].endswith("item.done")] == output
            reasoning, message, function, custom = output
            assert reasoning["content"] == [{"type": "reasoning_text", "text": "I need the file."}]
            assert message["content"][0]["text"] == "I look."
            assert (function["namespace"], function["name"]) == ("mcp__files__", "read")
            assert json.loads(function["arguments"]) == {"lines": 3}
            assert (custom["type"], custom["input"]) == ("custom_tool_call", '*** "a"\n+b')
            assert "system\nYou code.\n\nNo network." in served.model.prompt

            items += [
                *output,
                {"type": "function_call_output", "call_id": function["call_id"], "output": "x"},
                {"type": "custom_tool_call_output", "call_id": custom["call_id"], "output": "ok"},
            ]
            served.model.reply = "Easy.\n</think>\n\nDone."
            async with api.stream(**request, input=items) as stream:
                answer = await stream.get_final_response()
            assert answer.output_text == "Done."
            assert answer.usage.output_tokens_details.reasoning_tokens == len("Easy.")
            _, turn, _ = served.model.prompt.split("<|im_start|>assistant\n")
            assert turn.startswith("<think>I need the file.</think>I look.<tool_call>")
            assert "<function=mcp__files__read>" in turn
            assert "<function=apply_patch><parameter=input>***" in turn

    run(work())
    (line,) = caplog.messages
    assert line.endswith(
        "reasoning.summary, text.verbosity, enforcing the grammar of apply_patch, "
        "the tool web_search"
    )


def test_tool_choice_names_a_function_in_a_namespace() -> None:
    functions = [{"type": "function", "name": name, "parameters": READ} for name in ("a", "b")]
    tools = [{"type": "namespace", "name": "files", "description": "", "tools": functions}]
    named = {"type": "function", "name": "b"}

    async def work() -> None:
        async with reciting(XML, call("files__b", lines=1)) as served:
            for choice in (named, {"type": "allowed_tools", "mode": "required", "tools": [named]}):
                answer = await served.openai.responses.create(
                    model="lm", input="Hi", tools=tools, tool_choice=choice
                )
                assert [(item.namespace, item.name) for item in answer.output] == [("files", "b")]
                assert "files__a" not in served.model.prompt

    run(work())


def test_truncated_tool_call_can_be_sent_back() -> None:
    function = {"name": "Read", "parameters": READ}

    async def work() -> None:
        reply = THOUGHT + call("Read", path="a/long/path")
        async with reciting(XML, reply) as served:
            limit, messages = reply.index("/path"), user_message("Hi")
            create = served.openai.chat.completions.create
            tools = [{"type": "function", "function": function}]
            answer = await create(model="lm", messages=messages, tools=tools, max_tokens=limit)
            (truncated,) = (message := answer.choices[0].message).tool_calls
            assert truncated.function.arguments == '{"path": "a/long'
            messages += [
                message,
                {"role": "tool", "tool_call_id": truncated.id, "content": "Bad JSON."},
            ]
            await create(model="lm", messages=messages, tools=tools, max_tokens=1)
            assert "<parameter=path>a/long</parameter>" in served.model.prompt

            create, tools = served.openai.responses.create, [{"type": "function", **function}]
            answer = await create(model="lm", input="Hi", tools=tools, max_output_tokens=limit)
            assert answer.output[-1].status == "incomplete"
            for arguments in (
                answer.output[-1].arguments,
                "not JSON",
                "[1]",
                '{"a": 1}}',
                "[" * 999,
            ):
                broken = {**answer.output[-1].to_dict(), "arguments": arguments}
                await create(model="lm", input=[*user_message("Hi"), broken], max_output_tokens=1)

    run(work())


def test_reasoning_stays_in_content_unless_requested() -> None:
    async def work() -> None:
        async with reciting(XML, f"{THOUGHT}Hi") as served:

            async def message(**more: Any) -> Any:
                create = served.openai.chat.completions
                answer = await create.create(model="lm", messages=user_message("Hi"), **more)
                return answer.choices[0].message

            assert (await message()).content == f"<think>\n{THOUGHT}Hi"
            separate = await message(reasoning_effort="high")
            assert (separate.reasoning_content, separate.content) == ("I need the file.", "Hi")
            served.model.reply = '{"name": "Ann", "age": 3}'
            parsed = await served.openai.responses.parse(model="lm", input="Hi", text_format=Person)
            assert parsed.output_parsed == Person(name="Ann", age=3)

    run(work())


def test_gpt_oss_reasons_with_the_effort_and_calls_a_strict_tool() -> None:
    reply = (
        "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
        '<|channel|>commentary to=functions.Read <|constrain|>json<|message|>{"lines": 2}'
    )
    tools = [{"type": "function", "name": "Read", "parameters": READ, "strict": True}]

    async def work() -> None:
        async with reciting(HARMONY, reply) as served:
            create = served.openai.responses.create
            answer = await create(
                model="lm", input="Hi", tools=tools, reasoning={"effort": "xhigh"}
            )
            reasoning, made = answer.output
            assert (reasoning.content[0].text, made.arguments) == ("Hm.", '{"lines": 2}')
            assert "Reasoning: high" in served.model.prompt
            await create(
                model="lm", input=[*user_message("Hi"), *answer.output], max_output_tokens=1
            )
            assert "<|channel|>analysis<|message|>Hm.<|end|>" in served.model.prompt

    run(work())


@pytest.mark.parametrize("template", [XML, HARMONY, ALTERNATING], ids=["xml", "harmony", "plain"])
def test_a_trailing_assistant_message_is_continued(template: str) -> None:
    async def work() -> None:
        async with reciting(template, " to three") as served:
            messages = [*user_message("Count."), {"role": "assistant", "content": "From one"}]
            create = served.anthropic.messages.create
            answer = await create(model="lm", messages=messages, max_tokens=99)
            assert served.model.prompt.endswith("From one")
            assert [block.text for block in answer.content] == [" to three"]
            schema = {"format": {"type": "json_schema", "schema": READ}}
            with pytest.raises(anthropic.BadRequestError, match="cannot be continued under"):
                await create(model="lm", messages=messages, max_tokens=9, output_config=schema)

            create = served.openai.chat.completions.create
            await create(model="lm", messages=messages, max_tokens=1)
            assert not served.model.prompt.endswith("From one")
            await create(model="lm", messages=messages, extra_body={"continue_final_message": True})
            assert served.model.prompt.endswith("From one")

    run(work())


def test_overlong_prompt_can_be_counted() -> None:
    async def work() -> None:
        async with reciting(XML) as served:
            api, messages = served.anthropic.messages, user_message("x" * CONTEXT)
            assert (await api.count_tokens(model="lm", messages=messages)).input_tokens > CONTEXT
            with pytest.raises(anthropic.BadRequestError, match="prompt is too long"):
                await api.create(model="lm", messages=messages, max_tokens=1)

    run(work())
