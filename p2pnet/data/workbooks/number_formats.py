"""Shows a number or a text in a spreadsheet's format. Sans-I/O.

A workbook does not store its user's locale, so separators and months are those of English, unless a
format names another language. That is among the parts that `format_codes` marks as unsupported.
"""

from __future__ import annotations

import operator
import re
from datetime import datetime, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction

from p2pnet.data.workbooks.format_codes import (
    CLOCK_FIELD,
    DATE,
    DATE_AND_TIME,
    DAY_HALVES,
    DIGITS,
    GENERAL,
    Section,
    sections_of,
)

_COMPARISONS = {
    "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
    "=": operator.eq, "<>": operator.ne,
}  # fmt: skip
_EXACT = Context(prec=1000, rounding=ROUND_HALF_UP)
_EPOCH = datetime(1899, 12, 30)
_LEAP_DAY_1900 = 60  # which Excel has, although that year had none
_MONTHS = "January February March April May June July August September October November December"
_DAYS = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday"


class UnsupportedFormatError(Exception):
    """A format has a part that is not implemented."""


def is_date(value: float, code: str) -> bool:
    """Whether a value is shown as a date or a time of day. Raises ValueError like `shown`."""
    section, _ = _section_for(value, code)
    return section.is_clock and not section.is_duration


def shown(value: float, code: str) -> str:
    """Raises UnsupportedFormatError, or ValueError or ArithmeticError if the value does not fit."""
    if code == GENERAL:
        return _general(value)
    section, is_signed = _section_for(value, code)
    tokens = section.tokens
    if not section.is_supported:
        raise UnsupportedFormatError
    if section.is_clock:
        text = _clock(value, section)
    elif "@" in tokens:  # the format is only for texts
        text = _general(abs(value))
    elif "general" in tokens:
        text = _joined([_general(abs(value)) if t == "general" else t for t in tokens])
    elif "/" in tokens and any(token in DIGITS for token in tokens):
        text = _fraction(abs(value), tokens)
    else:
        text = _number(Decimal(f"{abs(value):.15g}"), tokens)
    text = text.strip()
    # A value that is rounded to zero has no sign.
    has_sign = is_signed and value < 0 and re.search("[1-9]", text)
    return f"-{text}" if has_sign else text


def plain_format(value: float, code: str) -> str:
    """What replaces an unsupported format: ISO 8601 for a date or a time, and else `GENERAL`."""
    section, _ = _section_for(value, code)
    if not section.is_clock:
        return GENERAL
    if section.is_duration:
        return "[h]:mm:ss"
    seconds = round(value * 86400)
    if not seconds % 86400 and value >= 1:
        return DATE
    return ("hh:mm" if value < 1 else DATE_AND_TIME) + (":ss" if seconds % 60 else "")


def shown_text(text: str, code: str) -> str:
    """A text in the format's section for texts, if it has one. Raises UnsupportedFormatError."""
    sections = sections_of(code)
    section = sections[:4][-1]
    has_text = "@" in section.tokens
    if not has_text and (len(sections) < 4 or "general" in section.tokens):
        return text
    if not section.is_supported:
        if has_text:
            raise UnsupportedFormatError
        return ""
    template = _joined(["\0" if token == "@" else token for token in section.tokens])
    return template.strip().replace("\0", text)


def _general(value: float) -> str:
    """With the 15 digits that a spreadsheet keeps, as in a column that is wide enough."""
    if value == int(value) and abs(value) < 2**53:
        return str(int(value))
    digits = f"{value:.15g}"
    return f"{Decimal(digits):f}" if 1e-9 <= abs(value) < 1 else digits.upper()


def _section_for(value: float, code: str) -> tuple[Section, bool]:
    """Also returns whether a negative number needs its sign there."""
    sections = sections_of(code)[:3]
    sections = [each for each in sections if "@" not in each.tokens] or sections
    if any(section.condition for section in sections):
        return _section_by_condition(value, sections)
    if value < 0 and len(sections) > 1:
        return sections[1], False
    return sections[2 if value == 0 and len(sections) > 2 else 0], True


def _section_by_condition(value: float, sections: list[Section]) -> tuple[Section, bool]:
    for at, section in enumerate(sections):
        # Of three sections, the first two are by default for positive and for negative numbers.
        default = ((">", 0.0), ("<", 0.0), None)[at] if at < len(sections) - 1 else None
        if (condition := section.condition or default) is None:
            return section, True
        comparison, bound = condition
        if _COMPARISONS[comparison](value, bound):
            is_only_negative = comparison in ("<", "<=") and bound <= 0
            return section, not is_only_negative
    raise ValueError("no condition holds")


def _joined(tokens: list[str]) -> str:
    return "".join(token.removeprefix('"') for token in tokens)


def _number(value: Decimal, tokens: list[str]) -> str:
    at = next((at for at, token in enumerate(tokens) if token in ("e+", "e-")), len(tokens))
    tokens, exponent = tokens[:at], tokens[at:]
    places = [at for at, token in enumerate(tokens) if token in DIGITS]
    if not places:
        return _joined(tokens)
    point = tokens.index(".") if "." in tokens else places[-1] + 1
    whole, fraction = tokens[:point], tokens[point:]
    is_grouped = "," in whole[places[0] : places[-1]]
    thousands = tokens[places[-1] :].count(",")  # commas behind the digits divide
    _check_commas(tokens, is_grouped)
    value = value.scaleb(2 * tokens.count("%") - 3 * thousands)
    step = Decimal(1).scaleb(-sum(at >= point for at in places))
    suffix = ""
    if exponent:
        width = max(1, sum(at < point for at in places))
        power = value.adjusted() // width * width if value else 0
        if _EXACT.quantize(value.scaleb(-power), step) >= 10**width:  # rounding adds a digit
            power += width
        value = value.scaleb(-power)
        sign = "-" if power < 0 else "+" * (exponent[0] == "e+")
        suffix = f"E{sign}{_whole(str(abs(power)), exponent[1:], False)}"
    before, _, after = f"{_EXACT.quantize(value, step):f}".partition(".")
    return _whole(before.lstrip("0"), whole, is_grouped) + _decimals(after, fraction) + suffix


def _check_commas(tokens: list[str], is_grouped: bool) -> None:
    """Commas are implemented within and behind digits, unless text divides grouped digits."""
    shape = "".join("0" if token in DIGITS else token[0] for token in tokens)
    if re.search(r"(?<![0,]),|,\.|\..*,.*0", shape) or (is_grouped and re.search('0,*"+0', shape)):
        raise UnsupportedFormatError


def _whole(digits: str, tokens: list[str], is_grouped: bool) -> str:
    """Fills the placeholders from the right. The first one takes all digits that are left."""
    places = [at for at, token in enumerate(tokens) if token in DIGITS]
    filled = ["" if token in (*DIGITS, ",") else token for token in tokens]
    if is_grouped or not places:
        padded = digits.zfill(tokens.count("0"))
        text = re.sub(r"(?<=\d)(?=(\d{3})+$)", "," * is_grouped, padded)
        filled.insert(places[0] if places else len(filled), text)
        return _joined(filled)
    rest = list(digits)
    for at in reversed(places):
        filled[at] = rest.pop() if rest else "0" * (tokens[at] == "0")
    filled[places[0]] = "".join(rest) + filled[places[0]]
    return _joined(filled)


def _decimals(digits: str, tokens: list[str]) -> str:
    rest = iter(digits.rstrip("0"))
    return _joined([next(rest, "0" * (t == "0")) if t in DIGITS else t for t in tokens if t != ","])


def _fraction(value: float, tokens: list[str]) -> str:
    """Such as `# ?/?` or `?/8`."""
    form = re.fullmatch(r"([^#0?]*)([#0?]+ +)?[#?]+/([#?]+|[1-9]\d*)([^\d#?%]*)", _joined(tokens))
    if form is None:
        raise UnsupportedFormatError
    before, has_whole, below, after = form.groups()
    if below.isdecimal():
        numerator, denominator = int(value * int(below) + 0.5), int(below)
    else:
        nearest = Fraction(value).limit_denominator(10 ** len(below) - 1)
        numerator, denominator = nearest.as_integer_ratio()
    if not has_whole:
        return f"{before}{numerator}/{denominator}{after}"
    whole, rest = divmod(numerator, denominator)
    parts = [str(whole)] if whole or not rest or "0" in has_whole else []
    parts += [f"{rest}/{denominator}"] if rest else []
    return before + " ".join(parts) + after


def _clock(days: float, section: Section) -> str:
    tokens = section.tokens
    if days < 0 and not section.is_duration:
        raise ValueError("a date is not negative")
    decimals = tokens.count("0")
    elapsed = timedelta(seconds=round(abs(days) * 86400, decimals))
    moment = _EPOCH + elapsed + timedelta(days=days < _LEAP_DAY_1900)
    fields = [token.strip("[]")[0] if CLOCK_FIELD.fullmatch(token) else "" for token in tokens]
    if not elapsed.days:  # Excel shows a mere time on January 0, 1900
        moment += timedelta(days=1)
    has_halves = any(token in DAY_HALVES for token in tokens)
    fraction = iter(f"{moment.microsecond:06}")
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
            lengths = {"mmm": 3, "ddd": 3, "mmmmm": 1}
            return (month if field == "m" else day)[: lengths.get(token)]
        is_minute = "".join(fields[:at])[-1:] == "h" or "".join(fields[at + 1 :])[:1] == "s"
        numbers = {
            "d": moment.day if elapsed.days else 0,
            "m": moment.minute if is_minute else moment.month,
            "h": (moment.hour % 12 or 12) if has_halves else moment.hour,
            "s": moment.second,
        }
        return str(numbers[field]).zfill(min(2, len(token)))

    halves = {"am/pm": half, "a/p": half[0]}
    return _joined([part(at, token) for at, token in enumerate(tokens)])
