"""Parses a row of training data, in the formats of TRL, ShareGPT, Alpaca and Dolly. Sans-I/O.

Keys are matched in any case, and a null counts as omitted.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, NamedTuple

from p2pnet.errors import UsageError
from p2pnet.features.language.data.messages import (
    NOT_TEXT,
    Message,
    SkippedError,
    decoded,
    flag_of,
    is_null,
    messages_in,
    read_messages,
    read_tools,
)
from p2pnet.features.language.data.report import SKIPPED, Remark

TEXT, COMPLETION = ("text",), ("prompt", "completion")
NEEDED_KEYS = "messages, prompt and completion, instruction and output, or text"
CONTEXT_KEYS = ("context", "history", "system", "system_prompt")
_CONVERSATIONS = (("messages",), ("conversations",), ("conversation",))
_INSTRUCTIONS = (
    ("prompt", "response"), ("instruction", "output"), ("instruction", "response"),
    ("question", "answer"), ("question", "response"), ("query", "response"),
    ("prompt", "answer"), ("problem", "answer"),
)  # fmt: skip
_PREFERENCE = ("chosen", "rejected")
_FORMS = (*_CONVERSATIONS, COMPLETION, *_INSTRUCTIONS, _PREFERENCE, TEXT)
_MEDIA = ("image", "images", "video", "videos", "audio", "audios")
_LABELS = ("label", "kto_tag", "weight")
_REJECTED = Remark(SKIPPED, "label is false, or weight is 0")


class Pair(NamedTuple):
    """A prompt and its completion, which no chat template wraps."""

    prompt: str
    completion: str


@dataclass(frozen=True, slots=True)
class Conversation:
    """Messages and tools, as the API passes them to a chat template.

    Attributes:
        trained: the indices of the replies to train on.
        settings: variables for the template.
        is_instruction: it came as plain texts, so a model without a template can read it too.
    """

    messages: Sequence[Message]
    trained: Sequence[int]
    tools: Sequence[Message] = ()
    settings: Mapping[str, Any] = field(default_factory=dict)
    is_instruction: bool = False

    @property
    def has_empty_question(self) -> bool:
        """Whether a user's message before a reply to train on has no text."""
        read = self.messages[: max(self.trained, default=0)]
        return any(each["role"] == "user" and not each["content"].strip() for each in read)

    def as_pair(self, separator: str) -> Pair:
        """The texts of an instruction as paragraphs, then `separator`, and its answer."""
        *before, answer = (message["content"] for message in self.messages)
        return Pair("\n\n".join(before) + separator, answer)


class Preference(NamedTuple):
    """Two answers to one prompt. In a conversation, the answer begins at `trained[0]`."""

    chosen: Conversation | Pair
    rejected: Conversation | Pair


Record = Conversation | Pair | Preference | str


def form_of(keys: Collection[str]) -> tuple[str, ...]:
    """The keys that decide how a row with these lowercase keys is read; () if none do."""
    return next((form for form in _FORMS if all(key in keys for key in form)), ())


def parse_record(
    text: str, ignored: Collection[str] = (), *, prefers_pair: bool = False
) -> tuple[Record, list[str]]:
    """Parses a row's JSON. Also returns the keys that were not read, such as those in `ignored`.

    A row with both messages and a preference pair is a conversation, unless it `prefers_pair`.

    Raises:
        UsageError: it has none of the known forms.
        SkippedError: it is not to be trained on.
    """
    try:
        given = json.loads(text)
    except (ValueError, RecursionError) as error:
        why = getattr(error, "msg", "it is nested too deeply")
        raise UsageError(f"it is not JSON: {why}") from None
    items = given.items() if isinstance(given, dict) else ()
    row = {key.strip().lower(): value for key, value in items if not is_null(value)}
    form = form_of(row) or form_of([key.strip().lower() for key, _ in items])
    if (prefers_pair or form not in _CONVERSATIONS) and "rejected" in row and "chosen" in row:
        form = _PREFERENCE
    if not form:
        has = ", ".join(list(row)[:8]) or ("nothing" if given == {} else type(given).__name__)
        raise UsageError(f"it has {has[:200]}, but needs {NEEDED_KEYS}; save a table as .csv")
    if missing := [key for key in form if key not in row]:
        raise SkippedError(Remark(SKIPPED, f"{missing[0]} is null"))
    media = [row.pop(key, None) for key in _MEDIA]
    if any(media):
        raise SkippedError(NOT_TEXT)
    for key in _LABELS:
        # A text's label of 0 or 1 is its class.
        is_class = form == TEXT and key == "label" and not isinstance(row.get(key), bool)
        if (flag := None if is_class else flag_of(row.get(key))) is not None:
            del row[key]
            if not flag:
                raise SkippedError(_REJECTED)
    unread = {key: row.pop(key) for key in ignored if key in row}
    try:
        return _record(form, row), [key for key, value in (row | unread).items() if value != ""]
    except RecursionError:
        raise UsageError("it is nested too deeply") from None


def fields_of(text: str) -> list[tuple[str, str]]:
    """Everything in a row that a model would read, as pairs of a label and a text."""
    try:
        record, _ = parse_record(text)
    except (UsageError, SkippedError) as error:
        return [("invalid" if isinstance(error, UsageError) else "skipped", text)]
    if isinstance(record, Preference):
        sides = zip(_PREFERENCE, map(_fields, record), strict=True)
        return [(f"{side} {label}", value) for side, fields in sides for label, value in fields]
    return _fields(record)


def _fields(record: Conversation | Pair | str) -> list[tuple[str, str]]:
    if isinstance(record, str):
        return [("text", record)]
    if isinstance(record, Pair):
        return list(zip(COMPLETION, record, strict=True))
    found: list[tuple[str, Any]] = [("tools", record.tools), ("settings", record.settings)]
    for message in record.messages:
        role = message["role"]
        found += [
            (role if key == "content" else f"{role} {key}", value)
            for key, value in message.items()
            if key != "role"
        ]
    return [
        (label, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False))
        for label, value in found
        if value
    ]


def _record(form: tuple[str, ...], row: dict[str, Any]) -> Record:
    """Builds a record, and removes the keys that it reads from `row`."""
    if form == TEXT:
        return _text(row, "text")
    if form in _CONVERSATIONS:
        return _conversation(row, [], decoded(row.pop(form[0])))
    if form == _PREFERENCE:
        return _preference(row)
    before, after = form
    row |= {key: messages_in(key, row[key], is_reply=key == after) for key in form}
    if isinstance(row[before], list) or isinstance(row[after], list):
        prompt, answer = _turns(row, before, "user"), _turns(row, after, "assistant")
        return _conversation(row, prompt, answer)
    parts = [_text(row, key) for key in (before, "input", "context")]
    question = "\n\n".join([parts[0], *filter(None, parts[1:])])
    if form == COMPLETION and not any(row.get(key) for key in ("system", "history", "tools")):
        return Pair(question, _text(row, after))
    turns = [*_history(decoded(row.pop("history", []))), _message("user", question)]
    answer = [_message("assistant", _text(row, after))]
    return _conversation(row, [], turns + answer, is_instruction=True)


def _preference(row: dict[str, Any]) -> Preference:
    """As in TRL, a prompt that is not given is what the two answers have in common."""
    key = next((key for key in ("prompt", "question", "instruction") if key in row), "")
    row |= {
        name: messages_in(name, row[name], is_reply=False) for name in (*_PREFERENCE, key) if name
    }
    is_plain = not any(isinstance(row.get(name), list) for name in (*_PREFERENCE, key))
    if is_plain and key in ("", "prompt") and not row.get("system"):
        prompt, texts = _text(row, key), [_text(row, name) for name in _PREFERENCE]
        common = 0 if key else len(os.path.commonprefix(texts).removesuffix(" "))  # noqa: RUF071
        return Preference(*(Pair(prompt + text[:common], text[common:]) for text in texts))
    turns = _turns(row, key, "user") if key else []
    answers = [_turns(row, name, "assistant") for name in _PREFERENCE]
    shared = sum(1 for _ in takewhile(lambda two: two[0] == two[1], zip(*answers, strict=False)))
    shared = max(0, min(shared, min(map(len, answers)) - 1))
    if shared and len(turns) == 1:  # the answers repeat the prompt, as in UltraFeedback
        turns = []
    turns += answers[0][:shared]
    chosen = _conversation(dict(row), turns, answers[0][shared:])
    return Preference(chosen, _conversation(row, turns, answers[1][shared:]))


def _conversation(
    row: dict[str, Any], prompt: list[Any], rest: Any, *, is_instruction: bool = False
) -> Conversation:
    """A conversation whose replies in `rest` are trained on."""
    if not isinstance(rest, list) or not rest:
        raise UsageError("messages must be a list with role and content of each")
    messages, trained = read_messages(prompt, rest)
    key = "system" if "system" in row else "system_prompt"
    if messages[0]["role"] != "system" and (system := _text(row, key)):
        messages, trained = [_message("system", system), *messages], [at + 1 for at in trained]
    tools = read_tools(row.pop("tools" if "tools" in row else "functions", []))
    settings = decoded(row.pop("chat_template_kwargs", {})) or {}
    if not isinstance(settings, dict):
        raise UsageError(f"chat_template_kwargs must be an object, not {repr(settings)[:60]}")
    return Conversation(messages, trained, tools, settings, is_instruction and not tools)


def _turns(row: dict[str, Any], key: str, role: str) -> list[Any]:
    return row.pop(key) if isinstance(row[key], list) else [_message(role, _text(row, key))]


def _history(given: Any) -> list[Message]:
    """Converts Alpaca's earlier turns to messages."""
    pairs = given or []
    if not isinstance(pairs, list) or not all(
        isinstance(pair, list) and len(pair) == 2 for pair in pairs
    ):
        raise UsageError(f"history must be a list of [question, answer], not {repr(given)[:60]}")
    roles = ("user", "assistant")
    return [_message(*turn) for pair in pairs for turn in zip(roles, pair, strict=True)]


def _message(role: str, content: str) -> Message:
    return {"role": role, "content": content}


def _text(row: dict[str, Any], key: str) -> str:
    """Removes and returns a text; "" if there is none."""
    value = row.pop(key, "")
    if not isinstance(value, str):
        raise UsageError(f"{key} must be text, not {repr(value)[:60]}")
    return value
