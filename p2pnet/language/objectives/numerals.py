"""Reads the numbers in prose and in LaTeX, and tells them from parts of formulas. Sans-I/O.

Rewards depend on this, so the constraints in `answers` apply here too.
"""

from __future__ import annotations

import re
from fractions import Fraction

NUMBER_CHARS_MAX = 100
_CONTEXT_CHARS = 24  # on each side of a number; they show whether it is part of a formula

_SPELLINGS = {
    "\u2212": "-", "\u2013": "-", "\u00d7": r"\times ", "\u00b7": r"\cdot ", "\u2248": "=",
    "\u00a0": " ", "\u2009": " ", "\u202f": " ", "...": " ; ", "{,}": ",", r"\!": "", r"\%": "%",
    "½": " 1/2", "⅓": " 1/3", "⅔": " 2/3", "¼": " 1/4", "¾": " 3/4",
    r"\dfrac": r"\frac", r"\tfrac": r"\frac", r"\approx": "=",
}  # fmt: skip
_REWRITES = tuple(
    (re.compile(pattern, re.ASCII), replacement)
    for pattern, replacement in (
        (r"(?<=\d)\*\*(?=\d)", "^"),
        (r"(?<![\w})])(?:\$|\\[(\[]\n?) ?- ", "-"),  # a formula begins with its sign
        (r"\*\*|__|`|\\?\$|[€£¥]|\\[()\[\]]|\\(?:left|right|displaystyle)\b", ""),
        (r"\\(?:text(?:bf|rm|it|normal)?|math(?:bf|rm)|mbox) ?\{([^{}]*+)\}", r" \1 "),
        (r"\^ ?(?:\\circ|\{\\circ\})|\\degree", "°"),
        (r"\\[,;: ]|\\q?quad|[~\t\r]", " "),
        (r" ++", " "),
        (r"\\frac ?(\d)", r"\\frac{\1}"),
        (r"(\\frac\{\d++\}) ?(\d)", r"\1{\2}"),
        (r"= ?- ", "= -"),
        # The exponent of a unit is no number.
        (r"((?:[A-Za-z]{2}|[ /][ms]) ?)(?:\^(?:-?[123]|\{-?[123]\})|[²³])", r"\1"),
    )
)
_SCALES = {"thousand": 10**3, "million": 10**6, "billion": 10**9, "trillion": 10**12}
_DECIMAL = r"(?:(?:[1-9]\d{0,2}(?:,\d{3}(?!\d)|[ ]\d{3}(?![\d/])){1,30}|\d++)(?:\.\d++)?|\.\d++)"
_NUMBER = re.compile(
    rf"""(?:(?<![\w)}}])(?P<sign>[-+]))?(?<![A-Za-z\d])
    (?:
        (?:(?P<whole>\d++)(?:\ ?(?=\\frac)|\ (?:and\ )?(?=\d)))?
        (?:
            \\frac\ ?\{{\ ?(?P<above>-?{_DECIMAL})\ ?\}}\ ?\{{\ ?(?P<below>-?{_DECIMAL})\ ?\}}
            |(?P<dividend>{_DECIMAL})\ ?/\ ?(?P<divisor>{_DECIMAL})
        )
        |(?P<decimal>{_DECIMAL})
        (?:(?:[eE]|\ ?(?:\\times|\\cdot|[x*])\ ?10\^\{{?)(?P<exponent>[-+]?\d{{1,2}})(?!\d)\}}?)?
    )
    (?:\ (?P<scale>{"|".join(_SCALES)})\b)?""",
    re.ASCII | re.VERBOSE,
)
_OPERATOR_BEFORE = re.compile(
    r"""(?:
        (?:[\^√±≤≥≠÷/]|\w_|\}\{|\\(?!boxed|item|[Rr]ightarrow|implies)[A-Za-z]+)\ ?[{(]?\ ?
        |(?:[\d)}]|\b[A-Za-z]|\\[a-z]+)\ ?[-+*<>]\ ?
        |\d[,:.]?
        |\b(?:sqrt|sin|cos|tan|log|ln|exp)\ ?\(?
    )\Z""",
    re.ASCII | re.VERBOSE,
)
_SHORT_UNITS = "[ckmn]?[mgs]|m?[lL]|h|hrs?|min|sec|mph|ft|in|lbs?|oz|st|nd|rd|th|[ap]m"
_OPERATOR_AFTER = re.compile(
    rf"""\)?\ ?(?:[\^²³√π±≤≥÷+]|\\(?!end)[A-Za-z])
    |\ ?[-*/<>]\ ?(?:[\d(\\π√]|[a-z]\b(?<!/[hs]))
    |[,:._]\d|_\{{|\.\\|\}}\{{
    |(?!(?:{_SHORT_UNITS})\b)[A-Za-z]{{1,3}}\b
    |\ [bcijknxyz]\b""",
    re.ASCII | re.VERBOSE,
)
_FORMULA = re.compile(r"[\\^+<>|√π∞±≤≥≠]")
_VARIABLE = re.compile(r"\A\\?[A-Za-z]++(?:_\{?\w++\}?)? ?= ?", re.ASCII)
_UNIT = re.compile(r"(?: ?[%°]| ?/? ?[^\x00-@\[-`{-\x7f]++\.?| \([A-Za-z ]++\)){0,4} ?\.?")
_QUALIFIER = re.compile(r"\b(?:or|and|pi|squared|cubed|hundred|dozen)\b", re.ASCII)

Numeral = re.Match[str]


def normalized(text: str) -> str:
    """Removes markup and currencies, and unifies spellings. The other functions need this form."""
    text = text.replace(",\\! ", ",")
    for spelling, plain in _SPELLINGS.items():
        text = text.replace(spelling, plain)
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return text.strip(" \n")


def find_all(text: str) -> list[Numeral]:
    """The numbers in a text, including those in formulas."""
    return list(_NUMBER.finditer(text))


def text_before(numeral: Numeral) -> str:
    """The last few characters before a number."""
    return numeral.string[max(0, numeral.start() - _CONTEXT_CHARS) : numeral.start()]


def value_of(numeral: Numeral) -> Fraction | None:
    """A number's value; None if it is only a part of a formula, a time or a range."""
    after = numeral.string[numeral.end() : numeral.end() + _CONTEXT_CHARS]
    if _OPERATOR_BEFORE.search(text_before(numeral)) or _OPERATOR_AFTER.match(after):
        return None
    if len(numeral[0]) > NUMBER_CHARS_MAX:
        return None
    numerator = _decimal(numeral["above"] or numeral["dividend"] or numeral["decimal"])
    denominator = _decimal(numeral["below"] or numeral["divisor"] or "1")
    if not denominator:
        return None
    value = int(numeral["whole"] or 0) + numerator / denominator
    value *= Fraction(10) ** int(numeral["exponent"] or 0) * _SCALES.get(numeral["scale"], 1)
    return -value if numeral["sign"] == "-" else value


def only_number(text: str) -> Fraction | None:
    """The value of a text that has one number, and otherwise only words."""
    found = find_all(_with_sign_attached(text))
    if len(found) != 1 or _FORMULA.search(found[0].string.replace(found[0][0], "")):
        return None
    return value_of(found[0])


def plain_number(text: str) -> Fraction | None:
    """The value of a text that is a number, perhaps after `x =` or before a unit."""
    text = _with_sign_attached(_VARIABLE.sub("", text))
    numeral = _NUMBER.match(text)
    if numeral is None:
        return None
    unit = text[numeral.end() :]
    if not _UNIT.fullmatch(unit) or _QUALIFIER.search(unit):
        return None
    return only_number(text)


def _with_sign_attached(text: str) -> str:
    """Before a number that stands alone, a dash is a minus sign. In prose it may be a bullet."""
    text = text.strip(" \n")
    return "-" + text[2:] if text.startswith("- ") else text


def _decimal(digits: str) -> Fraction:
    return Fraction(digits.replace(",", "").replace(" ", ""))
