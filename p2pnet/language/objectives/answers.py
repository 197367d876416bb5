"""Finds the final answer in a reply or a worked solution. Sans-I/O.

A text has at most one answer, so listing several gains nothing. Every expression takes linear time,
and avoids what differs between versions of Python: Unicode tables, and possessive quantifiers on
groups (CPython issue 106052). Peers must agree on scores, so a change needs a new reward.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import NamedTuple

from p2pnet.language.objectives import numerals

SPACE = " \t\r\n"
_STATEMENTS_MAX = 8  # how many of a reply's last statements are searched for an answer
_ANY_CASE = re.ASCII | re.IGNORECASE

# From the most to the least explicit: MATH's, DeepSeek-R1's, and GSM8K's, unless it is a heading.
_MARKERS = (
    re.compile(r"\\(?:boxed|fbox) ?\{((?:[^{}]|\{(?:[^{}]|\{(?:[^{}]|\{[^{}]*\})*\})*\})*)\}"),
    re.compile(r"\\boxed (\w++)(?=\$)", re.ASCII),
    re.compile(r"<answer>((?:[^<]|<(?!/?answer>))*)</answer>"),
    re.compile(r"(?<!#)####([^#\n]++(?=\s*+\Z)|[-\d$,./ \r]++(?=\n))", re.ASCII),
)
_CONJUNCTION = re.compile(r",|(?:, )?(?:or|and)")
_STATEMENT = re.compile(
    r"\b(?:answer|(?:correct|best|right) (?:option|choice))\**+"
    r"(?:(?P<verb> is| would be| must be| should be)\b\**+:?| ?:)[\s*]*+",
    _ANY_CASE,
)
_EXPLANATION = r"[.;!] |,? (?:because|since|which)\b"
_CLAUSE_END = re.compile(rf"{_EXPLANATION}|, (?!or |and )(?=[a-z]{{2}})", re.ASCII)
_NEGATION = re.compile(r"(?:\bnot|n't) \(?\Z", _ANY_CASE)


class _Statement(NamedTuple):
    """What follows "answer is" or "answer:": the rest of that line, and the later lines."""

    line: str
    later_lines: str
    may_be_heading: bool  # "Answer:" also introduces whole solutions

    @property
    def clause(self) -> str:
        """The answer without the explanation that follows it."""
        return _CLAUSE_END.split(self.line, 1)[0]


def marked(text: str) -> str | None:
    r"""The last answer in `\boxed{}`, else in `<answer>` tags, else after `####`.

    Two that are joined by "or", "and" or a comma are one answer, and are returned as a list.
    """
    for marker in _MARKERS:
        found = list(marker.finditer(text))[-2:]
        if not found:
            continue
        between = numerals.normalized(text[found[0].end() : found[-1].start()])
        parts = found if _CONJUNCTION.fullmatch(between) else found[-1:]
        return ", ".join(dict.fromkeys(part[1].strip(SPACE) for part in parts))
    return None


def _statements(text: str) -> Iterator[_Statement]:
    """Yields the places where a text states an answer, from the last to the first."""
    for found in reversed(list(_STATEMENT.finditer(text))[-_STATEMENTS_MAX:]):
        line, _, later_lines = text[found.end() :].partition("\n")
        yield _Statement(line.strip(SPACE), later_lines, may_be_heading=not found["verb"])


def _is_negated(found: re.Match[str]) -> bool:
    return bool(_NEGATION.search(numerals.text_before(found)))


# Numbers

# A remark in parentheses after a number and its unit, as in "24 eggs (8 crates of 3)".
_REMARK = re.compile(r"([0-9}][A-Za-z%°. ]{0,40}) \([^()\n]*+\)")
_ALTERNATIVE = re.compile(r"(?: ?[A-Za-z%°]++)?,? or (?:maybe |perhaps )?|,? and | to |, ")
_DERIVATION = re.compile(r"=|\b(?:so|thus|therefore|hence)\b", _ANY_CASE)
_BOLD = re.compile(r"\*\*([^*\n]++)\*\*")
_LIST_ITEM = re.compile(r"1[.)] ")
_VARIABLE_TERM = re.compile(r"[0-9][a-z]\b(?! ?[0-9])|\b[a-z] ?[-+^]|[-+] ?[a-z]\b", re.ASCII)


def expected_number(answer: str) -> Fraction | None:
    """The value of a row's answer, if it is plainly a number or ends by stating one."""
    text = numerals.normalized(answer)
    statement = next(_statements(text), None)
    if statement and not statement.later_lines:
        text = statement.line
    return numerals.plain_number(text)


def final_number(reply: str) -> Fraction | None:
    """The number that a reply marks, states or emphasizes as its answer, else its last one."""
    if (text := marked(reply)) is not None:
        is_factorial = text.endswith("!")
        return None if is_factorial else _result(_without_remarks(text))
    text = _without_remarks(reply)
    for statement in _statements(text):
        found = numerals.find_all(statement.clause)
        if not found or _begins_solution(statement):
            continue
        if len(found) == 1 or "=" in statement.clause:
            return _result(statement.clause)
        if _DERIVATION.search(statement.line):
            break
        return None if _are_alternatives(*found[:2]) else numerals.value_of(found[0])
    emphasized = _emphasized_number(reply)
    return _last_number(text) if emphasized is None else emphasized


def _without_remarks(text: str) -> str:
    return _REMARK.sub(r"\1", numerals.normalized(text))


def _begins_solution(statement: _Statement) -> bool:
    """Whether a statement has only the first step of a solution, instead of its result."""
    if not statement.may_be_heading:
        return False
    if _LIST_ITEM.match(statement.line) and statement.later_lines:
        return True
    rest = statement.line.removeprefix(statement.clause) + statement.later_lines
    return numerals.plain_number(statement.clause) is None and bool(numerals.find_all(rest))


def _result(text: str) -> Fraction | None:
    """The only number in a text, or the result of a calculation such as `2 * 3 = 6`."""
    left, _, right = text.rpartition("=")
    is_equation = "=" not in left and _VARIABLE_TERM.search(left)  # 2x + y = 0
    has_several_results = re.search(", | or | and ", left.partition("=")[2])  # x = 1 or x = 2
    if is_equation or has_several_results or left.endswith(("<", ">", "!")):
        return None
    if any(map(_is_negated, numerals.find_all(right))):
        return None
    return numerals.only_number(right)


def _emphasized_number(reply: str) -> Fraction | None:
    """The number in bold type in a reply's last sentence, if nothing is derived from it."""
    sentence = reply.rstrip(SPACE).rpartition("\n")[2].rpartition(". ")[2]
    bold = list(_BOLD.finditer(sentence))
    if len(bold) != 1 or _DERIVATION.search(sentence, bold[0].end()):
        return None
    return numerals.plain_number(numerals.normalized(bold[0][1]))


def _last_number(text: str) -> Fraction | None:
    found = [numeral for numeral in numerals.find_all(text) if not _is_negated(numeral)]
    if not found or (len(found) > 1 and _are_alternatives(*found[-2:])):
        return None
    return numerals.value_of(found[-1])


def _are_alternatives(first: numerals.Numeral, second: numerals.Numeral) -> bool:
    """Whether two different numbers are offered together, as in "3 or 4"."""
    is_list = _ALTERNATIVE.fullmatch(first.string, first.end(), second.start())
    return bool(is_list) and numerals.value_of(first) != numerals.value_of(second)


# Choices

# "A" and "I" are also words, and "°C" is a unit.
_LETTER = re.compile(
    r"(?<![\w'°])(?![AI] (?!(?:or|and|is|because)\b)[a-z])[A-J](?![\w'\u2019])", re.ASCII
)
_BRACKETED_LETTER = re.compile(r"(?<![^\s])\(?([A-J])\)", re.ASCII)
_LEADING_LETTER = re.compile(
    r"(?:option |choice )?[(\[]? ?([A-J])(?: ?[)\]]|[.:](?!\w)| - | (?=\()| ?\n|\Z)", _ANY_CASE
)
# After a leading letter: a second one, or a verdict against the first.
_RETRACTION = re.compile(
    r" ?(?:[,/&]|,? ?(?:or|and)) ?\(?[A-J]\b"
    r"| ?\([A-J]\)(?:\.|\Z| \()"
    r"|[^\n.]{0,80} or \(?[A-J]\)"
    r"| ?is (?:wrong|incorrect|not (?:right|correct))",
    re.ASCII,
)


def expected_choice(answer: str, labels: Sequence[str]) -> str | None:
    """Like `final_choice`, for a row's answer. "Vitamin D" does not name the option D."""
    if labels or _STATEMENT.search(answer):
        return final_choice(answer, labels)
    return _leading_letter(numerals.normalized(answer))


def final_choice(reply: str, labels: Sequence[str]) -> str | None:
    """The label, or without `labels` the letter from A to J, that a reply chooses.

    That is the one with which its answer begins, or else the only one that it names.
    """
    text = marked(reply) or reply
    if not labels and not _LETTER.search(text) and numerals.find_all(text):
        text = reply  # it has boxed a value, and names the letter elsewhere
    text = text.strip(SPACE) if labels else numerals.normalized(text)
    candidates = [(each.line, each.clause) for each in _statements(text)]
    for whole, clause in (*candidates, (text, text)):
        if leading := _leading_label(whole, labels) if labels else _leading_letter(whole):
            return leading
        if named := _named_labels(clause, labels) if labels else _named_letters(clause):
            return named.pop() if len(named) == 1 else None
    return None


def _leading_letter(text: str) -> str | None:
    """The letter of an answer such as "B) 40 °C", in whose text other letters mean nothing."""
    found = _LEADING_LETTER.match(text)
    if found is None or _RETRACTION.match(text, found.end()):
        return None
    letter = found[1].upper()
    second_label = found[0].replace(found[1], chr(ord(found[1]) + 1))
    lists_options = letter == "A" and any(space + second_label in text for space in " \n")
    return None if lists_options else letter


def _named_letters(text: str) -> set[str]:
    """The letters in a text. After the only one in brackets, the rest is that option's text."""
    bracketed = [each for each in _BRACKETED_LETTER.finditer(text) if not _is_negated(each)]
    if len(bracketed) == 1 and not _RETRACTION.match(text, bracketed[0].end()):
        text = text[: bracketed[0].end()]
    return {each[0] for each in _LETTER.finditer(text) if not _is_negated(each)}


def _label_pattern(labels: Sequence[str]) -> re.Pattern[str]:
    groups = "|".join(f"({re.escape(label)})" for label in labels)
    return re.compile(rf"(?<!\w)(?:{groups})(?!\w)", _ANY_CASE)


def _leading_label(text: str, labels: Sequence[str]) -> str | None:
    """The label of an answer such as "Yes, there is no doubt"."""
    pattern = _label_pattern(labels)
    first, *rest = re.split(r"[,.!:;]\** |\n", text, maxsplit=1)
    found = pattern.fullmatch(first.strip(SPACE + "*."))
    explanation = "".join(rest).lstrip(SPACE + "*")
    if found is None or pattern.match(explanation) or explanation.startswith(("or ", "Or ")):
        return None
    return labels[(found.lastindex or 0) - 1]


def _named_labels(text: str, labels: Sequence[str]) -> set[str]:
    found = _label_pattern(labels).finditer(text)
    return {labels[(each.lastindex or 0) - 1] for each in found if not _is_negated(each)}


# Texts

_MARKUP = (
    ("*", "*"), ("_", "_"), ("`", "`"), ('"', '"'), ("'", "'"), ("\u201c", "\u201d"), ("$", "$"),
    (r"\(", r"\)"), (r"\[", r"\]"), (r"\text{", "}"), (r"\textbf{", "}"), (r"\mathrm{", "}"),
)  # fmt: skip
_MARKUP_DEPTH_MAX = 4
_ANSWER_END = re.compile(rf"{_EXPLANATION}| \((?!or )|!\Z", re.ASCII)
_LATEX_LAYOUT = re.compile(r"\\(?:left|right|[,;! ])|(?<=\\)[dt](?=frac)|(?<![0-9]) | (?![0-9])")


def is_exactly(reply: str, answer: str) -> bool:
    """Whether a reply or its final answer is a `collapsed` text, apart from markup around it."""
    if _is_marked_up(collapsed(reply), answer):
        return True
    if final := collapsed(marked(reply) or ""):
        return _is_marked_up(final, answer) or _is_same_formula(final, answer)
    statement = next(_statements(reply), None)
    if statement is None:
        return False
    line = collapsed(statement.line)
    if "*" not in answer:  # the emphasis may have begun before the statement
        line = re.sub(r"\*{1,3}(?=[.,;! ]|\Z)", "", line, count=1)
    end = _ANSWER_END.search(line, len(answer))  # the answer may have a full stop of its own
    return _is_marked_up(line[: end.start()] if end else line, answer)


def _is_marked_up(text: str, answer: str) -> bool:
    """Whether a text is the answer, perhaps emphasized, quoted or with a full stop."""
    for _ in range(_MARKUP_DEPTH_MAX):
        if text in (answer, f"{answer}."):
            return True
        text = text.removesuffix(".")
        for opening, closing in _MARKUP:
            if text.startswith(opening) and text.endswith(closing):
                text = text[len(opening) : -len(closing)].strip(SPACE)
                break
    return False


def _is_same_formula(text: str, answer: str) -> bool:
    is_formula = any(sign in answer for sign in "\\^+=(")
    return is_formula and _LATEX_LAYOUT.sub("", text) == _LATEX_LAYOUT.sub("", answer)


def collapsed(text: str) -> str:
    """A text with single spaces in place of all white space."""
    return re.sub(f"[{SPACE}]+", " ", text).strip(SPACE)
