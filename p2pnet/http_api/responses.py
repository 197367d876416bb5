"""Requests and responses of OpenAI's /v1/responses. Sans-I/O.

Nothing is stored: clients send the whole conversation each time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from functools import cached_property
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from p2pnet.errors import UsageError
from p2pnet.http_api import response_items
from p2pnet.http_api.content_blocks import Block, BlockEncoder
from p2pnet.http_api.errors import Failure
from p2pnet.http_api.openai_requests import ChatRequest
from p2pnet.http_api.response_items import CUSTOM_INPUT, Item, Tool, flattened
from p2pnet.http_api.sse import Event
from p2pnet.language.generation.generator import LENGTH
from p2pnet.language.text.chat_messages import parsed_arguments
from p2pnet.language.text.request_model import RequestModel
from p2pnet.language.text.tool_calls import CallPart

# The fields that /v1/chat/completions has too.
_COMMON = {"stream", "parallel_tool_calls", "max_tokens", "temperature", "top_p", "truncation"}
_OFFERED = ("function", "custom")  # the tool types that a model can use
# for `include`
_REASONING, _LOGPROBS = "reasoning.encrypted_content", "message.output_text.logprobs"


class _Reasoning(RequestModel):
    hints = {"summary": [], "generate_summary": [], "context": ["auto"], "mode": ["standard"]}

    effort: str = ""


class _Allowed(RequestModel):
    mode: Literal["auto", "required"] = "auto"
    tools: list[Tool]


class _Text(RequestModel):
    hints = {"verbosity": ["medium"]}

    format: dict[str, Any] = {"type": "text"}

    @property
    def response_format(self) -> dict[str, Any]:
        """The format as /v1/chat/completions' `response_format`."""
        kind = self.format.get("type")
        return {"type": kind, "json_schema": self.format} if kind == "json_schema" else self.format


def _items(given: object) -> object:
    return [{"role": "user", "content": given}] if isinstance(given, str) else given


class ResponsesRequest(RequestModel):
    """A request for /v1/responses."""

    unsupported = {
        "previous_response_id": [],
        "conversation": [],
        "prompt": [],
        "background": [False],
        "top_logprobs": [0],
        "moderation": [],
    }
    hints = {
        "store": [False],
        "max_tool_calls": [],
        "context_management": [[]],
        "service_tier": ["auto", "default"],
    }

    model: str
    input: Annotated[list[Item], BeforeValidator(_items)]
    instructions: str = ""
    stream: bool = False
    text: _Text = _Text()
    tools: list[dict[str, Any]] = []
    tool_choice: str | dict[str, Any] = "auto"
    parallel_tool_calls: bool = True
    max_tokens: Annotated[int | None, Field(validation_alias="max_output_tokens")] = None
    temperature: float | None = None
    top_p: float | None = None
    truncation: Literal["auto", "disabled"] = "disabled"
    metadata: dict[str, str] = {}
    reasoning: _Reasoning = _Reasoning()
    include: list[str] = []

    @cached_property
    def all_tools(self) -> list[Tool]:
        """The tools of the request and of its input items, with namespaces flattened."""
        given = [*self.tools, *(tool for item in self.input for tool in item.added_tools)]
        return list(flattened([Tool.model_validate(tool) for tool in given]))

    @cached_property
    def functions(self) -> dict[str, Tool]:
        """The tools to offer, by the name that the model sees."""
        return {tool.function_name: tool for tool in self.all_tools if tool.type in _OFFERED}

    def chat(self) -> ChatRequest:
        """Translates the request to /v1/chat/completions."""
        if _LOGPROBS in self.include:
            raise UsageError(f"include: {_LOGPROBS} is not supported: use /v1/chat/completions")
        unused = self.all_unused(reasoning=self.reasoning, text=self.text)
        for tool in self.all_tools:
            if tool.type not in _OFFERED:
                unused.append(f"the tool {tool.type}")
            elif tool.format.get("definition"):
                unused.append(f"enforcing the grammar of {tool.name}")
        first = [{"role": "system", "content": self.instructions}] if self.instructions else []
        tools, choice = self._choice()
        chat = ChatRequest.model_validate(
            {
                "model": self.model,
                "messages": first + response_items.messages_of(self.input, unused),
                "response_format": self.text.response_format,
                "tools": [tool.function() for tool in tools],
                "tool_choice": choice,
                "reasoning_effort": self.reasoning.effort,
                "include_reasoning": bool(self.reasoning.unused) or _REASONING in self.include,
                **self.model_dump(include=_COMMON),
            }
        )
        chat.unused += unused
        return chat

    def _choice(self) -> tuple[list[Tool], Any]:
        """The tools to offer, and `tool_choice`. Raises UsageError if it needs a missing tool."""
        choice, wanted = self.tool_choice, self.all_tools
        if isinstance(choice, str):
            tools = list(self.functions.values())
        else:
            single = choice.get("type") != "allowed_tools"
            allowed = _Allowed.model_validate({"tools": [choice]} if single else choice)
            wanted = list(flattened(allowed.tools))
            names = {tool.function_name for tool in wanted if tool.type in _OFFERED}
            tools = [tool for name, tool in self.functions.items() if names & {name, tool.name}]
            if single and names:
                name = tools[0].function_name if tools else names.pop()
                return tools, {"type": "function", "function": {"name": name}}
            choice = "required" if single else allowed.mode
        if choice == "required" and wanted and not tools:
            raise UsageError(
                f"tool_choice requires {wanted[0].name or wanted[0].type}, which is not available "
                "here: offer functions"
            )
        return tools, choice


class Response(BlockEncoder):
    """Encodes the response to a /v1/responses request."""

    def __init__(self, params: ResponsesRequest) -> None:
        super().__init__()
        self._params = params
        self._id, self._created = os.urandom(12).hex(), time.time()
        self._events = 0

    def whole(self) -> dict[str, Any]:
        params, ending = self._params, self.ending
        cut = ending is not None and ending.end == LENGTH
        found: dict[str, Any] = {
            "id": f"resp_{self._id}",
            "object": "response",
            "created_at": self._created,
            "status": "incomplete" if cut else "completed" if ending else "in_progress",
            "incomplete_details": {"reason": "max_output_tokens"} if cut else None,
            "error": None,
            "model": params.model,
            "instructions": params.instructions or None,
            "output": [self._item(block) for block in self.blocks],
            "text": {"format": params.text.format},
            "tools": params.tools,
            "tool_choice": params.tool_choice,
            "parallel_tool_calls": params.parallel_tool_calls,
            "max_output_tokens": params.max_tokens,
            "temperature": params.temperature,
            "top_p": params.top_p,
            "truncation": params.truncation,
            "metadata": params.metadata,
            "store": False,
        }
        if ending:
            found["usage"] = {
                "input_tokens": self.prompt_tokens,
                "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
                "output_tokens": ending.tokens,
                "output_tokens_details": {"reasoning_tokens": ending.reasoning_tokens},
                "total_tokens": self.prompt_tokens + ending.tokens,
            }
        return found

    def begun(self) -> Iterator[Event]:
        yield self._event("response.created", response=self.whole())
        yield self._event("response.in_progress", response=self.whole())

    def opened(self, block: Block) -> Iterator[Event]:
        item = self._item(block) | {"status": "in_progress"}
        if not block.call:
            item["content"] = []
        yield self._event("response.output_item.added", output_index=block.index, item=item)
        if not block.call:
            yield self._of_text("response.content_part.added", block, part=_part(block))

    def extended(self, block: Block, text: str) -> Iterator[Event]:
        """A custom tool's input is not streamed, as it is known only when it is complete."""
        if block.is_reasoning:
            yield self._of_text("response.reasoning_text.delta", block, delta=text)
        elif not block.call:
            yield self._of_text("response.output_text.delta", block, delta=text, logprobs=[])
        elif self._tool(block.call).type != "custom":
            yield self._of_call("response.function_call_arguments.delta", block, delta=text)

    def closed(self, block: Block) -> Iterator[Event]:
        item, text = self._item(block), block.text
        if item["type"] == "custom_tool_call":
            yield self._of_call("response.custom_tool_call_input.delta", block, delta=item["input"])
            yield self._of_call("response.custom_tool_call_input.done", block, input=item["input"])
        elif block.call:
            kind = "response.function_call_arguments.done"
            yield self._of_call(kind, block, arguments=text, name=item["name"])
        else:
            if block.is_reasoning:
                yield self._of_text("response.reasoning_text.done", block, text=text)
            else:
                yield self._of_text("response.output_text.done", block, text=text, logprobs=[])
            yield self._of_text("response.content_part.done", block, part=_part(block))
        yield self._event("response.output_item.done", output_index=block.index, item=item)

    def ended(self) -> Iterator[Event]:
        whole = self.whole()
        yield self._event(f"response.{whole['status']}", response=whole)

    def failed(self, failure: Failure) -> Iterator[Event]:
        """Two events, as some clients handle only the first and others only the second."""
        error = failure.for_openai()["error"]
        fields = {name: error[name] for name in ("message", "code", "param")}
        yield self._event("error", **fields, error=error)
        code = "server_error" if failure.status >= 500 else "invalid_prompt"
        end = {"status": "failed", "error": {"code": code, "message": failure.message}}
        yield self._event("response.failed", response=self.whole() | end)

    def keep_alive(self) -> Event | None:
        """Codex times out during a long prefill unless it gets real events."""
        return None if self.blocks else self._event("response.in_progress", response=self.whole())

    def _tool(self, call: CallPart) -> Tool:
        """The called tool; a model may invent one."""
        return self._params.functions.get(call.name) or Tool(type="function", name=call.name)

    def _item(self, block: Block) -> dict[str, Any]:
        item = {"id": self._name(block), "status": "incomplete" if block.cut_off else "completed"}
        if block.is_reasoning:
            return {"type": "reasoning", **item, "summary": [], "content": [_part(block)]}
        if not block.call:
            return {"type": "message", **item, "role": "assistant", "content": [_part(block)]}
        tool = self._tool(block.call)
        item |= {"call_id": block.call.id, "name": tool.name}
        if tool.namespace:
            item["namespace"] = tool.namespace
        if tool.type != "custom":
            return {"type": "function_call", **item, "arguments": block.text}
        given = parsed_arguments(block.text).get(CUSTOM_INPUT, block.text)
        return {"type": "custom_tool_call", **item, "input": str(given)}

    def _name(self, block: Block) -> str:
        prefix = "fc" if block.call else "rs" if block.is_reasoning else "msg"
        return f"{prefix}_{self._id}{block.index}"

    def _of_call(self, kind: str, block: Block, **more: Any) -> Event:
        return self._event(kind, item_id=self._name(block), output_index=block.index, **more)

    def _of_text(self, kind: str, block: Block, **more: Any) -> Event:
        return self._of_call(kind, block, content_index=0, **more)

    def _event(self, kind: str, **more: Any) -> Event:
        self._events += 1
        return {"type": kind, "sequence_number": self._events - 1, **more}


def _part(block: Block) -> dict[str, Any]:
    if block.is_reasoning:
        return {"type": "reasoning_text", "text": block.text}
    return {"type": "output_text", "text": block.text, "annotations": [], "logprobs": []}
