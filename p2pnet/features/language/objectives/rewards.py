"""The catalogue of rewards, which score a reply from 0 to 1. Sans-I/O, except for `reward_text`.

A reward is a weighted mean of terms, written `[WEIGHT*]NAME[:ARGUMENT]`, one per line. Volunteers
compute it and verifiers repeat it, so it runs no code, and its value must not depend on the
machine. Changing what an existing name scores would make honest peers disagree: add a new name.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

from p2pnet.data.files import read_text
from p2pnet.errors import UsageError
from p2pnet.features.language.objectives import answers
from p2pnet.features.language.objectives.answers import SPACE
from p2pnet.features.language.objectives.patterns import Check, PatternCompiler, parse_json
from p2pnet.features.language.text.reasoning import THINK, THINK_END

REWARD_CHARS_MAX, TERMS_MAX, LABELS_MAX = 4096, 8, 100
REPLY_CHARS_MAX = 1 << 16  # a longer reply scores 0
SCHEMA_FILE_BYTES_MAX = 1 << 16
CATALOGUE = "number, exact, choice, choice:LABEL,LABEL, pattern:REGEX, json or json:SCHEMA_FILE"

_TERM = re.compile(r"(?:(\d{1,6}(?:\.\d{1,6})?|\.\d{1,6}) ?\* ?)?([a-z]+)(?::(.+))?", re.ASCII)
_CODE_BLOCK = re.compile(r"```(?:json)?(.*)```", re.DOTALL)


class _Term(NamedTuple):
    """`expected` parses a row's answer, to None if it is unusable; `accepts` gets its result."""

    accepts: Callable[[str, object], bool]
    expected: Callable[[str], object] = lambda _: ""
    needs: str = ""  # what an answer must be; "" if it is not read


class Reward:
    """A function of a reply and a row's answer. `parse_reward` makes one."""

    def __init__(self, terms: Sequence[tuple[Fraction, _Term]]) -> None:
        self._terms = terms

    def __call__(self, reply: str, answer: str) -> float:
        """Scores a reply: exactly 1 if every term accepts it."""
        if len(reply) > REPLY_CHARS_MAX:
            return 0.0
        answer, earned = self.short_answer(answer), Fraction()
        for weight, term in self._terms:
            expected = term.expected(answer)
            earned += weight * (expected is not None and term.accepts(reply, expected))
        return float(earned / sum(weight for weight, _ in self._terms))

    def short_answer(self, answer: str) -> str:
        """What the terms read of a row's answer: only the result of a worked solution."""
        if not any(term.needs for _, term in self._terms):
            return ""
        return (answers.marked(answer) or answer).strip(SPACE)

    def unmet_need(self, answer: str) -> str:
        """What a short answer would have to be for some reply to score 1; "" if it is usable."""
        return next((term.needs for _, term in self._terms if term.expected(answer) is None), "")

    def parsed(self, answer: str) -> list[str]:
        """What each term that reads a short answer compares replies with."""
        return [_spelled(term.expected(answer)) for _, term in self._terms if term.needs]


def reward_text(given: str | Sequence[str]) -> str:
    """Validates a user's terms, and returns a text that needs no file. Raises UsageError."""
    lines = []
    for term in [given] if isinstance(given, str) else given:
        match = _TERM.fullmatch(term)
        if match and match[2] == "json" and match[3] and not match[3].lstrip().startswith("{"):
            schema = _schema(read_text(Path(match[3]).expanduser(), SCHEMA_FILE_BYTES_MAX))
            lines.append(term[: match.start(3)] + json.dumps(schema, separators=(",", ":")))
        else:
            lines.append(term)
    parse_reward(joined := "\n".join(lines))
    return joined


def parse_reward(text: str) -> Reward:
    """Parses the result of `reward_text`, which may come from a stranger. Raises UsageError."""
    lines = text.split("\n")
    if len(text) > REWARD_CHARS_MAX or len(lines) > TERMS_MAX:
        raise UsageError(
            f"the reward is too long: give up to {TERMS_MAX} terms, with {REWARD_CHARS_MAX:,} "
            "characters including schemas"
        )
    compiler, terms = PatternCompiler(), []
    for line in lines:
        match = _TERM.fullmatch(line)
        term = match and _term(match[2], match[3], compiler)
        if not (match and term and (weight := Fraction(match[1] or 1))):
            raise UsageError(
                f"{line[:60]!r} is not a reward: give {CATALOGUE}; for a sum, repeat --reward "
                "with weights above 0, as in '0.2*json'"
            )
        terms.append((weight, term))
    return Reward(terms)


def _term(name: str, argument: str | None, compiler: PatternCompiler) -> _Term | None:
    match name, argument:
        case "number", None:
            return _Term(
                lambda reply, number: answers.final_number(_conclusion(reply)) == number,
                answers.expected_number,
                "one number",
            )
        case "exact", None:
            return _Term(_is_exactly, lambda answer: _collapsed(answer) or None, "a text")
        case "choice", _:
            return _choice(argument)
        case "pattern", str():
            matches = compiler.pattern(argument)
            return _Term(lambda reply, _: matches(reply.strip(SPACE)))
        case "json", _:
            schema = _schema(argument or '{"type": ["object", "array"]}')
            is_valid = compiler.schema(schema, schema)
            return _Term(lambda reply, _: _is_json(reply, is_valid))
    return None


def _choice(listed: str | None) -> _Term:
    labels = [label.strip(SPACE) for label in listed.split(",")] if listed else []
    if listed and not (2 <= len(labels) <= LABELS_MAX and all(labels)):
        raise UsageError(f"choice takes 2 to {LABELS_MAX} labels, as in choice:yes,no")
    longest_first = sorted(labels, key=len, reverse=True)
    return _Term(
        lambda reply, label: answers.final_choice(_conclusion(reply), longest_first) == label,
        lambda answer: answers.final_choice(answer, longest_first),
        f"one of {', '.join(labels)}" if labels else "one letter from A to J",
    )


def _conclusion(reply: str) -> str:
    """A reply without its reasoning, which may be unfinished."""
    return reply.rpartition(THINK_END)[2].partition(THINK)[0]


def _is_exactly(reply: str, answer: object) -> bool:
    reply = _conclusion(reply)
    final = _collapsed(answers.marked(reply) or answers.stated(reply) or reply)
    return answer in (_collapsed(reply), final, final.removesuffix("."))


def _collapsed(text: str) -> str:
    return re.sub(f"[{SPACE}]+", " ", text).strip(SPACE)


def _is_json(reply: str, is_valid: Check) -> bool:
    text = _conclusion(reply).strip(SPACE)
    try:
        value = parse_json(block[1] if (block := _CODE_BLOCK.fullmatch(text)) else text)
    except ValueError:
        return False
    return is_valid(value)


def _schema(text: str) -> object:
    try:
        return parse_json(text)
    except ValueError as error:
        raise UsageError(f"the reward's schema is not JSON: {error}") from None


def _spelled(expected: object) -> str:
    if isinstance(expected, Fraction) and Fraction(decimal := repr(float(expected))) == expected:
        return decimal.removesuffix(".0")
    return str(expected)
