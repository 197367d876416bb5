"""The HTTP API, through OpenAI's official client."""

from __future__ import annotations

import asyncio
import base64
import json
from types import SimpleNamespace
from typing import Any

import aiohttp
import numpy as np
import pytest
from api_server import ANSWERS, CALL, ENDLESS, Person, openai, run, server, talking, user_message
from scripted_model import Script, tokenizer_files

from p2pnet.errors import UsageError
from p2pnet.http_api.anthropic import MessagesRequest
from p2pnet.http_api.http_server import listen
from p2pnet.http_api.openai_requests import ChatRequest
from p2pnet.http_api.responses import ResponsesRequest
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.prefill_decode import TEXTS_MAX
from p2pnet.language.models.config_json import POOLING
from p2pnet.language.text.tokenizer import PretrainedTokenizer

TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}]


def test_streamed_reply_matches_complete_reply() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            whole = await client.chat.completions.create(
                model="lm",
                messages=user_message("Hi"),
                temperature=0,
                logprobs=True,
                top_logprobs=2,
            )
            (choice,) = whole.choices
            assert (choice.message.content, choice.finish_reason) == (ANSWERS["Hi"], "stop")
            assert whole.usage is not None
            assert whole.usage.completion_tokens == len(ANSWERS["Hi"].encode()) + 1
            assert choice.logprobs is not None
            assert choice.logprobs.content is not None
            first = choice.logprobs.content[0]
            assert [top.token for top in first.top_logprobs] == ["H", "?"]
            assert first.logprob == pytest.approx(-0.1269, abs=1e-3)  # -log(1 + e**-2)
            stream = await client.chat.completions.create(
                model="lm", messages=user_message("Hi"), temperature=0, stream=True,
                stream_options={"include_usage": True},
            )  # fmt: skip
            chunks = [chunk async for chunk in stream]
            pieces = [chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices]
            assert "".join(pieces) == ANSWERS["Hi"]
            assert len(pieces) > 10, "it comes as it is written"
            assert chunks[-2].choices[0].finish_reason == "stop"
            assert chunks[-1].usage == whole.usage

    run(ask())


@pytest.mark.filterwarnings("ignore:deprecated")  # /v1/completions, in OpenAI's own client
def test_stop_sequences_max_tokens_and_several_choices() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            make = client.chat.completions.create
            truncated = await make(
                model="lm", messages=user_message("Hi"), temperature=0, max_tokens=5
            )
            assert truncated.choices[0].message.content == "Hello"
            assert truncated.choices[0].finish_reason == "length"
            stopped = await make(
                model="lm", messages=user_message("Hi"), temperature=0, stop=["x", ", w"]
            )
            assert stopped.choices[0].message.content == "Hello"
            assert stopped.choices[0].finish_reason == "stop"
            two = await make(model="lm", messages=user_message("Hi"), temperature=0, n=2)
            assert [choice.message.content for choice in two.choices] == [ANSWERS["Hi"]] * 2
            text = await client.completions.create(
                model="lm", prompt=["Once upon", "Hi"], temperature=0, echo=True
            )
            assert [choice.text for choice in text.choices] == [
                "Once upon a time",
                "Hi" + ANSWERS["Hi"],
            ]

    run(ask())


@pytest.mark.parametrize("stream", [False, True])
def test_logprobs_list_each_token_once_with_its_bytes(stream: bool) -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            answer = await client.chat.completions.create(
                model="lm", messages=user_message("Hi"), temperature=0, logprobs=True, stream=stream
            )
            choices = [chunk.choices[0] async for chunk in answer] if stream else answer.choices
            entries = [
                entry for choice in choices if choice.logprobs for entry in choice.logprobs.content
            ]
            assert [entry.bytes for entry in entries] == [[byte] for byte in ANSWERS["Hi"].encode()]
            assert [entry.token for entry in entries][7:10] == ["w", "\\xc3", "\\xb6"]

    run(ask())


@pytest.mark.filterwarnings("ignore:deprecated")
@pytest.mark.parametrize("stream", [False, True])
def test_completion_logprobs_have_text_offsets(stream: bool) -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            answer = await client.completions.create(
                model="lm", prompt="Hi", echo=True, logprobs=1, temperature=0, max_tokens=99,
                stream=stream,
            )  # fmt: skip
            choices = [chunk.choices[0] async for chunk in answer] if stream else answer.choices
            assert "".join(choice.text for choice in choices) == "Hi" + ANSWERS["Hi"]
            reports = [choice.logprobs for choice in choices if choice.logprobs]
            tokens = [token for part in reports for token in part.tokens]
            logprobs = [logprob for part in reports for logprob in part.token_logprobs]
            assert tokens[:3] == ["H", "i", "H"]
            assert tokens[-6:] == ["bytes:\\xb6", "r", "l", "d", "!", "<|im_end|>"]
            assert logprobs[0] is None, "it follows nothing"
            assert logprobs[1] < -20, "the model expected another one"
            assert logprobs[2:] == pytest.approx([-0.1269] * (len(tokens) - 2), abs=1e-3)
            places = [offset for part in reports for offset in part.text_offset]
            assert places == [*range(11), 10, 11, 12, 13, 14, 15], "ö is one letter of two tokens"

    run(ask())


@pytest.mark.filterwarnings("ignore:deprecated")
def test_prompt_logprobs_without_generation() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            long = "so long that it is read in parts: " * 9
            answer = await client.completions.create(
                model="lm", prompt=[long, "ll"], echo=True, logprobs=1, max_tokens=0
            )
            whole, two = answer.choices
            assert (whole.text, whole.finish_reason) == (long, "length")
            assert whole.logprobs
            assert two.logprobs
            assert len(whole.logprobs.token_logprobs or ()) == len(long)
            assert two.logprobs.token_logprobs == [None, pytest.approx(-0.1269, abs=1e-3)]
            assert two.logprobs.top_logprobs == [None, {"l": two.logprobs.token_logprobs[1]}]
            assert answer.usage
            assert answer.usage.completion_tokens == 0

    run(ask())


def test_prompt_logprobs_as_lm_eval_requests_them() -> None:
    """lm-eval sums the logprobs after the context, except for the one token that it generates."""

    async def ask() -> None:
        async with server() as (swarm, url), aiohttp.ClientSession() as client:
            swarm.script.free = True
            prompts = [swarm.script.tokenizer.encode(text) for text in ("Once upon a time", "Hill")]
            asked = {
                "model": "lm", "prompt": prompts, "temperature": 0, "max_tokens": 1, "logprobs": 1,
                "seed": 1234, "echo": True,
            }  # fmt: skip
            async with client.post(f"{url}/v1/completions", json=asked) as answer:
                choices = (await answer.json())["choices"]
            assert [choice["index"] for choice in choices] == [0, 1]
            for prompt, choice in zip(prompts, choices, strict=True):
                logprobs = choice["logprobs"]
                assert (
                    len(logprobs["token_logprobs"])
                    == len(logprobs["top_logprobs"])
                    == len(prompt) + 1
                )
                places = zip(
                    logprobs["token_logprobs"][1:], logprobs["top_logprobs"][1:], strict=True
                )
                assert all(probability <= max(top.values()) for probability, top in places)

    run(ask())


NOT_GIVEN = (
    "stream", "stream_options", "n", "max_tokens", "max_completion_tokens", "temperature", "top_p",
    "top_k", "seed", "stop", "presence_penalty", "frequency_penalty", "logit_bias", "tools",
    "tool_choice", "parallel_tool_calls", "logprobs", "top_logprobs", "response_format", "user",
)  # fmt: skip


@pytest.mark.parametrize(
    "given",
    [
        dict.fromkeys(NOT_GIVEN),
        {"max_tokens": -1, "top_k": -1, "top_p": 0, "seed": -1},
        {"max_completion_tokens": None, "max_tokens": 500, "stream_options": {"x": None}},
        {"response_format": {"type": "text"}, "tool_choice": "auto", "n": 1, "store": False},
        {"messages": [{"role": "user", "content": [{"type": "text", "text": "Hi"}], "name": None}]},
    ],
)  # fmt: skip
def test_neutral_values_of_unsupported_fields_are_accepted(given: dict[str, Any]) -> None:
    async def ask() -> None:
        async with server() as (_, url), aiohttp.ClientSession() as client:
            asked = {"model": "lm", "messages": user_message("Hi"), **given}
            async with client.post(f"{url}/v1/chat/completions", json=asked) as answer:
                found = await answer.json()
                assert answer.status == 200, found
                assert found["choices"][0]["message"]["content"] == ANSWERS["Hi"]

    run(ask())


@pytest.mark.parametrize(
    ("path", "field", "value"),
    [
        ("chat/completions", "audio", {"voice": "ash"}),
        ("chat/completions", "functions", [{"name": "weather"}]),
        ("chat/completions", "modalities", ["text", "audio"]),
        ("chat/completions", "typical_p", 0.5),
        ("completions", "suffix", "the end"),
        ("completions", "best_of", 3),
    ],
)
def test_unsupported_fields_are_refused_by_name(path: str, field: str, value: Any) -> None:
    async def ask() -> None:
        async with server() as (_, url), aiohttp.ClientSession() as client:
            asked = {"model": "lm", "messages": user_message("Hi"), "prompt": "Hi", field: value}
            async with client.post(f"{url}/v1/{path}", json=asked) as answer:
                error = (await answer.json())["error"]
                assert (answer.status, error["param"]) == (400, field)
                assert error["message"].startswith(f"{field} cannot be ")

    run(ask())


@pytest.mark.parametrize("base", ["/v1", "", "/v1/v1"])
def test_base_url_works_with_or_without_v1(base: str) -> None:
    async def ask() -> None:
        async with server() as (_, url), aiohttp.ClientSession() as client:
            async with client.get(f"{url}{base}/models") as answer:
                assert [model["id"] for model in (await answer.json())["data"]] == ["lm"]
            asked = {
                "model": "lm",
                "messages": user_message("Hi"),
                "max_tokens": 99,
                "temperature": 0,
            }
            async with client.post(f"{url}{base}/messages", json=asked) as answer:
                assert (await answer.json())["content"][0]["text"] == ANSWERS["Hi"]

    run(ask())


def test_a_call_and_its_result_keep_a_common_id() -> None:
    call = {"id": "call_of_another_server", "function": {"name": "time", "arguments": "{}"}}
    asked = ChatRequest.model_validate(
        {
            "model": "lm",
            "messages": [
                {"role": "assistant", "content": None, "tool_calls": [call]},
                {"role": "tool", "content": "noon", "tool_call_id": call["id"]},
            ],
        }
    )
    calls, result = [message.plain() for message in asked.messages]
    assert calls["tool_calls"][0]["id"] == result["tool_call_id"]
    assert len(result["tool_call_id"]) == 9


def test_constrained_decoding() -> None:
    """Unconstrained, the model predicts `Hello, wörld!`, and otherwise question marks."""

    async def ask() -> None:
        async with talking() as (client, swarm):
            swarm.script.free = True
            parsed = await client.chat.completions.parse(
                model="lm", messages=user_message("Hi"), response_format=Person, temperature=0
            )  # fmt: skip
            assert parsed.choices[0].message.parsed == Person(name="", age=0)

            async def text(**asked: Any) -> str:
                answer = await client.chat.completions.create(
                    model="lm",
                    messages=user_message("Hi"),
                    temperature=0,
                    max_tokens=60,
                    extra_body=asked,
                )
                return answer.choices[0].message.content or ""

            assert await text(guided_choice=["Help", "Yes"]) == "Help"
            assert await text(structured_outputs={"regex": "[A-F]{3}"}) == "AAA"
            assert await text(grammar='root ::= "He" [xy]') == "Hex"
            wrong: list[tuple[dict[str, Any], str]] = [
                ({"guided_regex": "(", }, "grammar or schema cannot be used"),
                ({"guided_regex": "a", "guided_choice": ["b"]}, "give only one of"),
                ({"json_schema": {"type": "nonsense"}}, "Invalid type: nonsense"),
            ]  # fmt: skip
            for asked, message in wrong:
                with pytest.raises(openai.BadRequestError, match=message):
                    await text(**asked)

    run(ask())


def test_required_tool_is_called() -> None:
    async def ask() -> None:
        async with talking() as (client, swarm):
            swarm.script.free = True
            named: Any = {"type": "function", "function": {"name": "weather"}}
            for choice in ("required", named):
                answer = await client.chat.completions.create(
                    model="lm", messages=user_message("Hi"), tools=TOOLS, tool_choice=choice,  # type: ignore
                    parallel_tool_calls=False, temperature=0, max_tokens=200,
                )  # fmt: skip
                (call,) = answer.choices[0].message.tool_calls or ()
                assert call.type == "function"
                assert (call.function.name, answer.choices[0].finish_reason) == (
                    "weather",
                    "tool_calls",
                )
            with pytest.raises(openai.BadRequestError, match="time is not one of the tools"):
                await client.chat.completions.create(
                    model="lm", messages=user_message("Hi"), tools=TOOLS,  # type: ignore
                    tool_choice={"type": "function", "function": {"name": "time"}},
                )  # fmt: skip

    run(ask())


@pytest.mark.parametrize("stream", [False, True])
def test_tools_are_called(stream: bool) -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            given: Any = {
                "model": "lm", "messages": user_message("Weather?"), "tools": TOOLS,
                "temperature": 0,
            }  # fmt: skip
            if stream:
                chunks = [
                    chunk
                    async for chunk in await client.chat.completions.create(**given, stream=True)
                ]
                deltas = [chunk.choices[0].delta for chunk in chunks]
                first, *rest = [call for delta in deltas for call in delta.tool_calls or ()]
                assert len(rest) > 10, "its arguments come as they are written"
                arguments = "".join(call.function.arguments or "" for call in rest if call.function)
                assert first.function
                assert first.function.name == "weather"
                end = chunks[-1].choices[0].finish_reason
            else:
                (choice,) = (await client.chat.completions.create(**given)).choices
                assert choice.message.content is None
                (call,), end = choice.message.tool_calls or [], choice.finish_reason
                assert call.type == "function"
                arguments = call.function.arguments
            assert end == "tool_calls"
            assert json.loads(arguments) == CALL["arguments"]

    run(ask())


def test_reasoning_can_be_disabled() -> None:
    request_body: dict[str, Any] = {"model": "lm", "messages": user_message("Hi")}
    tokenizer = PretrainedTokenizer(tokenizer_files())
    for asked in (
        ChatRequest.model_validate(request_body | {"reasoning_effort": "none"}),
        ResponsesRequest.model_validate(
            {"model": "lm", "input": "Hi", "reasoning": {"effort": "none"}}
        ).chat(),
        MessagesRequest.model_validate(
            request_body | {"thinking": {"type": "disabled"}, "max_tokens": 9}
        ).chat(),
    ):
        assert asked.settings_for(tokenizer)[0] == {"enable_thinking": False}
    more = {"reasoning_effort": "none", "chat_template_kwargs": {"enable_thinking": True}}
    assert ChatRequest.model_validate(request_body | more).settings_for(tokenizer)[0] == {
        "enable_thinking": True
    }
    assert ChatRequest.model_validate(request_body).settings_for(tokenizer)[0] == {}


def test_long_conversation_is_truncated_from_the_start() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            request_body: Any = [{"role": "system", "content": "Be kind."}]
            for _ in range(9):
                request_body += [
                    *user_message("and then? " * 5),
                    {"role": "assistant", "content": "Nothing."},
                ]
            request_body += user_message("Hi")
            with pytest.raises(openai.BadRequestError, match="maximum context length"):
                await client.chat.completions.create(model="lm", messages=request_body)
            answer = await client.chat.completions.create(
                model="lm", messages=request_body, temperature=0, extra_body={"truncation": "auto"}
            )
            assert answer.choices[0].message.content == ANSWERS["Hi"]
            dropped = (answer.model_extra or {})["dropped"]
            assert dropped % 2 == 0, "whole turns"
            assert answer.usage
            assert answer.usage.prompt_tokens <= 0.75 * 512, "there is room for an answer"

    run(ask())


def test_errors_use_openai_types() -> None:
    async def ask() -> None:
        async with talking() as (client, _):
            make = client.chat.completions.create
            with pytest.raises(
                openai.NotFoundError, match=r"no model 'gpt' .* there are lm$"
            ) as found:
                await make(model="gpt", messages=user_message("Hi"))
            assert found.value.code == "model_not_found"
            wrong: dict[str, Any] = {
                "temperature": 9, "n": 100, "messages": [], "top_p": 2, "stop": [""],
            }  # fmt: skip
            for name, value in wrong.items():
                with pytest.raises(openai.BadRequestError):
                    await make(**{"model": "lm", "messages": user_message("Hi"), name: value})
            with pytest.raises(openai.BadRequestError, match="digits is not a language model"):
                await make(model="digits", messages=user_message("Hi"))
            with pytest.raises(openai.BadRequestError, match=r"the text has .* shorten it") as long:
                await make(model="lm", messages=user_message("Hi" * 600), stream=True)
            assert long.value.code == "context_length_exceeded"
            assert [model.id async for model in client.models.list()] == ["lm"]
            assert (await client.models.retrieve("lm")).id == "lm"
            found_any = await make(
                model="lm", messages=user_message("Hi"), extra_body={"no_such_field": 1}
            )
            assert found_any.choices[0].message.content == ANSWERS["Hi"]

    run(ask())


def test_charter_name_serves_its_latest_release() -> None:
    charter = "c" * 32

    async def ask() -> None:
        async with talking() as (client, swarm):
            for release, answer in (("1" * 32, "the first"), ("2" * 32, "the second")):
                script = Script({"Hi": answer})
                writer = TextGenerator(script, script.tokenizer, together=True)  # type: ignore

                async def the_writer(writer: TextGenerator = writer) -> TextGenerator:
                    return writer

                info = SimpleNamespace(network_id=release)
                swarm._networks[charter] = SimpleNamespace(writer=the_writer, info=info)
                completion = await client.chat.completions.create(
                    model=charter, messages=user_message("Hi"), temperature=0
                )
                assert completion.choices[0].message.content == answer

    run(ask())


def test_embeddings() -> None:
    async def ask() -> None:
        async with talking() as (client, swarm):
            encode, make = swarm.script.tokenizer.encode, client.embeddings.create

            def wanted(text: str, dimensions: int = 32) -> Any:
                """The normalized mean of the token embeddings."""
                total = np.bincount([token % 32 for token in encode(text)], minlength=32)[
                    :dimensions
                ]
                return pytest.approx((total / np.linalg.norm(total)).tolist(), abs=1e-6)

            long = "so long that it is read in parts: " * 9
            texts = ["Hi", "Hello, wörld!", long]
            for more in ({}, {"encoding_format": "float"}, {"encoding_format": "base64"}):
                found = await make(model="lm", input=texts, **more)  # type: ignore[arg-type]
                assert [row.index for row in found.data] == [0, 1, 2]
                for text, row in zip(texts, found.data, strict=True):
                    assert row.embedding == wanted(text) or more == {"encoding_format": "base64"}
                assert found.usage.prompt_tokens == sum(len(encode(text)) for text in texts)
            raw: Any = found.data[0].embedding
            assert np.frombuffer(base64.b64decode(raw), "<f4").tolist() == wanted("Hi")
            (row,) = (await make(model="lm", input="Hello", dimensions=20)).data
            assert row.embedding == wanted("Hello", 20)
            # A text that exceeds the context is embedded in pieces.
            long = "Hi" * 300
            (row,) = (await make(model="lm", input=long)).data
            first, rest = (np.array(wanted(text).expected) for text in (long[:512], long[512:]))
            both = 512 * first + 88 * rest
            assert row.embedding == pytest.approx((both / np.linalg.norm(both)).tolist(), abs=1e-6)
            wrong: list[tuple[str, Any]] = [
                ("none of them empty", ""), ("none of them empty", ["Hi", ""]),
                ("one or more texts", []), ("at most 2048", ["Hi"] * 2049),
                ("input", 7),
                ("send texts", [9906]), ("send texts", [[9906, 11]]),  # OpenAI's token ids
            ]  # fmt: skip
            for message, value in wrong:
                with pytest.raises(openai.BadRequestError, match=message):
                    await make(model="lm", input=value)
            with pytest.raises(openai.BadRequestError, match="lm has only 32"):
                await make(model="lm", input="Hi", dimensions=33)
            with pytest.raises(openai.BadRequestError, match="digits is not a language model"):
                await make(model="digits", input="Hi")

    run(ask())


def test_embeddings_use_the_checkpoints_pooling() -> None:
    script = Script({})

    def embedded(mode: str) -> Any:
        files = tokenizer_files() | {POOLING: json.dumps({"dimension": 32, mode: True})}
        writer = TextGenerator(script, PretrainedTokenizer(files))  # type: ignore[arg-type]
        return run(writer.embed([5, 4, 3] * 70)).tolist()

    assert embedded("pooling_mode_lasttoken") == np.eye(32)[3].tolist()
    assert embedded("pooling_mode_cls_token") == np.eye(32)[5].tolist()
    assert embedded("pooling_mode_mean_tokens")[2:6] == pytest.approx([0, *[3**-0.5] * 3])
    with pytest.raises(UsageError, match="lm generates text and has no embeddings"):
        embedded("pooling_mode_max_tokens")


def test_disconnecting_client_frees_its_slot() -> None:
    async def ask() -> None:
        async with talking() as (client, swarm):

            async def begin() -> Any:
                stream = await client.chat.completions.create(
                    model="lm", messages=user_message("Sing"), temperature=0, stream=True
                )
                for _ in range(2):  # the role is sent before the sequence is admitted
                    await anext(aiter(stream))
                return stream

            swarm.script.stuck = ENDLESS[:8]  # so that none of them ends
            all_places = await asyncio.gather(*(begin() for _ in range(TEXTS_MAX)))
            for stream in all_places:
                await stream.close()
            other = await client.chat.completions.create(
                model="lm", messages=user_message("Hi"), temperature=0
            )
            assert other.choices[0].message.content == ANSWERS["Hi"]

    run(ask())


def test_foreign_origins_hosts_and_keys_are_refused() -> None:
    async def ask() -> None:
        async with talking("wrong", token="secret") as (client, _):
            with pytest.raises(openai.AuthenticationError):
                await client.models.list()
        async with talking("secret", token="secret") as (client, _):
            assert (await client.models.list()).data
        async with server() as (_, url), aiohttp.ClientSession() as browser:
            models = f"{url}/v1/models"
            for headers, status in (
                ({}, 200),
                ({"Origin": url}, 200),
                ({"Origin": "https://other.example"}, 403),
                ({"Origin": "null"}, 403),  # a sandboxed frame of any site
                ({"Host": "other.example"}, 403),  # DNS rebinding
            ):
                async with browser.get(models, headers=headers) as answer:
                    assert answer.status == status, headers
            async with browser.post(f"{url}/v1/completions", data=b"{") as answer:
                assert answer.status == 400
                assert (await answer.json())["error"]["message"] == "the body is not JSON"
            async with browser.get(f"{url}/nowhere") as answer:
                assert (answer.status, answer.content_type) == (404, "application/json")
            async with browser.get(url) as answer:
                assert "<html" in await answer.text()

    run(ask())


@pytest.mark.parametrize(
    ("address", "error"),
    [
        ("0.0.0.0:0", "--token"),
        ("nonsense", "not an address"),
        ("127.0.0.1:99999", "not an address"),
    ],
)
def test_invalid_listen_addresses_are_refused(address: str, error: str) -> None:
    with pytest.raises(UsageError, match=error):
        listen(address, "")
