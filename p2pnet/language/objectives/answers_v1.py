"""Finds the final answer in a reply, for version 1 of the rewards. Sans-I/O.

Jobs of p2pnet 0.3.0 are resumed, verified and audited with these rules, so their mistakes must stay
as they are. `answers` has the current ones.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from fractions import Fraction

SPACE = " \t\r\n"
NUMBER_CHARS_MAX = 100

# From the most to the least explicit: MATH's, DeepSeek-R1's, and GSM8K's, unless it is a heading.
_MARKERS = (
    re.compile(r"\\boxed ?\{((?:[^{}]|\{(?:[^{}]|\{[^{}]*\})*\})*)\}"),
    re.compile(r"<answer>((?:[^<]|<(?!/?answer>))*)</answer>"),
    re.compile(r"(?<!#)####([^#\n]++(?=\s*+\Z)|[-\d$,./ \r]++(?=\n))", re.ASCII),
)
_STATED = re.compile(r"\banswer\**+(?: is\b\**+:?| ?:)[\s*]*+", re.ASCII | re.IGNORECASE)
_CLAUSE_END = re.compile(r"[.;] |, (?!or |and )(?=[a-z])")
_NUMBER = re.compile(
    r"""(?<![\w^.)])(?<!\^\{)(?P<minus>-?)[$€£]?(?P<minus_after>-?)(?:
        \\[dt]?frac\{(?P<above>-?\d++)\}\{(?P<below>\d++)\}
        |(?P<decimal>(?:(?:\d{1,3}(?:,\d{3}(?!\d))+|\d++)(?:\.\d++)?|\.\d++)
            (?:[eE][-+]?\d{1,2}(?!\d))?)(?:/(?P<divisor>\d++))?
    )""",
    re.ASCII | re.VERBOSE,
)
_SPELLINGS = (("\u2212", "-"), ("{,}", ","), (",\\!", ","), ("\\$", "$"), ("...", " "))
_FORMULA = re.compile(r"\\(?:sqrt|pi|[dt]?frac)|[0-9]\^[-{0-9]")
_SPREADSHEET = re.compile(r"\A\([^A-Za-z]*\)\Z|[0-9]-\Z|\A#")  # negative amounts, and #DIV/0!
# "A" and "I" are also words.
_LETTER = re.compile(r"(?<![\w'])(?![AI] (?!(?:or|and|is|because)\b)[a-z])[A-J](?![\w'])", re.ASCII)


def marked(text: str) -> str | None:
    r"""The last answer in `\boxed{}`, else in `<answer>` tags, else after `####`."""
    found = next(filter(None, (marker.findall(text) for marker in _MARKERS)), None)
    return found[-1].strip(SPACE) if found else None


def stated(text: str) -> str | None:
    """The rest of the last line that says "answer is" or "answer:"."""
    *before, rest = _STATED.split(text)
    return rest.partition("\n")[0].strip(SPACE) if before else None


def only_number(text: str) -> Fraction | None:
    """The value of a text with one number, and perhaps a unit; for an equation, its right side."""
    text = text.rpartition("=")[2]
    found = _numbers(text)
    return _value(found[0]) if len(found) == 1 and not _FORMULA.search(_rest(found[0])) else None


def expected_number(answer: str) -> Fraction | None:
    """Like `only_number`, for a row's answer, of which no doubtful form is guessed."""
    return None if _SPREADSHEET.search(answer) else only_number(answer)


def final_number(reply: str) -> Fraction | None:
    """The number that a reply marks or states as its answer, else its last one."""
    if (text := marked(reply)) is not None:
        return only_number(text)
    number = only_number(_clause(reply) or "")
    if number is None and (found := _numbers(reply)):
        return _value(found[-1])
    return number


def final_choice(reply: str, labels: Sequence[str]) -> str | None:
    """The only label, or without `labels` the only letter from A to J, that the answer names."""
    text = marked(reply) or _clause(reply) or reply
    if labels:
        options = "|".join(f"({re.escape(label)})" for label in labels)
        matches = re.finditer(rf"(?<!\w)(?:{options})(?!\w)", text, re.ASCII | re.IGNORECASE)
        named = {labels[(match.lastindex or 0) - 1] for match in matches}
    else:
        bare = text.strip(SPACE + "()*.")
        named = {*_LETTER.findall(bare.upper() if len(bare) == 1 and bare.isascii() else text)}
    return named.pop() if len(named) == 1 else None


expected_choice = final_choice


def is_exactly(reply: str, answer: str) -> bool:
    """Whether a reply or its final answer is this text, apart from white space."""
    final = _collapsed(marked(reply) or stated(reply) or reply)
    return answer in (_collapsed(reply), final, final.removesuffix("."))


def _collapsed(text: str) -> str:
    return re.sub(f"[{SPACE}]+", " ", text).strip(SPACE)


def _clause(reply: str) -> str | None:
    """The stated answer without the explanation that follows it."""
    line = stated(reply)
    return line and _CLAUSE_END.split(line, 1)[0]


def _numbers(text: str) -> list[re.Match[str]]:
    for spelling, plain in _SPELLINGS:
        text = text.replace(spelling, plain)
    return list(_NUMBER.finditer(text))


def _rest(number: re.Match[str]) -> str:
    """The text around a number, with a digit in its place."""
    return f"{number.string[: number.start()]}0{number.string[number.end() :]}"


def _value(number: re.Match[str]) -> Fraction | None:
    if len(number[0]) > NUMBER_CHARS_MAX:
        return None
    divisor = int(number["below"] or number["divisor"] or 1)
    value = Fraction((number["above"] or number["decimal"]).replace(",", ""))
    sign = -1 if number["minus"] or number["minus_after"] else 1
    return sign * value / divisor if divisor else None
