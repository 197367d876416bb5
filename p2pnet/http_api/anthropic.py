"""Requests and responses of Anthropic's /v1/messages. Sans-I/O."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from hashlib import sha256
from typing import Annotated, Any, Literal

from pydantic import Field

from p2pnet.errors import UsageError
from p2pnet.http_api.content_blocks import Block, BlockEncoder
from p2pnet.http_api.errors import Failure
from p2pnet.http_api.openai_requests import NO_REASONING, ChatRequest
from p2pnet.http_api.sse import Event
from p2pnet.language.generation.generator import LENGTH
from p2pnet.language.text.chat_messages import tool_output
from p2pnet.language.text.request_model import RequestModel

# Claude Code starts its system prompt with this line, which differs in each request. It means
# nothing to a model, and would prevent any reuse of the KV cache.
_BILLING_LINE = re.compile(r"\Ax-anthropic-billing-header:.*\n?")
_SERVER_BLOCKS = ("_tool_use", "_tool_result")  # suffixes of the block types of server tools


class _Block(RequestModel):
    """A content block of any type."""

    type: str = "text"
    text: str = ""
    thinking: str = ""
    id: str = ""
    name: str = ""
    input: dict[str, Any] = {}
    tool_use_id: str = ""
    tool_name: str = ""
    content: Any = ""


class _Result(RequestModel):
    content: str | list[_Block] = ""


class _InputMessage(RequestModel):
    role: Literal["user", "assistant", "system"]
    content: str | list[_Block]


class _Tool(RequestModel):
    """A function tool; other types exist only on Anthropic's servers or in its models."""

    type: str = "custom"
    name: str = ""
    description: str = ""
    input_schema: dict[str, Any] = {}
    strict: bool = False

    def function(self) -> dict[str, Any]:
        """The tool in the format of /v1/chat/completions."""
        given = self.model_dump(include={"description", "strict"})
        function = {"name": self.name or None, **given, "parameters": self.input_schema}
        return {"type": "function", "function": function}


class _Choice(RequestModel):
    type: Literal["auto", "any", "tool", "none"]
    name: str = ""
    disable_parallel_tool_use: bool = False

    def chosen(self) -> Any:
        """The choice in the format of /v1/chat/completions."""
        if self.type == "tool":
            return {"type": "function", "function": {"name": self.name}}
        return "required" if self.type == "any" else self.type


class _Output(RequestModel):
    hints = {"task_budget": []}

    format: dict[str, Any] = {}
    effort: str = ""


class _Thinking(RequestModel):
    hints = {"budget_tokens": [], "display": ["summarized"]}

    type: str = ""


class CountTokensRequest(RequestModel):
    """A request for /v1/messages/count_tokens."""

    hints = {"container": [], "mcp_servers": [[]], "context_management": [{}]}

    model: str
    messages: Annotated[list[_InputMessage], Field(min_length=1)]
    system: str | list[_Block] = ""
    tools: list[_Tool] = []
    tool_choice: _Choice = _Choice(type="auto")
    output_config: _Output = _Output()
    thinking: _Thinking = _Thinking()

    def chat(self, **more: Any) -> ChatRequest:
        """Translates the request to /v1/chat/completions."""
        unused = self.all_unused(thinking=self.thinking, output_config=self.output_config)
        system = _BILLING_LINE.sub("", _texts(self.system))
        messages = [{"role": "system", "content": system}] if system else []
        for message in self.messages:
            messages += _messages(message, unused)
        if len(messages) > 1 and _is_prefill(messages[-1]) and not messages[-1]["content"]:
            messages.pop()
        if schema := self.output_config.format.get("schema"):
            more["response_format"] = {"type": "json_schema", "json_schema": {"schema": schema}}
        disabled = self.thinking.type == "disabled"
        thinks = bool(self.thinking.type) and not disabled
        effort = NO_REASONING if disabled else self.output_config.effort
        if not thinks and not disabled and effort:  # it would enable thinking blocks
            effort = ""
            unused.append("output_config.effort")
        chat = ChatRequest.model_validate(
            {
                "model": self.model,
                "messages": messages,
                "continue_final_message": bool(messages) and _is_prefill(messages[-1]),
                "tools": self._functions(unused),
                "tool_choice": self.tool_choice.chosen(),
                "reasoning_effort": effort,
                "include_reasoning": thinks,
                "chat_template_kwargs": {"enable_thinking": True} if thinks else {},
                "parallel_tool_calls": not self.tool_choice.disable_parallel_tool_use,
                **more,
            }
        )
        chat.unused += unused
        return chat

    def _functions(self, unused: list[str]) -> list[dict[str, Any]]:
        """The function tools. Raises UsageError if `tool_choice` requires another type."""
        functions = [tool.function() for tool in self.tools if tool.type == "custom"]
        choice = self.tool_choice
        for tool in self.tools:
            if tool.type == "custom":
                continue
            named = choice.type == "tool" and choice.name == tool.name
            if named or (choice.type == "any" and not functions):
                raise UsageError(
                    f"tool_choice requires {tool.type}, which is not available here: offer a tool "
                    "with an input_schema"
                )
            unused.append(f"the tool {tool.type}")
        return functions


class MessagesRequest(CountTokensRequest):
    """A request for /v1/messages."""

    max_tokens: Annotated[int, Field(ge=0)]
    stream: bool = False
    stop_sequences: list[str] = []
    temperature: Annotated[float, Field(ge=0, le=1)] | None = None
    top_p: float | None = None
    top_k: int | None = None

    def chat(self, **more: Any) -> ChatRequest:
        same = {"max_tokens", "stream", "temperature", "top_p", "top_k"}
        return super().chat(stop=self.stop_sequences, **self.model_dump(include=same), **more)


def _messages(message: _InputMessage, unused: list[str]) -> Iterator[dict[str, Any]]:
    """Translates a message; each tool result becomes a separate message."""
    if isinstance(message.content, str):
        yield {"role": message.role, "content": message.content}
        return
    rest, calls, reasoning = [], [], ""
    for block in message.content:
        if block.type == "tool_result":
            result = _result(block, unused)
            yield {"role": "tool", "tool_call_id": block.tool_use_id, "content": result}
        elif block.type == "tool_use":
            function = {"name": block.name or None, "arguments": block.input}
            calls.append({"id": block.id, "type": "function", "function": function})
        elif block.type in ("thinking", "redacted_thinking"):
            reasoning += block.thinking
        elif block.type.endswith(_SERVER_BLOCKS):
            unused.append(f"earlier {block.type}")
        else:
            rest.append(block)
    if rest or calls:
        content = {"content": _texts(rest), "reasoning_content": reasoning}
        yield {"role": message.role, **content, "tool_calls": calls}


def _is_prefill(message: dict[str, Any]) -> bool:
    """Whether a last message is the start of the reply, for the model to continue."""
    return message["role"] == "assistant" and not message.get("tool_calls")


def _result(block: _Block, unused: list[str]) -> str:
    content = _Result.model_validate({"content": block.content}).content
    if isinstance(content, str):
        return content
    texts = (
        (part.type, {"text": part.text, "tool_reference": part.tool_name}.get(part.type))
        for part in content
    )
    return tool_output(texts, unused)


def _texts(given: str | list[_Block]) -> str:
    if isinstance(given, str):
        return given
    if other := next((block.type for block in given if block.type != "text"), None):
        raise UsageError(f"the model reads only text, not {other}")
    return "\n".join(block.text for block in given)


class Message(BlockEncoder):
    """Encodes the response to a /v1/messages request."""

    def __init__(self, model: str) -> None:
        super().__init__()
        self._model, self._id = model, f"msg_{os.urandom(12).hex()}"

    def whole(self) -> dict[str, Any]:
        return {
            "id": self._id,
            "type": "message",
            "role": "assistant",
            "model": self._model,
            "content": [_block(block) for block in self.blocks],
            **self._end(),
            "usage": self._usage(),
        }

    def begun(self) -> Iterator[Event]:
        yield {"type": "message_start", "message": self.whole()}

    def opened(self, block: Block) -> Iterator[Event]:
        begin = {"index": block.index, "content_block": _block(block)}
        yield {"type": "content_block_start", **begin}

    def extended(self, block: Block, text: str) -> Iterator[Event]:
        delta = {"type": "text_delta", "text": text}
        if block.call:
            delta = {"type": "input_json_delta", "partial_json": text}
        elif block.is_reasoning:
            delta = {"type": "thinking_delta", "thinking": text}
        yield {"type": "content_block_delta", "index": block.index, "delta": delta}

    def closed(self, block: Block) -> Iterator[Event]:
        if block.is_reasoning:
            delta = {"type": "signature_delta", "signature": _signature(block.text)}
            yield {"type": "content_block_delta", "index": block.index, "delta": delta}
        yield {"type": "content_block_stop", "index": block.index}

    def ended(self) -> Iterator[Event]:
        yield {"type": "message_delta", "delta": self._end(), "usage": self._usage()}
        yield {"type": "message_stop"}

    def failed(self, failure: Failure) -> Iterator[Event]:
        yield failure.for_anthropic()

    def keep_alive(self) -> Event | None:
        return {"type": "ping"}

    def _end(self) -> dict[str, Any]:
        if not self.ending:
            return {"stop_reason": None, "stop_sequence": None}
        reason = "stop_sequence" if self.ending.stop else "end_turn"
        if self.ending.end == LENGTH:
            reason = "max_tokens"
        elif any(block.call for block in self.blocks):
            reason = "tool_use"
        return {"stop_reason": reason, "stop_sequence": self.ending.stop or None}

    def _usage(self) -> dict[str, int]:
        written = self.ending.tokens if self.ending else 0
        return {"input_tokens": self.prompt_tokens, "output_tokens": written}


def model_info(model: dict[str, Any]) -> dict[str, Any]:
    """Translates an entry of OpenAI's /v1/models. Anthropic's `capabilities` are other ones."""
    return model | {
        "type": "model", "display_name": model["id"], "created_at": "1970-01-01T00:00:00Z",
        "lifecycle": "active", "capabilities": None,
    }  # fmt: skip


def _arguments(text: str) -> Any:
    """Parses a call's arguments; an empty object if they were truncated."""
    try:
        return json.loads(text)
    except ValueError:
        return {}


def _block(block: Block) -> dict[str, Any]:
    if block.call:
        given = _arguments(block.text)
        return {"type": "tool_use", "id": block.call.id, "name": block.call.name, "input": given}
    if block.is_reasoning:
        return {"type": "thinking", "thinking": block.text, "signature": _signature(block.text)}
    return {"type": "text", "text": block.text}


def _signature(thinking: str) -> str:
    """A placeholder signature: clients send back only thinking blocks that have one."""
    return sha256(thinking.encode()).hexdigest() if thinking else ""
