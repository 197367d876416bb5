"""The requests of OpenAI's /v1/chat/completions and /v1/completions. Sans-I/O.

Their replies are in `openai_replies`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import AliasChoices, BeforeValidator, Field, Json, model_validator

from p2pnet.errors import UsageError
from p2pnet.language.text.chat_messages import Message, Tool, ToolFunction
from p2pnet.language.text.encoding import within
from p2pnet.language.text.reasoning import ReplyReader
from p2pnet.language.text.request_model import RequestModel
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.language.text.tool_calls import TOOL_CALLS_MAX, CallFormat, CallReader
from p2pnet.vnode.inference.sampling import TOP_LOGPROBS_MAX, Sampling

CHOICES_MAX = 8
UNLIMITED = -1  # `max_tokens` from llama.cpp's clients
ANY_SEED = -1
NO_REASONING = "none"  # a value of `reasoning_effort`
_EFFORTS = {"minimal": "low", "xhigh": "high", "max": "high"}  # open models have three levels


def _texts(given: object) -> object:
    return [given] if isinstance(given, str) else given


class _Options(RequestModel):
    include_usage: bool = False


class _Schema(RequestModel):
    schema_: Annotated[dict[str, Any], Field(alias="schema")] = {"type": "object"}


class _Format(RequestModel):
    """The `response_format` field."""

    type: Literal["text", "json_object", "json_schema"]
    json_schema: _Schema = _Schema()

    @property
    def reply_schema(self) -> dict[str, Any] | None:
        """The reply's JSON schema; None for plain text."""
        return None if self.type == "text" else self.json_schema.schema_


class _Structured(RequestModel):
    """vLLM's `structured_outputs` field."""

    unsupported = {"structural_tag": [], "json_object": [False]}

    json_: Annotated[Json[Any] | dict[str, Any] | None, Field(alias="json")] = None
    regex: str = ""
    choice: list[str] = []
    grammar: str = ""


class GenerationRequest(RequestModel):
    """The fields common to chat and text completion requests.

    Attributes:
        usual: the temperature if neither the request nor the model's generation config has one.
    """

    usual: ClassVar[float] = 1.0
    unsupported = {
        "moderation": [],
        # Extensions of other servers, which their clients also send here.
        "typical_p": [1],
        "min_tokens": [0],
        "ignore_eos": [False],
        "stop_token_ids": [[]],
        "length_penalty": [1],
        "use_beam_search": [False],
        "prompt_logprobs": [],
    }
    hints = {"service_tier": ["auto", "default"]}

    model: str
    stream: bool = False
    stream_options: _Options = _Options()
    n: Annotated[int, Field(ge=1, le=CHOICES_MAX)] = 1
    max_tokens: Annotated[
        int | None,
        Field(ge=UNLIMITED, validation_alias=AliasChoices("max_completion_tokens", "max_tokens")),
    ] = None
    temperature: Annotated[float, Field(ge=0, le=2)] | None = None
    top_p: Annotated[float, Field(ge=0, le=1)] | None = None
    top_k: Annotated[int, Field(ge=-1)] | None = None  # -1 and 0: no limit
    min_p: Annotated[float, Field(ge=0, le=1)] | None = None
    repetition: Annotated[
        float | None,
        Field(gt=0, validation_alias=AliasChoices("repetition_penalty", "repeat_penalty")),
    ] = None  # like top_k and min_p, an extension of other servers
    seed: int = ANY_SEED
    stop: Annotated[list[str], BeforeValidator(_texts)] = []
    presence_penalty: Annotated[float, Field(ge=-2, le=2)] = 0.0
    frequency_penalty: Annotated[float, Field(ge=-2, le=2)] = 0.0
    logit_bias: dict[int, Annotated[float, Field(ge=-100, le=100)]] = {}
    response_format: _Format = _Format(type="text")
    structured_outputs: _Structured = _Structured()
    # The equivalent fields of older vLLM and of llama.cpp.
    guided_json: Json[Any] | dict[str, Any] | None = None
    guided_regex: str = ""
    guided_choice: list[str] = []
    guided_grammar: str = ""
    json_schema: dict[str, Any] | None = None
    grammar: str = ""

    @property
    def reply_schema(self) -> dict[str, Any] | None:
        """The reply's JSON schema; None if there is none."""
        given = (
            self.response_format.reply_schema, self.structured_outputs.json_, self.guided_json,
            self.json_schema or None,
        )  # fmt: skip
        return next((schema for schema in given if schema is not None), None)

    def reply_grammar(self) -> str:
        """The grammar for constrained decoding, or "". Raises UsageError if several are given."""
        # Imported here, as it takes a second to load.
        from p2pnet.language.generation import constrained_decoding

        more, found = self.structured_outputs, []
        if (schema := self.reply_schema) is not None:
            found.append(constrained_decoding.json_grammar(schema))
        if pattern := more.regex or self.guided_regex:
            found.append(constrained_decoding.regex_grammar(pattern))
        if choice := more.choice or self.guided_choice:
            found.append(constrained_decoding.choice_grammar(choice))
        if grammar := more.grammar or self.guided_grammar or self.grammar:
            found.append(constrained_decoding.parse_grammar(grammar))
        if len(found) > 1:
            raise UsageError("give only one of a JSON schema, a regex, a choice and a grammar")
        return found[0] if found else ""

    def longest(self, usual: int, context: int) -> int:
        """The maximum number of tokens to generate; `usual` if the request sets none."""
        if self.max_tokens is None:
            return usual
        return context if self.max_tokens == UNLIMITED else min(self.max_tokens, context)

    def sampling(
        self, choice: int, tokens: int, defaults: Mapping[str, float], grammar: str
    ) -> Sampling:
        """The sampling parameters for the choice with this index.

        Args:
            tokens: the maximum number of tokens to generate.
            defaults: the model's defaults, see `Tokenizer`.
            grammar: for constrained decoding; "": none.
        """
        usual: dict[str, Any] = {
            "temperature": self.usual, "top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition": 1.0,
            **defaults,
        }  # fmt: skip
        chosen = {name: getattr(self, name) for name in usual if getattr(self, name) is not None}
        wanted = {**usual, **chosen}
        wanted["top_p"] = wanted["top_p"] or 1e-9  # only the likeliest token
        wanted["top_k"] = max(0, wanted["top_k"])
        seed = int.from_bytes(os.urandom(4), "big") if self.seed == ANY_SEED else self.seed % 2**64
        return Sampling(
            tokens=tokens,
            **wanted,
            presence=self.presence_penalty,
            frequency=self.frequency_penalty,
            bias=self.logit_bias,
            stops=tuple(self.stop),
            form=grammar,
            seed=seed + choice,
        )


class _NamedChoice(RequestModel):
    type: Literal["function"]
    function: ToolFunction


class ChatRequest(GenerationRequest):
    """A request for /v1/chat/completions."""

    usual = 0.7  # the same as `p2pnet chat`
    unsupported = {
        **GenerationRequest.unsupported,
        "functions": [[]],
        "function_call": ["auto", "none"],
        "audio": [],
        "modalities": [["text"]],
        "echo": [False],
        "chat_template": [],
        "documents": [[]],
    }
    hints = {
        **GenerationRequest.hints,
        "verbosity": ["medium"],
        "web_search_options": [],
        "store": [False],
    }

    messages: Annotated[list[Message], Field(min_length=1)]
    tool_choice: Literal["auto", "none", "required"] | _NamedChoice = "auto"
    chat_template_kwargs: dict[str, Any] = {}
    reasoning_effort: str = ""
    include_reasoning: bool = False  # separately from the content; `reasoning_effort` implies it
    continue_final_message: bool = False  # this and the next are vLLM's
    add_generation_prompt: bool | None = None
    tools: list[Tool] = []
    parallel_tool_calls: bool = True
    truncation: Literal["auto", "disabled"] = "disabled"  # from /v1/responses
    logprobs: bool = False
    top_logprobs: Annotated[int, Field(ge=0, le=TOP_LOGPROBS_MAX)] = 0

    @model_validator(mode="after")
    def _can_be_continued(self) -> Self:
        if self.add_generation_prompt == self.continue_final_message:
            raise UsageError(
                "add_generation_prompt cannot be the same as continue_final_message: leave it out"
            )
        last = self.messages[-1]
        if self.continue_final_message and (last.role != "assistant" or last.tool_calls):
            raise UsageError("continue_final_message needs an assistant's text as the last message")
        return self

    def settings_for(self, tokenizer: Tokenizer) -> tuple[dict[str, Any], list[str]]:
        """The chat template's extra variables, and the names of those that it does not use."""
        effort = _EFFORTS.get(self.reasoning_effort, self.reasoning_effort)
        settings: dict[str, Any] = {"enable_thinking": effort != NO_REASONING} if effort else {}
        given = self.chat_template_kwargs
        unused = [name for name, value in given.items() if not tokenizer.accepts(name, value)]
        if effort and effort != NO_REASONING and tokenizer.accepts("reasoning_effort", effort):
            settings["reasoning_effort"] = effort
        elif effort and (effort != NO_REASONING or not tokenizer.accepts("enable_thinking", False)):
            unused.append("reasoning effort")
        return settings | given, unused

    @property
    def offered(self) -> list[dict[str, Any]]:
        """The tools to offer. Raises UsageError if `tool_choice` requires a missing one."""
        if self.tool_choice == "none":
            return []
        functions = [tool.function.for_template() for tool in self.tools]
        if isinstance(self.tool_choice, _NamedChoice):
            name = self.tool_choice.function.name
            functions = [function for function in functions if function["name"] == name]
            if not functions:
                raise UsageError(f"tool_choice: {name} is not one of the tools")
        elif self.tool_choice == "required" and not functions:
            raise UsageError("tool_choice: there are no tools, so none can be required")
        return [{"type": "function", "function": function} for function in functions]

    @property
    def constrains_only_calls(self) -> bool:
        """Whether strict tools are the only reason for a grammar, so that any text is allowed."""
        strict = any(tool.function.strict for tool in self.tools)
        return strict and self.tool_choice == "auto" and not self.reply_grammar()

    def grammar_with_tools(self, call_format: CallFormat) -> str:
        """The reply's grammar, including tool calls in the model's format."""
        must = self.tool_choice not in ("auto", "none")
        offered, grammar = self.offered, self.reply_grammar()
        if offered and (must or self.reply_schema or self.constrains_only_calls):
            # Imported here, as it takes a second to load.
            from p2pnet.language.text.tool_call_grammars import tool_call_grammar

            many = self.parallel_tool_calls and not isinstance(self.tool_choice, _NamedChoice)
            grammar = tool_call_grammar(
                offered, call_format, schema=self.reply_schema, must=must, many=many
            )
        if grammar and self.continue_final_message:
            raise UsageError(
                "an assistant's last message cannot be continued under a schema, or with tools "
                "that are strict or required: leave that message out"
            )
        return grammar

    def reader(self) -> ReplyReader | None:
        """The parser for reasoning and tool calls; None if neither is requested."""
        functions = (tool["function"] for tool in self.offered)
        offered = {function["name"]: function.get("parameters", {}) for function in functions}
        most = TOOL_CALLS_MAX if self.parallel_tool_calls else 1
        separate = self.include_reasoning or self.reasoning_effort not in ("", NO_REASONING)
        if not offered and not separate:
            return None
        return ReplyReader(CallReader(offered, most) if offered else None, separate=separate)

    @property
    def logprob_count(self) -> int | None:
        """The number of top logprobs per token; None: no logprobs."""
        if self.top_logprobs and not self.logprobs:
            raise UsageError("top_logprobs requires logprobs: true")
        return self.top_logprobs if self.logprobs else None


class CompletionRequest(GenerationRequest):
    """A request for /v1/completions."""

    unsupported = {**GenerationRequest.unsupported, "suffix": [""], "best_of": [1]}

    prompt: str | list[str] | list[int] | list[list[int]] = ""
    echo: bool = False
    logprobs: Annotated[
        Annotated[int, Field(ge=0, le=TOP_LOGPROBS_MAX)] | None,
        BeforeValidator(lambda given: None if given is False else given),
    ] = None

    @property
    def logprob_count(self) -> int | None:
        """The number of top logprobs per token; None: no logprobs."""
        return self.logprobs

    def texts(self, tokenizer: Tokenizer, limit: int) -> list[list[int]]:
        """The tokens of each prompt. Raises UsageError if one is empty or too long."""
        given: Any = self.prompt
        if isinstance(given, str) or (given and isinstance(given[0], int)):
            given = [given]
        if not given or [] in given:
            raise UsageError(
                "prompt must be one or more texts or token lists, and no list may be empty"
            )
        return [
            tokenizer.encode(text, limit) if isinstance(text, str) else within(text, limit)
            for text in given
        ]
