"""Reads conversations and texts from files as samples for supervised fine-tuning.

Each line of a JSONL file, or row of a Parquet file, has one of these forms:

    {"messages": [{"role": "user", "content": "…"}, {"role": "assistant", "content": "…"}]}
    {"prompt": "…", "completion": "…"}
    {"text": "…"}

The loss covers assistant messages, completions and whole texts; everything else is masked.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.text import counted
from p2pnet.data import corpora
from p2pnet.data.files import needs_package, read_text
from p2pnet.errors import UsageError
from p2pnet.features.language.text.tokenizer import Tokenizer

Array = np.ndarray[Any, np.dtype[Any]]
Message = Mapping[str, Any]

LINES = (".jsonl", ".ndjson", ".json")
IGNORED = -100  # the target that a loss ignores, as in torch
BYTES_MAX = 4 << 30
# Column names for a prompt and its completion.
_PAIRS = (
    ("prompt", "completion"), ("prompt", "response"), ("instruction", "output"),
    ("instruction", "response"), ("question", "answer"),
)  # fmt: skip
_ROLES = {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant"}
_KEYS = "messages, prompt and completion, or text"

log = logging.getLogger(__name__)


class Pair(NamedTuple):
    """A prompt and its completion."""

    prompt: str
    completion: str


@dataclass(frozen=True, slots=True)
class Conversation:
    """A conversation. The model is trained on the assistant's messages from index `begin` on."""

    messages: tuple[Message, ...]
    begin: int = 0


Record = Conversation | Pair | str


class Conversations:
    """The records of some files; raises UsageError for an invalid one."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self.name = str(paths[0]) if len(paths) == 1 else counted(len(paths), "file")
        self.records = [
            (f"{path}, line {line}", _record(f"{path}, line {line}", row))
            for path in paths
            for line, row in _rows(path)
        ]
        if not self.records:
            raise UsageError(f"{self.name} is empty: it needs lines with {_KEYS}")

    def samples(self, tokenizer: Tokenizer, length: int) -> tuple[Array, Array]:
        """Input tokens and next-token targets (IGNORED where masked), both int64 [n, length].

        Raises:
            UsageError: the model has no chat template, or there is nothing to train on.
        """
        encoder, rows, texts, cut = _RecordEncoder(tokenizer), [], [], 0
        for where, record in self.records:
            if isinstance(record, str):
                texts.append(record)
                continue
            try:
                found = list(encoder.tokens(record))
            except UsageError as error:
                raise UsageError(f"{where}: {error}") from None
            cut += any(len(tokens) > length + 1 for tokens, _ in found)
            rows += [row for tokens, mask in found for row in _windows(tokens, mask, length)]
        if texts:  # these are concatenated, and cut into sequences of `length` tokens
            packed = np.concatenate([encoder.text(text) for text in texts])
            log.warning("%s: training on all tokens of %s", self.name, counted(len(texts), "text"))
            rows += zip(*corpora.samples(packed, length), strict=True)
        if not rows:
            raise UsageError(f"{self.name} has no replies to train on")
        conversations = len(self.records) - len(texts)
        if conversations:
            log.warning(
                "%s: training on the replies in %s%s", self.name,
                counted(conversations, "conversation"),
                f"; {cut} are longer than its {length} tokens, and are cut" if cut else "",
            )  # fmt: skip
        x, y = (np.stack([row[place] for row in rows]) for place in (0, 1))
        return x, y


def _windows(tokens: list[int], mask: list[bool], length: int) -> Iterator[tuple[Array, Array]]:
    """Cuts a conversation into samples, skipping those that are entirely masked."""
    for begin in range(0, len(tokens) - 1, length):
        given = np.array(tokens[begin : begin + length + 1], np.int64)
        trained = np.array(mask[begin : begin + length + 1])
        if not trained[1:].any():
            continue
        x, y = np.zeros(length, np.int64), np.full(length, IGNORED, np.int64)
        x[: len(given) - 1] = given[:-1]
        y[: len(given) - 1] = np.where(trained[1:], given[1:], IGNORED)
        yield x, y


class _RecordEncoder:
    """Tokenizes records with a model's chat template and end tokens."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer, self._eos = tokenizer, sorted(tokenizer.ends)[:1]

    def text(self, text: str) -> list[int]:
        """Tokenizes a standalone text, with an end token."""
        return self._tokenizer.encode(text) + (self._eos or self._tokenizer.encode("\n"))

    def tokens(self, record: Conversation | Pair) -> Iterator[tuple[list[int], list[bool]]]:
        """Yields a record's token sequences, each with its loss mask."""
        if isinstance(record, Pair):
            prompt = self._tokenizer.encode(record.prompt)
            answer = self._continuation(record.completion) + self._eos
            yield prompt + answer, [False] * len(prompt) + [True] * len(answer)
            return
        whole: list[int] = []
        mask: list[bool] = []
        for place in reversed(range(record.begin, len(record.messages))):
            if not _is_reply(record.messages[place]):
                continue
            before = self._tokenizer.converse(record.messages[:place])
            text, (strips, eos) = str(record.messages[place]["content"]), self._ending
            answer = self._continuation(text.strip() if strips else text) + eos
            begin, end = len(before), len(before) + len(answer)
            if whole[:end] == before + answer:  # a prefix of the longer sequence
                mask[begin:end] = [True] * len(answer)
                continue
            if whole:  # the template renders earlier replies differently
                yield whole, mask
            whole = before + answer
            mask = [False] * len(before) + [True] * len(answer)
        if whole:
            yield whole, mask

    def _continuation(self, text: str) -> list[int]:
        """Tokenizes a text that continues another."""
        first, tokens = self._tokenizer.encode("\n"), self._tokenizer.encode(f"\n{text}")
        if tokens[: len(first)] == first:
            return tokens[len(first) :]
        return self._tokenizer.encode(text)

    @cached_property
    def _ending(self) -> tuple[bool, list[int]]:
        """Whether the template strips whitespace from replies, and the token that ends them."""
        question = [{"role": "user", "content": "question"}]
        conversation = [*question, {"role": "assistant", "content": " answer "}, *question]
        before, whole = (
            self._tokenizer.converse(messages) for messages in (question, conversation)
        )
        rest, plain = whole[len(before) :], self._continuation(" answer ")
        strips = rest[: len(plain)] != plain
        behind = rest[len(self._continuation("answer") if strips else plain) :]
        return strips, [token for token in behind if token in self._tokenizer.ends][:1] or self._eos


def _is_reply(message: Message) -> bool:
    """Whether a message is trained on: a non-empty one from the assistant."""
    content = message.get("content")
    return message.get("role") == "assistant" and isinstance(content, str) and bool(content.strip())


# Files


def _rows(path: Path) -> Iterator[tuple[int, Any]]:
    """Yields a file's records with their line numbers."""
    if path.suffix.lower() == ".parquet":
        with needs_package(path, "pyarrow", "p2pnet[parquet]"):
            from pyarrow import parquet
        yield from enumerate(parquet.read_table(path).to_pylist(), start=1)
        return
    text = read_text(path, BYTES_MAX, ": split it")
    if text.lstrip().startswith("["):  # a single JSON array
        yield from enumerate(_parsed(path, 1, text), start=1)
        return
    # `splitlines` would also split at characters that JSON strings allow.
    for number, line in enumerate(text.split("\n"), start=1):
        if line.strip():
            yield number, _parsed(path, number, line)


def _parsed(path: Path, line: int, text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise UsageError(f"{path}, line {line}, is not JSON: {error}") from None


def has_conversations(path: Path) -> bool:
    """Whether a file holds conversations or texts rather than a numeric table."""
    if path.suffix.lower() != ".parquet":
        return path.suffix.lower() in LINES
    try:
        from pyarrow import ArrowException, parquet

        names = [name.lower() for name in parquet.read_schema(path).names]
    except (ImportError, OSError, ArrowException):
        return False  # the table reader reports the error
    return _kind_of(names) not in ("", "text") or ("text" in names and "label" not in names)


def _kind_of(names: Sequence[str]) -> str:
    for key in ("messages", "conversations"):
        if key in names:
            return key
    pair = next((keys for keys in _PAIRS if keys[0] in names and keys[1] in names), None)
    return " ".join(pair) if pair else "text" * ("text" in names)


def _record(where: str, row: Any) -> Record:
    """Parses one row; raises UsageError if it has none of the known forms."""
    keys = {str(key).lower(): value for key, value in row.items()} if isinstance(row, dict) else {}
    match _kind_of(list(keys)).split():
        case ["text"]:
            return _text(where, "text", keys["text"])
        case [key]:
            return Conversation(_messages(where, keys[key]))
        case [before, after]:
            given, answer = keys[before], keys[after]
            if isinstance(given, list) and isinstance(answer, list):
                first = _messages(where, given)
                return Conversation((*first, *_messages(where, answer)), len(first))
            prompt = _text(where, before, given)
            if more := keys.get("input"):
                prompt = f"{prompt}\n\n{_text(where, 'input', more)}"
            return Pair(prompt, _text(where, after, answer))
    has = ", ".join(list(keys)[:8]) or ("nothing" if row == {} else type(row).__name__)
    raise UsageError(f"{where} has {has}, but needs {_KEYS}; save a table as .csv")


def _text(where: str, key: str, value: Any) -> str:
    if not isinstance(value, str):
        raise UsageError(f"{where}: {key} must be text, not {repr(value)[:60]}")
    return value


def _messages(where: str, given: Any) -> tuple[Message, ...]:
    if not isinstance(given, list) or not given:
        raise UsageError(f"{where}: messages must be a list with role and content of each")
    found = []
    for message in given:
        role = (message.get("role") or message.get("from")) if isinstance(message, dict) else None
        if not isinstance(role, str):
            raise UsageError(f"{where}: a message needs role and content, not {repr(message)[:60]}")
        rest = {key: value for key, value in message.items() if key not in ("from", "value")}
        content = message.get("content", message.get("value"))
        found.append(rest | {"role": _ROLES.get(role, role), "content": content})
    return tuple(found)
