"""Decides what a row asks the model, for every objective and file format. Sans-I/O.

The functions remove the keys that they read from the row, so that the others can be reported. A row
is skipped if the model would not see a part of its question.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import (
    Message,
    SkippedError,
    decoded,
    messages_in,
    read_messages,
)
from p2pnet.language.data.multiple_choice import (
    OPTION_KEYS,
    Options,
    shows_letters,
    take_options,
)
from p2pnet.language.data.report import SKIPPED, Remark

CONVERSATION_KEYS = ("messages", "conversations", "conversation")
_QUESTION_KEYS = ("prompt", "question", "problem", "instruction", "query")
DETAIL_KEYS = ("input", "context", "passage", "article")  # paragraphs after the question
PROMPT_KEYS = (*CONVERSATION_KEYS, *_QUESTION_KEYS, "input")  # the first that a row has counts
NO_QUESTION = Remark(SKIPPED, "the question is empty")
_QUOTE_CHARS_MIN = 20  # a shorter text may occur in another one by chance


class Question(NamedTuple):
    """What a row asks.

    Attributes:
        turns: messages in any of the formats that `read_messages` takes.
        text: the last of them, if the row has it as plain text; None if it has messages.
    """

    turns: list[Any]
    text: str | None
    options: Options | None


def prompt_key(row: dict[str, Any]) -> str:
    """The key that has a row's prompt, which is empty only if all are; "" if there is none."""
    present = [key for key in PROMPT_KEYS if key in row]
    filled = [key for key in present if row[key] not in ("", [])]
    return next(iter(filled or present), "")


def take_question(row: dict[str, Any], key: str) -> Question:
    """Reads the prompt in `key`, with the earlier turns, context and options that belong to it.

    Raises:
        UsageError: one of them is invalid.
        SkippedError: a part of the question would be lost.
    """
    if key in CONVERSATION_KEYS:
        row[key] = message_list(row[key])
    else:
        row[key] = messages_in(key, row[key], is_reply=False)
    if isinstance(row[key], list):
        turns = row.pop(key)
        others = (*_QUESTION_KEYS, *DETAIL_KEYS)
        return Question(turns, None, check_messages(row, turns, others))
    instruction = row.get("instruction")
    text = _with_details(row, key, _with_subject(row, instruction, _with_instruction(row, key)))
    options = take_options(row)
    if options is None:
        text = "\n\n".join([text, *_options_as_text(row, text)])
    elif not text.strip():
        raise SkippedError(NO_QUESTION)
    elif not (shows_letters(text) and _has_options(text, options)):
        text += "\n\n" + options.listed()
    earlier = _history(decoded(row.pop("history", [])))
    return Question([*earlier, message("user", text)], text, options)


def check_messages(
    row: dict[str, Any], turns: Sequence[Any], keys: Sequence[str] = ()
) -> Options | None:
    """Returns a row's options. Raises SkippedError unless the messages have them, and `keys`.

    Nothing is added to messages, since their author has already decided what the model reads.
    """
    options = take_options(row)
    texts = {key: row[key] for key in keys if _is_text(row.get(key))}
    if options is None and not texts:
        return None
    shown = "\n".join(each["content"] for each in read_messages(turns, [])[0])
    if options and not _has_options(shown, options):
        raise lost("the options")
    for key, text in texts.items():
        if not _contains(shown, text):
            raise lost(key)
    return options


def lost(what: str) -> SkippedError:
    """The error for a row with a part of its question in a place that is not read."""
    why = f"the model would not see {what[:40]}: add that to the prompt, or remove it from the data"
    return SkippedError(Remark(SKIPPED, why))


def _with_instruction(row: dict[str, Any], key: str) -> str:
    """The text in `key`. An instruction precedes a question; any other second question is lost."""
    text = take_text(row, key)
    for other in _QUESTION_KEYS:
        if not _is_text(row.get(other)):
            continue
        # Datasets often have a question both with and without a template around it.
        if _either_contains(text, row[other]):
            continue
        if "prompt" in (key, other) or "instruction" not in (key, other):
            raise lost(other)
        second = row.pop(other)
        text = f"{text}\n\n{second}" if key == "instruction" else f"{second}\n\n{text}"
    return text


def _with_subject(row: dict[str, Any], instruction: Any, question: str) -> str:
    """Adds the `text` that an instruction is about. Alpaca's is the whole record in a template."""
    text: Any = row.get("text")
    if not (_is_text(instruction) and _is_text(text)):
        return question
    if _contains(text, instruction) or _either_contains(text, question):
        return question
    return f"{question}\n\n{row.pop('text')}"


def _with_details(row: dict[str, Any], key: str, text: str) -> str:
    paragraphs = [text]
    for name in DETAIL_KEYS:
        given = row.get(name)
        if name in ("passage", "article") and str(given).isdecimal():
            continue  # it only says where the question comes from
        if isinstance(given, list) and all(isinstance(each, str) for each in given):
            row[name] = "\n\n".join(given)
        detail = take_text(row, name)
        is_in_prompt = key == "prompt" and len(detail) >= _QUOTE_CHARS_MIN and detail in text
        if detail and detail != text and not is_in_prompt:
            paragraphs.append(detail)
    return "\n\n".join(paragraphs)


def _either_contains(one: str, other: str) -> bool:
    return _contains(one, other) or _contains(other, one)


def _options_as_text(row: dict[str, Any], question: str) -> list[str]:
    """Options that are already written out with their letters, unless the question has them."""
    found = []
    for key in OPTION_KEYS:
        if not (given := decoded(row.pop(key, None))):
            continue
        if not isinstance(given, str) or given.startswith(("[", "{")) or not shows_letters(given):
            why = f"the model would not see {key}: give them as a JSON list of 2 to 26 texts"
            raise SkippedError(Remark(SKIPPED, why))
        if not _contains(question, given):
            found.append(given)
    return found


def _is_text(value: Any) -> bool:
    """Whether a value is text, and not a table's cell with a list as JSON."""
    return isinstance(value, str) and not isinstance(decoded(value), list)


def _has_options(text: str, options: Options) -> bool:
    return all(_contains(text, option) for option in options.texts)


def _contains(text: str, part: str) -> bool:
    """Whether a text has a part, apart from case and white space."""
    return "".join(part.lower().split()) in "".join(text.lower().split())


def _history(given: Any) -> list[Message]:
    """Converts Alpaca's earlier turns to messages."""
    pairs = given or []
    if not isinstance(pairs, list) or not all(
        isinstance(pair, list) and len(pair) == 2 for pair in pairs
    ):
        raise UsageError(f"history must be a list of [question, answer], not {repr(given)[:60]}")
    roles = ("user", "assistant")
    return [message(*turn) for pair in pairs for turn in zip(roles, pair, strict=True)]


def message_list(given: Any) -> list[Any]:
    """A conversation's messages, which a table holds as JSON text. Raises UsageError."""
    turns = decoded(given) or []
    if not isinstance(turns, list):
        raise UsageError("messages must be a list with role and content of each")
    return turns


def message(role: str, content: str) -> Message:
    """A message that is only text."""
    return {"role": role, "content": content}


def take_text(row: dict[str, Any], key: str) -> str:
    """Removes and returns a text; "" if there is none. Raises UsageError for another value."""
    value = row.pop(key, "")
    if not isinstance(value, str):
        raise UsageError(f"{key} must be text, not {repr(value)[:60]}")
    return value
