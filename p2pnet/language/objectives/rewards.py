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
from itertools import compress
from pathlib import Path
from typing import NamedTuple

from p2pnet.data.files import read_text
from p2pnet.errors import UsageError
from p2pnet.language.objectives import answers
from p2pnet.language.objectives.answers import SPACE, collapsed
from p2pnet.language.objectives.patterns import Check, PatternCompiler, parse_json
from p2pnet.language.text.reasoning import THINK, THINK_END
from p2pnet.language.text.tokenizer import PretrainedTokenizer, Tokenizer

REWARD_CHARS_MAX, TERMS_MAX, LABELS_MAX = 4096, 8, 100
REPLY_CHARS_MAX = 1 << 16  # a longer reply scores 0
PREFIX_TOKENS_MAX = 8  # a reply length with no room for a sentence asks how replies begin
SCHEMA_FILE_BYTES_MAX = 1 << 16
CATALOGUE = "number, exact, choice, choice:LABEL,LABEL, pattern:REGEX, json or json:SCHEMA_FILE"
NUMBER, LETTER = "one number", "one letter from A to J"  # what terms need of an answer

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
        return self.score(self.verdicts(reply, answer))

    def verdicts(self, reply: str, answer: str) -> list[bool]:
        """Whether each term accepts a reply."""
        if len(reply) > REPLY_CHARS_MAX:
            return [False] * len(self._terms)
        answer, found = self.short_answer(answer), []
        for _, term in self._terms:
            expected = term.expected(answer)
            found.append(expected is not None and term.accepts(reply, expected))
        return found

    def score(self, verdicts: Sequence[bool]) -> float:
        """The weighted mean of the terms' verdicts."""
        weights = [weight for weight, _ in self._terms]
        return float(sum(compress(weights, verdicts)) / sum(weights))

    def is_scored(self, tokenizer: Tokenizer, reply: Sequence[int], reply_tokens: int) -> bool:
        """Whether a reply's text counts. If not, it was cut off, and fails every term."""
        if not tokenizer.ends or reply[-1] in tokenizer.ends:
            return True
        return not requires_end(reply_tokens)

    def reply_text(self, tokenizer: Tokenizer, prompt: Sequence[int], reply: Sequence[int]) -> str:
        """The text that is scored. Its reasoning is in tags, as `chat` shows it."""
        if isinstance(tokenizer, PretrainedTokenizer):
            decoder = tokenizer.reply_decoder(prompt)
        else:
            decoder = tokenizer.decoder(begins=True)
        pieces = [decoder.feed(int(token)) for token in reply if token not in tokenizer.ends]
        return "".join(pieces) + decoder.finish()

    @property
    def needs(self) -> list[str]:
        """What a row's answer must be, for each term that reads it."""
        return [term.needs for _, term in self._terms if term.needs]

    def short_answer(self, answer: str) -> str:
        """What the terms read of a row's answer: only the result of a worked solution."""
        if not self.needs:
            return ""
        return (answers.marked(answer) or answer).strip(SPACE)

    def unmet_need(self, answer: str) -> str:
        """What a short answer would have to be for some reply to score 1; "" if it is usable."""
        return next((term.needs for _, term in self._terms if term.expected(answer) is None), "")

    def parsed(self, answer: str) -> list[str]:
        """What each term that reads a short answer compares replies with."""
        return [_spelled(term.expected(answer)) for _, term in self._terms if term.needs]


def requires_end(reply_tokens: int) -> bool:
    """Whether a reply scores 0 if it is cut off, at a reply length of `reply_tokens`.

    Its text may stop at the right number by chance. If that is likelier than a right conclusion,
    rewarding it teaches a model never to finish.
    """
    return reply_tokens > PREFIX_TOKENS_MAX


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
                NUMBER,
            )
        case "exact", None:
            return _Term(
                lambda reply, text: answers.is_exactly(_conclusion(reply), str(text)),
                lambda answer: collapsed(answer) or None,
                "a text",
            )
        case "choice", _:
            return _choice(argument)
        case "pattern", str():
            matches = compiler.pattern(argument)
            return _Term(lambda reply, _: any(map(matches, _with_and_without_space(reply))))
        case "json", _:
            schema = _schema(argument or '{"type": ["object", "array"]}')
            is_valid = compiler.schema(schema, schema)
            return _Term(lambda reply, _: _is_json(reply, is_valid))
    return None


def _with_and_without_space(reply: str) -> set[str]:
    """A pattern may ignore the white space around a reply, or ask for a final line break."""
    return {reply, reply.lstrip(SPACE), reply.strip(SPACE)}


def _choice(listed: str | None) -> _Term:
    labels = [label.strip(SPACE) for label in listed.split(",")] if listed else []
    if listed and not (2 <= len(labels) <= LABELS_MAX and all(labels)):
        raise UsageError(f"choice takes 2 to {LABELS_MAX} labels, as in choice:yes,no")
    longest_first = sorted(labels, key=len, reverse=True)
    return _Term(
        lambda reply, label: answers.final_choice(_conclusion(reply), longest_first) == label,
        lambda answer: answers.expected_choice(answer, longest_first),
        f"one of {', '.join(labels)}" if labels else LETTER,
    )


def _conclusion(reply: str) -> str:
    """A reply without its reasoning, which may be unfinished."""
    return reply.rpartition(THINK_END)[2].partition(THINK)[0]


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
