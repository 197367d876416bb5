"""Parses a row of training data, in the formats of TRL, ShareGPT, Alpaca and Dolly. Sans-I/O.

Keys are matched in any case, and a null counts as omitted. `questions` reads the prompt, and this
module adds what each objective needs: a reply, two replies, or the answer for a reward.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any, NamedTuple

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import (
    NOT_TEXT,
    Message,
    SkippedError,
    decoded,
    flag_of,
    is_null,
    messages_in,
    read_messages,
    read_tools,
    role_of,
)
from p2pnet.language.data.multiple_choice import OPTION_KEYS, Options
from p2pnet.language.data.questions import (
    CONVERSATION_KEYS,
    DETAIL_KEYS,
    NO_QUESTION,
    PROMPT_KEYS,
    check_messages,
    lost,
    message,
    message_list,
    prompt_key,
    take_question,
    take_text,
)
from p2pnet.language.data.report import SKIPPED, Remark

TEXT, COMPLETION = ("text",), ("prompt", "completion")
NEEDED_KEYS = "messages, prompt and completion, instruction and output, or text"
OTHER_KEYS = "other keys"  # a label of `fields_of`
ANSWER_KEYS = (
    "answer", "answerkey", "ground_truth", "ground truth", "reward_model", "solution", "completion",
    "response", "output",
)  # fmt: skip
# A table's reader adds this key to a row whose answer, such as 4,125, may have a decimal comma.
AMBIGUOUS_NUMBER = "p2pnet_ambiguous_number"
CHAT_TEMPLATE = "chat_template"  # if it is false, prompt and completion are trained as they are
_CONVERSATIONS = tuple((key,) for key in CONVERSATION_KEYS)
_INSTRUCTIONS = (
    ("prompt", "response"), ("instruction", "output"), ("instruction", "response"),
    ("question", "answer"), ("question", "response"), ("query", "response"),
    ("prompt", "answer"), ("problem", "answer"),
)  # fmt: skip
PREFERENCE = ("chosen", "rejected")
_EXERCISES = (
    ("problem", "solution"), ("question", "solution"), ("question", "answerkey"),
    ("input", "output"),
)  # fmt: skip
_FORMS = (*_CONVERSATIONS, COMPLETION, *_INSTRUCTIONS, PREFERENCE, TEXT, *_EXERCISES)
_WINDOW_KEYS = ("tools", "functions", "chat_template_kwargs")  # read besides those of the form
_OPENING_CHARS = 60  # two different answers rarely begin with more of the same text
_MEDIA = ("image", "images", "video", "videos", "audio", "audios")
FLAG_KEYS = ("label", "kto_tag", "weight")
# Only these, flags and the columns of a question's options are stored on peers.
READ_KEYS = frozenset((
    *PROMPT_KEYS, *DETAIL_KEYS, *OPTION_KEYS, *ANSWER_KEYS, *PREFERENCE, *TEXT, *_WINDOW_KEYS,
    *_MEDIA, "system", "system_prompt", "history", "documents", AMBIGUOUS_NUMBER, CHAT_TEMPLATE,
))  # fmt: skip
_CORRECTION_KEY = re.compile(
    "correction|corrected|"
    "(better|improved|revised|rewritten|edited|fixed|ideal).?(answer|response|reply|output|text)"
)
_REJECTED = Remark(SKIPPED, "label is false, or weight is 0")
_SINGLE_MESSAGE = Remark(SKIPPED, "it is one message of a tree: export whole conversations")
_CORRECTED = Remark(SKIPPED, "an annotator has corrected it: make the correction its reply")
_NO_PROMPT = Remark(SKIPPED, "the prompt is empty")


class OtherObjectiveError(UsageError):
    """A record is valid, but only another objective can train on it."""


class Pair(NamedTuple):
    """A prompt and its completion. Unless it `is_raw`, a chat model's template may wrap them."""

    prompt: str
    completion: str
    is_raw: bool = False

    def as_conversation(self) -> Conversation:
        """The same as messages, without the space that often joins a completion to its prompt."""
        reply = re.sub(r"^ (?! )", "", self.completion)
        turns = [message("user", self.prompt), message("assistant", reply)]
        return Conversation(turns, [1], is_instruction=True)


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
        *before, answer = (each["content"] for each in self.messages)
        return Pair("\n\n".join(before) + separator, answer)


class Preference(NamedTuple):
    """Two answers to one prompt. In a conversation, the answer begins at `trained[0]`."""

    chosen: Conversation | Pair
    rejected: Conversation | Pair


class Problem(NamedTuple):
    """A prompt for a reward, and its answer as the row has it: any JSON value, or None."""

    prompt: Conversation
    answer: Any
    options: Options | None
    is_ambiguous_number: bool


Record = Conversation | Pair | Preference | str


def form_of(keys: Collection[str]) -> tuple[str, ...]:
    """The keys that decide how a row with these lowercase keys is read; () if none do."""
    return next((form for form in _FORMS if all(key in keys for key in form)), ())


def parse_record(
    text: str, *, prefers_pair: bool = False, for_windows: bool = False
) -> tuple[Record, list[str]]:
    """Parses a row's JSON. Also returns the keys that were not read.

    Args:
        prefers_pair: a row with both a whole conversation and a preference pair is the pair.
        for_windows: read only the keys that `WindowEncoder` has always read.

    Raises:
        UsageError: it has none of the known forms.
        SkippedError: it is not to be trained on.
    """
    row, keys = _parse_row(text, f"needs {NEEDED_KEYS}")
    row.pop(AMBIGUOUS_NUMBER, None)
    form = form_of(row) or form_of(keys)
    if all(key in row for key in PREFERENCE):
        has_reply = form in _CONVERSATIONS and _ends_with_reply(decoded(row.get(form[0])))
        if prefers_pair or not has_reply:
            form = PREFERENCE
    elif prefers_pair and all(key in keys for key in PREFERENCE):
        form = PREFERENCE
    if not form:
        raise UsageError(
            f"it has {_listed(row)}, but needs {NEEDED_KEYS}; --columns and --label choose others"
        )
    if missing := [key for key in form if key not in row]:
        raise SkippedError(Remark(SKIPPED, f"{missing[0]} is null"))
    _check_trainable(row, is_text=form == TEXT)
    if form == PREFERENCE and not prompt_key(row):
        # A null prompt is an empty one, and not one that the answers begin with.
        row |= {key: "" for key in PROMPT_KEYS if key in keys}
    try:
        unread = _hide_from_windows(form, row) if for_windows and form != PREFERENCE else {}
        return _record(form, row), _unused(row | unread)
    except RecursionError:
        raise UsageError("it is nested too deeply") from None


def parse_problem(text: str) -> tuple[Problem, list[str]]:
    """Like `parse_record`, for a row whose replies a reward scores."""
    needs = "a reward needs prompt and answer"
    row, keys = _parse_row(text, needs)
    if not any(key in PROMPT_KEYS for key in keys):
        raise UsageError(f"it has {_listed(keys)}, but {needs}")
    if all(key in row for key in PREFERENCE):
        raise OtherObjectiveError("it is a preference pair: train with --objective dpo")
    _check_trainable(row)
    try:
        return _problem(row), _unused(row)
    except RecursionError:
        raise UsageError("it is nested too deeply") from None


def _parse_row(text: str, needs: str) -> tuple[dict[str, Any], list[str]]:
    """A row's values that are not null, and all its keys, in lower case."""
    try:
        given = json.loads(text)
    except (ValueError, RecursionError) as error:
        why = getattr(error, "msg", "it is nested too deeply")
        raise UsageError(f"it is not JSON: {why}") from None
    if not isinstance(given, dict):
        raise UsageError(f"it has {type(given).__name__}, but {needs}; save a table as .csv")
    row = {key.strip().lower(): value for key, value in given.items() if not is_null(value)}
    return row, [key.strip().lower() for key in given]


def _listed(keys: Collection[str]) -> str:
    return ", ".join(list(keys)[:8])[:200] or "nothing"


def _unused(row: dict[str, Any]) -> list[str]:
    return [key for key, value in row.items() if value != ""]


def _check_trainable(row: dict[str, Any], *, is_text: bool = False) -> None:
    """Raises SkippedError for a row that has media, or is labelled as a bad example."""
    media = [row.pop(key, None) for key in _MEDIA]
    if any(media):
        raise SkippedError(NOT_TEXT)
    if is_text and row.keys() >= {"message_id", "role"}:  # Open Assistant's flat export
        raise SkippedError(_SINGLE_MESSAGE)
    if any(map(_is_correction, row, row.values())):
        raise SkippedError(_CORRECTED)
    for key in FLAG_KEYS:
        # A text's label of 0 or 1 is its class.
        is_class = is_text and key == "label" and not isinstance(row.get(key), bool)
        if (flag := None if is_class else flag_of(row.get(key))) is not None:
            del row[key]
            if not flag:
                raise SkippedError(_REJECTED)


def _is_correction(key: str, value: Any) -> bool:
    """Whether Argilla's flat export has a text there that is meant to replace the reply."""
    name, _, kind = key.rpartition(".")
    if not (kind == "responses" and _CORRECTION_KEY.search(name)):
        return False
    texts = decoded(value)
    return any(texts) if isinstance(texts, list) else bool(texts)


def _hide_from_windows(form: tuple[str, ...], row: dict[str, Any]) -> dict[str, Any]:
    """Removes and returns what windows leave out. Of a question's details they have `input`."""
    values = [messages_in(key, row[key], is_reply=key != form[0]) for key in form if len(form) > 1]
    is_instruction = bool(values) and all(isinstance(value, str) for value in values)
    if is_instruction and "input" not in form and (detail := take_text(row, "input")):
        row[form[0]] += "\n\n" + detail
    return {key: row.pop(key) for key in list(row) if key not in (*form, *_WINDOW_KEYS)}


def fields_of(text: str) -> list[tuple[str, str]]:
    """Everything in a row that some job could train on, as pairs of a label and a text."""
    try:
        record, unused = parse_record(text)
    except (UsageError, SkippedError) as error:
        return [("invalid" if isinstance(error, UsageError) else "skipped", text)]
    if isinstance(record, Preference):
        sides = zip(PREFERENCE, map(record_fields, record), strict=True)
        read = [(f"{side} {label}", value) for side, fields in sides for label, value in fields]
    else:
        read = record_fields(record)
    return read + other_fields(text, unused)


def other_fields(text: str, unused: Collection[str]) -> list[tuple[str, str]]:
    """A row's keys that `parse_record` has not used. DPO or a reward may still read them."""
    row = json.loads(text)
    others = {key: value for key, value in row.items() if key.strip().lower() in unused}
    return [(OTHER_KEYS, json.dumps(others, ensure_ascii=False))] if others else []


def record_fields(record: Conversation | Pair | str) -> list[tuple[str, str]]:
    """Like `fields_of`, for a parsed record or one side of a preference pair."""
    if isinstance(record, str):
        return [("text", record)]
    if isinstance(record, Pair):
        return list(zip(COMPLETION, record[:2], strict=True))
    found: list[tuple[str, Any]] = [("tools", record.tools), ("settings", record.settings)]
    for turn in record.messages:
        role = turn["role"]
        found += [
            (role if key == "content" else f"{role} {key}", value)
            for key, value in turn.items()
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
        return take_text(row, "text")
    if form in _CONVERSATIONS:
        turns = message_list(row.pop(form[0]))
        check_messages(row, turns)
        return _conversation(row, [], turns)
    if form == PREFERENCE:
        return _preference(row)
    before, after = form
    needs_template = _needs_template(row)
    question = take_question(row, before)
    row[after] = messages_in(after, row[after], is_reply=True)
    if question.options and after in ("answer", "answerkey"):
        row[after] = question.options.resolve(row[after])
    if question.text is None or isinstance(row[after], list):
        return _conversation(row, question.turns, _take_reply(row, after))
    if form == COMPLETION and not needs_template:
        return Pair(question.text, take_text(row, after), _take_is_raw(row))
    return _conversation(row, [], question.turns + _take_reply(row, after), is_instruction=True)


def _take_is_raw(row: dict[str, Any]) -> bool:
    return flag_of(row.pop(CHAT_TEMPLATE, None)) is False


def _needs_template(row: dict[str, Any]) -> bool:
    """Whether a row has more than a `prompt` that the model could read as it is."""
    return any(row.get(key) for key in ("system", "history", "tools"))


def _preference(row: dict[str, Any]) -> Preference:
    for side in PREFERENCE:
        single = decoded(row[side])  # LlamaFactory has one message, without a list
        is_message = isinstance(single, dict) and role_of(single) == "assistant"
        row[side] = [single] if is_message else messages_in(side, row[side], is_reply=False)
    key, needs_template = prompt_key(row), _needs_template(row)
    are_texts = not any(isinstance(row[side], list) for side in PREFERENCE)
    if are_texts and not key and not needs_template:
        return _with_implicit_prompt(row)
    chosen, rejected = (_take_reply(row, side) for side in PREFERENCE)
    both = zip(chosen[:-1], rejected[:-1], strict=False)
    shared = [turn for turn, _ in takewhile(lambda two: two[0] == two[1], both)]
    answers = chosen[len(shared) :], rejected[len(shared) :]
    turns: list[Any] = []
    text = None
    if _repeats_prompt(row, shared):
        row.pop("prompt" if "prompt" in row else key, None)
        check_messages(row, shared)
    elif key:
        turns, text, _ = take_question(row, key)
    if key in CONVERSATION_KEYS and _ends_with_reply(turns):  # which the two answers replace
        turns = turns[:-1]
    if are_texts and text is not None and key == "prompt" and not needs_template:
        if not text.strip():
            raise SkippedError(NO_QUESTION)
        is_raw = _take_is_raw(row)
        return Preference(*(Pair(text, answer[0]["content"], is_raw) for answer in answers))
    is_instruction = are_texts and text is not None
    return Preference(
        _conversation(dict(row), turns + shared, answers[0], is_instruction=is_instruction),
        _conversation(row, turns + shared, answers[1], is_instruction=is_instruction),
    )


def _repeats_prompt(row: dict[str, Any], shared: list[Any]) -> bool:
    """Whether the turns that both answers begin with are the whole prompt, as in UltraFeedback."""
    roles = list(map(role_of, shared))
    if "user" not in roles or roles[0] == "assistant":
        return False
    given = decoded(row.get("prompt"))
    if not isinstance(given, list) or not any(map(role_of, given)):
        return True
    # Other messages in `prompt` are earlier turns, which the answers continue.
    return given == shared[: len(given)] or list(map(role_of, given)) == ["user"]


def _with_implicit_prompt(row: dict[str, Any]) -> Preference:
    """As in TRL, a prompt that is not given is what the two texts have in common."""
    texts = [take_text(row, side) for side in PREFERENCE]
    _take_is_raw(row)
    prompt = os.path.commonprefix(texts).removesuffix(" ")  # noqa: RUF071
    for key, value in row.items():
        # Two answers often share their first words. A longer sentence is then the real question.
        if len(str(value).split()) > max(len(prompt.split()), 1) and len(prompt) < _OPENING_CHARS:
            raise lost(key)
    return Preference(*(Pair(prompt, text[len(prompt) :], is_raw=True) for text in texts))


def _problem(row: dict[str, Any]) -> Problem:
    key = prompt_key(row)
    question = take_question(row, key) if key else None
    if question is None or not question.turns:
        raise SkippedError(_NO_PROMPT)
    answer = _take_answer(row)
    whole = _conversation(row, [], question.turns, is_instruction=question.text is not None)
    messages = list(whole.messages)
    if messages[-1]["role"] == "assistant":
        reply = messages.pop()["content"]
        answer = reply if answer is None else answer
    if not messages or not messages[-1]["content"].strip():
        raise SkippedError(_NO_PROMPT)
    prompt = replace(whole, messages=messages, trained=())
    return Problem(prompt, answer, question.options, bool(row.pop(AMBIGUOUS_NUMBER, False)))


def _take_answer(row: dict[str, Any]) -> Any:
    for key in ANSWER_KEYS:
        answer = row.pop(key, None)
        if key == "reward_model":  # verl's layout
            settings = decoded(answer)
            answer = settings.get("ground_truth") if isinstance(settings, dict) else None
        if answer is not None:
            return messages_in(key, answer, is_reply=True)
    return None


def _conversation(
    row: dict[str, Any], prompt: list[Any], rest: list[Any], *, is_instruction: bool = False
) -> Conversation:
    """A conversation whose replies in `rest` are trained on."""
    if not rest:
        raise UsageError("messages must be a list with role and content of each")
    messages, trained = read_messages(prompt, rest)
    key = "system" if "system" in row else "system_prompt"
    if messages[0]["role"] != "system" and (system := take_text(row, key)):
        messages, trained = [message("system", system), *messages], [at + 1 for at in trained]
    tools = read_tools(row.pop("tools" if "tools" in row else "functions", []))
    settings = decoded(row.pop("chat_template_kwargs", {})) or {}
    if not isinstance(settings, dict):
        raise UsageError(f"chat_template_kwargs must be an object, not {repr(settings)[:60]}")
    if isinstance(documents := decoded(row.get("documents")), list) and documents:
        del row["documents"]
        settings = {"documents": documents} | settings
    return Conversation(messages, trained, tools, settings, is_instruction and not tools)


def _take_reply(row: dict[str, Any], key: str) -> list[Any]:
    """Removes a text or a list of messages, and returns it as messages."""
    if isinstance(row[key], list):
        return list(row.pop(key))
    return [message("assistant", take_text(row, key))]


def _ends_with_reply(turns: Any) -> bool:
    return isinstance(turns, list) and bool(turns) and role_of(turns[-1]) == "assistant"
