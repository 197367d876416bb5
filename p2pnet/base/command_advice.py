"""Corrects the user's command line, so that an error can show one that works."""

from __future__ import annotations

import csv
import io
import re
import shlex
from collections.abc import Mapping, Sequence

from p2pnet.errors import UsageError


def with_flags(words: Sequence[str], flags: Mapping[str, str]) -> list[str]:
    """A command line with these flags, instead of the values that it has for them."""
    end = words.index("--") if "--" in words else len(words)
    kept, given = [], iter(words[:end])
    for word in given:
        if word in flags:
            next(given, None)  # its value
        elif word.partition("=")[0] not in flags:
            kept.append(word)
    return [*kept, *(word for flag in flags.items() for word in flag), *words[end:]]


def columns_value(names: Sequence[str]) -> str:
    """The value of --columns that selects these."""
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(names)
    return line.getvalue()


class UnclearColumnsError(UsageError):
    """A table's input and reply are unknown. `inputs` and `reply` are a guess.

    Args:
        in_python: how a program makes that choice.
    """

    def __init__(self, problem: str, inputs: Sequence[str], reply: str, in_python: str) -> None:
        super().__init__(problem, inputs, reply, in_python)
        self._advice = f"{problem}: choose the input{' and the reply' if reply else ''}, as in"
        self._in_python = in_python
        is_one = reply and len(inputs) == 1
        self._otherwise = "; without --label, that column is plain text" if is_one else ""
        self.flags = {"--columns": columns_value(inputs)} | ({"--label": reply} if reply else {})

    def __str__(self) -> str:
        flags = shlex.join(with_flags([], self.flags))
        return f"{self._advice} {flags}, or {self._in_python}{self._otherwise}"

    def corrected(self, words: Sequence[str]) -> list[str] | None:
        """A command line with the `flags`; None if it has several datasets, or cannot take them."""
        names = [word.partition("=")[0] for word in words]
        has_choice = any(re.search("[#&](label|columns)=", word) for word in words)
        if has_choice or names.count("--data") > 1 or {"propose", "sign", "--replaced"} & {*names}:
            return None
        return with_flags(words, self.flags)

    def for_command(self, command: str) -> str:
        """The message, given a command that has the `flags`."""
        return f"{self._advice} `{command}`{self._otherwise}"


class UnclearTaskError(UsageError):
    """A table could be facts or a task.

    Args:
        place: its file as the user has named it; "" for a program's rows.
    """

    def __init__(self, place: str) -> None:
        super().__init__(place)
        self.place = place

    def __str__(self) -> str:
        if not self.place:
            return self.with_choices("pass task=False", "task=True")
        return self.with_choices("add #task=no to its name", "#task=yes")

    def with_choices(self, facts: str, task: str) -> str:
        """The message, given how to choose each."""
        return (
            f"{self.place or 'the data'} could be facts or a task: for a chat model that knows "
            f"every row, {facts}; for a model that gives such replies to new inputs, and no "
            f"longer chats, {task}"
        )


class UnclearSpellingsError(UsageError):
    """Two common spellings could be one label or two.

    Args:
        place: their file, as the user has named it.
    """

    def __init__(self, place: str, one: str, other: str) -> None:
        super().__init__(place, one, other)
        self.place, self.spellings = place, (one, other)

    def __str__(self) -> str:
        return self.with_choices("add #spellings=keep to its name", "#spellings=merge")

    def with_choices(self, keep: str, merge: str) -> str:
        """The message, given how to choose each."""
        one, other = self.spellings
        return (
            f"in {self.place}, {other!r} could be the label {one!r} or another one: to keep "
            f"such spellings apart, {keep}; to merge them, {merge}"
        )
