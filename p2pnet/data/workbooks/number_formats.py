"""Shows a number in a spreadsheet's format (ECMA-376, part 1, 18.8.31). Sans-I/O.

A workbook does not store its user's locale, so separators and months are those of English.
"""

from __future__ import annotations

import operator
import re
from datetime import datetime, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

from openpyxl.styles.numbers import BUILTIN_FORMATS

GENERAL = "General"
DATE, DATE_AND_TIME = "yyyy-mm-dd", "yyyy-mm-dd hh:mm"
# The system's short date, and those of East Asia, are stored only as these ids.
BUILT_IN = {
    **BUILTIN_FORMATS,
    **dict.fromkeys((14, *range(27, 32), 36, *range(50, 59)), DATE),
    **dict.fromkeys(range(32, 36), "h:mm:ss"),
    22: DATE_AND_TIME,
    44: '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)',  # openpyxl lacks the ;
}
_TOKEN = re.compile(
    r'"[^"]*"?|[\\_*].|\[[^\]]*\]|general|am/pm|a/p|e[-+]|y+|m+|d+|h+|s+|.', re.I | re.DOTALL
)
_CONDITION = re.compile(r"\[([<>=]+)(-?\d*\.?\d+)\]")
_COMPARISONS = {"<": "lt", "<=": "le", ">": "gt", ">=": "ge", "=": "eq", "<>": "ne"}
_CLOCK = re.compile(r"\[?(y+|m+|d+|h+|s+)\]?")
_DIGITS = ("0", "#", "?")
_EXACT = Context(prec=1000, rounding=ROUND_HALF_UP)
_EPOCH = datetime(1899, 12, 30)
_MONTHS = "January February March April May June July August September October November December"
_DAYS = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday"


class _Section(NamedTuple):
    """One of a format's parts between semicolons. A token that starts with " is literal text."""

    tokens: list[str]
    condition: tuple[str, float] | None
    is_clock: bool


@lru_cache(maxsize=1024)
def _sections(code: str) -> list[_Section]:
    found, tokens, condition = [], list[str](), None
    for token in (*_TOKEN.findall(code), ";"):
        lower = token.lower()
        if token == ";":
            found.append(_Section(tokens, condition, any(map(_CLOCK.fullmatch, tokens))))
            tokens, condition = [], None
        elif (match := _CONDITION.fullmatch(token)) and match[1] in _COMPARISONS:
            condition = _COMPARISONS[match[1]], float(match[2])
        elif token.startswith("[$"):  # a currency, and a locale
            tokens.append(f'"{token[2:-1].partition("-")[0]}')
        elif _CLOCK.fullmatch(lower) or lower in ("general", "am/pm", "a/p", "e+", "e-"):
            tokens.append(lower)
        elif token[0] in '"\\':
            tokens.append('"' + (token[1:] if token[0] == "\\" else token.strip('"')))
        elif token[0] not in "[_*":  # colours and padding
            tokens.append(token if token in "0123456789#?.,%/@" else f'"{token}')
    return found


def is_date(code: str) -> bool:
    """Whether a format shows a date or a time of day, as opposed to a number or a duration."""
    first = _sections(code)[0]
    return first.is_clock and not any(token.startswith("[") for token in first.tokens)


def shown(value: float, code: str) -> str:
    """Raises ValueError or ArithmeticError if the format cannot show this value."""
    if code == GENERAL:
        return _general(value)
    section, is_signed = _section_for(value, _sections(code)[:3])
    tokens = section.tokens
    if section.is_clock:
        text = _clock(value, tokens)
    elif "general" in tokens or "@" in tokens:
        text = _joined([_general(abs(value)) if t in ("general", "@") else t for t in tokens])
    elif "/" in tokens and any(token in _DIGITS for token in tokens):
        text = _fraction(abs(value), tokens)
    else:
        text = _number(Decimal(f"{abs(value):.15g}"), tokens)
    text = text.strip()
    return f"-{text}" if is_signed and value < 0 and re.search("[1-9]", text) else text


def _general(value: float) -> str:
    """With the 15 digits that a spreadsheet keeps, as in a column that is wide enough."""
    if value == int(value) and abs(value) < 2**53:
        return str(int(value))
    digits = f"{value:.15g}"
    return f"{Decimal(digits):f}" if 1e-9 <= abs(value) < 1 else digits.upper()


def _section_for(value: float, sections: list[_Section]) -> tuple[_Section, bool]:
    """Also returns whether a negative number needs its sign there."""
    sections = [each for each in sections if "@" not in each.tokens] or sections
    if any(section.condition for section in sections):
        for section in sections:
            if section.condition is None:
                return section, True
            comparison, bound = section.condition
            if getattr(operator, comparison)(value, bound):
                return section, comparison not in ("lt", "le") or bound > 0
        raise ValueError("no condition holds")
    if value < 0 and len(sections) > 1:
        return sections[1], False
    return sections[2 if value == 0 and len(sections) > 2 else 0], True


def _joined(tokens: list[str]) -> str:
    return "".join(token.removeprefix('"') for token in tokens)


def _number(value: Decimal, tokens: list[str]) -> str:
    at = next((at for at, token in enumerate(tokens) if token in ("e+", "e-")), len(tokens))
    tokens, exponent = tokens[:at], tokens[at:]
    places = [at for at, token in enumerate(tokens) if token in _DIGITS]
    if not places:
        return _joined(tokens)
    point = tokens.index(".") if "." in tokens else places[-1] + 1
    whole, fraction = tokens[:point], tokens[point:]
    is_grouped = "," in whole[places[0] :]
    thousands = tokens[places[-1] :].count(",")  # commas behind the digits divide
    value = value.scaleb(2 * tokens.count("%") - 3 * thousands)
    step = Decimal(1).scaleb(-sum(at >= point for at in places))
    suffix = ""
    if exponent:
        width = max(1, sum(at < point for at in places))
        power = Context(1 - step.adjusted() + width).plus(value).adjusted() // width * width
        value = value.scaleb(-power)
        sign = "-" if power < 0 else "+" * (exponent[0] == "e+")
        suffix = f"E{sign}{_whole(str(abs(power)), exponent[1:], False)}"
    before, _, after = f"{_EXACT.quantize(value, step):f}".partition(".")
    return _whole(before.lstrip("0"), whole, is_grouped) + _decimals(after, fraction) + suffix


def _whole(digits: str, tokens: list[str], is_grouped: bool) -> str:
    """Fills the placeholders from the right. The first one takes all digits that are left."""
    places = [at for at, token in enumerate(tokens) if token in _DIGITS]
    filled = ["" if token in (*_DIGITS, ",") else token for token in tokens]
    rest = list(digits.zfill(tokens.count("0")))
    if is_grouped or not places:
        text = re.sub(r"(?<=\d)(?=(\d{3})+$)", "," * is_grouped, "".join(rest))
        filled.insert(places[0] if places else len(filled), text)
        return _joined(filled)
    for at in reversed(places[1:]):
        filled[at] = rest.pop() if rest else ""
    filled[places[0]] = "".join(rest)
    return _joined(filled)


def _decimals(digits: str, tokens: list[str]) -> str:
    rest = iter(digits.rstrip("0"))
    return _joined(
        [next(rest, "0" * (t == "0")) if t in _DIGITS else t for t in tokens if t != ","]
    )


def _fraction(value: float, tokens: list[str]) -> str:
    """Such as `# ?/?` or `?/8`. Between other placeholders, a slash is text."""
    form = re.fullmatch(r"(.*?)([#0?,]+ +)?[#?]+/([#?]+|[1-9]\d*)(\D*)", _joined(tokens))
    if form is None:
        return _number(Decimal(f"{value:.15g}"), tokens)
    before, has_whole, below, after = form.groups()
    if below.isdecimal():
        numerator, denominator = round(value * int(below)), int(below)
    else:
        nearest = Fraction(value).limit_denominator(10 ** len(below) - 1)
        numerator, denominator = nearest.as_integer_ratio()
    whole, rest = divmod(numerator, denominator) if has_whole else (0, numerator)
    parts = [str(whole)] * (whole > 0 or not rest) + [f"{rest}/{denominator}"] * (rest > 0)
    return before + " ".join(parts) + after


def _clock(days: float, tokens: list[str]) -> str:
    if days < 0 and not any(token.startswith("[") for token in tokens):
        raise ValueError("a date is not negative")
    decimals = tokens.count("0")
    elapsed = timedelta(seconds=round(abs(days) * 86400, decimals))
    moment = _EPOCH + elapsed + timedelta(days=days < 60)  # it takes 1900 for a leap year
    fields = [token.strip("[]")[0] if _CLOCK.fullmatch(token) else "" for token in tokens]
    has_halves, fraction = "am/pm" in tokens or "a/p" in tokens, iter(f"{moment.microsecond:06}")
    half = "AM" if moment.hour < 12 else "PM"

    def part(at: int, token: str) -> str:
        if not (field := fields[at]):
            return next(fraction, "0") if token == "0" else halves.get(token, token)
        if token.startswith("["):
            unit_s = {"h": 3600, "m": 60}.get(field, 1)
            return str(int(elapsed.total_seconds()) // unit_s).zfill(len(token) - 2)
        if field == "y":
            return str(moment.year)[-2 if len(token) <= 2 else 0 :]
        if field in "md" and len(token) > 2:
            month, day = _MONTHS.split()[moment.month - 1], _DAYS.split()[moment.weekday()]
            return (month if field == "m" else day)[: {3: 3, 5: 1}.get(len(token))]
        is_minute = "".join(fields[:at])[-1:] == "h" or "".join(fields[at + 1 :])[:1] == "s"
        numbers = {
            "d": moment.day,
            "m": moment.minute if is_minute else moment.month,
            "h": (moment.hour % 12 or 12) if has_halves else moment.hour,
            "s": moment.second,
        }
        return str(numbers[field]).zfill(min(2, len(token)))

    halves = {"am/pm": half, "a/p": half[0]}
    return _joined([part(at, token) for at, token in enumerate(tokens)])
