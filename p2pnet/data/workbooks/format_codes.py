"""Parses a spreadsheet's number format (ECMA-376, part 1, 18.8.31). Sans-I/O.

Only what is listed here counts as implemented. Any other part marks its section as unsupported, so
that a code of another language or calendar never becomes literal text.
"""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass, field
from functools import lru_cache

from openpyxl.styles.numbers import BUILTIN_FORMATS

GENERAL = "General"
DATE, DATE_AND_TIME = "yyyy-mm-dd", "yyyy-mm-dd hh:mm"
DIGITS = ("0", "#", "?")
CLOCK_FIELD = re.compile(r"y+|m+|d+|h+|s+|\[(h+|m+|s+)\]")
DAY_HALVES = ("am/pm", "a/p")

# East Asia's and Thailand's dates and times are stored only as ids, whose meaning is the locale's.
LOCAL_DATES = {
    number: f"built-in {number}" for number in (*range(27, 37), *range(50, 59), *range(71, 82))
}
BUILT_IN = {
    **BUILTIN_FORMATS,
    **LOCAL_DATES,
    14: DATE,  # the system's short date
    22: DATE_AND_TIME,
    44: '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)',  # openpyxl lacks the ;
    47: "mm:ss.0",  # the standard lacks the colon
}

_CHINESE_HALVES = "上午/下午"
_TOKEN = re.compile(
    rf'"[^"]*"?|[\\_*].|\[[^\]]*\]|general|am/pm|a/p|{_CHINESE_HALVES}|e[-+]|y+|m+|d+|h+|s+|.',
    re.IGNORECASE | re.DOTALL,
)
_LOCAL_GENERAL = re.compile("G/(標準|通用格式|표준)")
_CONDITION = re.compile(r"\[(<>|[<>]=?|=) *(-?\d*\.?\d+)\]")
_COLOUR = re.compile(r"\[(black|blue|cyan|green|magenta|red|white|yellow|color ?\d+)\]")
_CURRENCY_AND_LOCALE = re.compile(r"\[\$([^-]*)-?(.*)\]")
# A locale's id may follow those of a numeral system and a calendar. These have neither, or the
# Western digits and the Gregorian calendar.
_WESTERN_LOCALE = re.compile(r"(0?[01]?0?[012])?[\da-f]{4}|[\da-f]{0,3}|[a-z]+(-[a-z\d]+)*")
# The system's long date and time, whose language the file does not name, count as English.
_ENGLISH_LOCALE = re.compile(r"|([\da-f]*[048c])?09|f[48]00|en(-.*)?|x-sys(date|time)")
# Eras, Buddhist years, Japanese weekdays, ISO 8601's T, and German days and years.
_OTHER_DATE_CODES = {*"gerbatj", _CHINESE_HALVES}


@dataclass
class Section:
    """One of a format's parts between semicolons.

    Attributes:
        tokens: in lower case. One that starts with " is literal text.
        condition: a comparison such as "<=", and its bound.
        unknown: the letters and brackets that are not implemented.
    """

    tokens: list[str] = field(default_factory=list)
    condition: tuple[str, float] | None = None
    locale: str = ""
    unknown: list[str] = field(default_factory=list)
    is_clock: bool = False
    is_supported: bool = True

    @property
    def is_duration(self) -> bool:
        """Whether it counts elapsed hours, minutes or seconds."""
        return self.is_clock and any(token.startswith("[") for token in self.tokens)


@lru_cache(maxsize=1024)
def sections_of(code: str) -> list[Section]:
    """Those for positive numbers, negative ones, zero and texts, as far as the code has them."""
    if code in LOCAL_DATES.values():
        return [Section(is_clock=True, is_supported=False)]
    sections = [Section()]
    for token in _TOKEN.findall(_LOCAL_GENERAL.sub(GENERAL, code)):
        if token == ";":
            sections.append(Section())
        elif token.startswith("[") and not CLOCK_FIELD.fullmatch(token.lower()):
            _add_bracket(sections[-1], token)
        else:
            _add_token(sections[-1], token)
    for section in sections:
        section.is_clock = _is_clock(section)
        section.is_supported = _is_supported(section)
    return sections


def _add_bracket(section: Section, token: str) -> None:
    if condition := _CONDITION.fullmatch(token):
        section.condition = condition[1], float(condition[2])
    elif parts := _CURRENCY_AND_LOCALE.fullmatch(token):
        section.tokens.append(f'"{parts[1]}')
        section.locale = parts[2].lower()
        if not _WESTERN_LOCALE.fullmatch(section.locale):
            section.unknown.append(token)
    elif not _COLOUR.fullmatch(token.lower()):
        section.unknown.append(token)


def _add_token(section: Section, token: str) -> None:
    lower = token.lower()
    if CLOCK_FIELD.fullmatch(lower) or lower in ("general", *DAY_HALVES, "e+", "e-"):
        section.tokens.append(lower)
    elif token[0] == '"':
        section.tokens.append('"' + token.strip('"'))
    elif token[0] == "\\":
        section.tokens.append('"' + token[1:])
    elif token[0] == "_":  # a space as wide as the next character
        section.tokens.append('" ')
    elif token in "0123456789#?.,%/@":
        section.tokens.append(token)
    elif token == _CHINESE_HALVES or _may_be_code(token[0]):
        section.unknown.append(lower)
    elif token[0] != "*":  # which fills the column's width
        section.tokens.append(f'"{token}')


def _may_be_code(char: str) -> bool:
    """Any letter may be one in some language, except for characters such as 年 and 일."""
    return char.isalpha() and unicodedata.east_asian_width(char) != "W"


def _has_number(section: Section) -> bool:
    """Whether it shows a number or a text, as opposed to the fractions of a second."""
    codes = "".join(token for token in section.tokens if not token.startswith('"'))
    return re.search("[0#?@%]|general|e[-+]", re.sub(r"s\]?\.0+", "", codes)) is not None


def _is_clock(section: Section) -> bool:
    letters = {token for token in section.unknown if not token.startswith("[")}
    if _has_number(section) or not letters <= _OTHER_DATE_CODES:
        return False
    return bool(letters) or any(map(_is_clock_token, section.tokens))


def _is_clock_token(token: str) -> bool:
    return token in DAY_HALVES or CLOCK_FIELD.fullmatch(token) is not None


def _is_supported(section: Section) -> bool:
    tokens = section.tokens
    if section.is_clock:
        has_names = any(token.startswith(("mmm", "ddd", *DAY_HALVES)) for token in tokens)
        is_translated = has_names and not _ENGLISH_LOCALE.fullmatch(section.locale)
        return not (section.unknown or is_translated)
    if any(map(_is_clock_token, tokens)) or tokens.count(".") > 1 or tokens.count("%") > 1:
        return False
    if _has_number(section):
        is_whole = "general" in tokens or "@" in tokens
        return not (section.unknown or (is_whole and {*DIGITS, "%"}.intersection(tokens)))
    # Only literal text is left. It hides the value in any calendar and numeral system.
    return all(token.startswith("[") for token in section.unknown)
