"""The keys of a layer's config, with their types, ranges and defaults.

They match the arguments of torch's constructors. Values are plain data (numbers, booleans, strings,
tuples), so that a config can be sent as JSON.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeVar

from p2pnet.errors import SpecError

Value = bool | int | float | str | tuple[int, ...] | tuple[float, ...]
T = TypeVar("T", bound=Value)
Config = Mapping[str, Value]

LENGTH_MAX = 2**31 - 1  # of one dimension
DIMS_MAX = 8
UID_CHARS_MAX = 200

# hivemind's pattern for uids of experts (hivemind.moe.expert_uid), restricted to printable ASCII.
_UID = re.compile(r"[!-\-/-~]+(?:\.(?:0|[1-9][0-9]*))+")


@dataclass(frozen=True, slots=True)
class Key:
    """One key. `parse` raises ValueError if a value does not match `expected`."""

    name: str
    expected: str
    parse: Callable[[object], Value]
    default: Value | None = None  # None: required
    as_key: str = ""  # the earlier key whose value is the default


def fill(where: str, keys: tuple[Key, ...], given: Mapping[str, object]) -> dict[str, Value]:
    """The config with all `keys`, given or default, in their order. `where` is for errors.

    Raises:
        SpecError: an unknown or missing key, or an invalid value.
    """
    names = [key.name for key in keys]
    for name in given:
        if name not in names:
            known = f"it takes {', '.join(names)}" if names else "it takes none"
            raise SpecError(f"{where} has the unknown config key {name!r}: {known}")
    config: dict[str, Value] = {}
    for key in keys:
        if key.name in given:
            try:
                config[key.name] = key.parse(given[key.name])
            except ValueError:
                raise SpecError(
                    f"{where} expects {key.name} to be {key.expected}, not {given[key.name]!r}"
                ) from None
        elif key.as_key:
            config[key.name] = config[key.as_key]
        elif key.default is not None:
            config[key.name] = key.default
        else:
            raise SpecError(f"{where} needs the config key {key.name}: {key.expected}")
    return config


def _accepting(
    kind: type[T], test: Callable[[T], object] = lambda _: True
) -> Callable[[object], T]:
    """A parser that passes on values of exactly this type that satisfy `test`."""

    def parse(value: object) -> T:
        if type(value) is not kind or not test(value):
            raise ValueError
        return value

    return parse


def integer(
    name: str,
    low: int = 1,
    high: int = LENGTH_MAX,
    default: int | None = None,
    but: int | None = None,
    as_key: str = "",
) -> Key:
    """An integer in low..high, except `but`."""
    parse = _accepting(int, lambda value: low <= value <= high and value != but)
    except_for = "" if but is None else f", but not {but}"
    return Key(name, f"a whole number from {low} to {high}{except_for}", parse, default, as_key)


def number(name: str, default: float, *, high: float = math.inf, above_zero: bool = False) -> Key:
    """A number in 0..high; with `above_zero`, not 0 itself."""

    def parse(value: object) -> float:
        parsed = _non_negative(value)
        if parsed > high or (above_zero and parsed == 0):
            raise ValueError
        return parsed

    over = "a number above 0" if above_zero else "a number of at least 0"
    return Key(name, over + (f" and at most {high:g}" if high < math.inf else ""), parse, default)


def flag(name: str, default: bool) -> Key:
    """True or false."""
    return Key(name, "true or false", _accepting(bool), default)


def choice(name: str, *choices: str) -> Key:
    """One of `choices`; the first is the default."""
    expected = " or ".join(map(repr, choices))
    return Key(name, expected, _accepting(str, choices.__contains__), choices[0])


def pair(
    name: str, low: int = 1, default: int | None = None, as_key: str = "", *, sides: int = 2
) -> Key:
    """A height and a width, integers of at least `low`; a single number is used for both.

    `sides` is 1 for sequences, which have only a length.
    """

    def parse(value: object) -> tuple[int, ...]:
        items = value if isinstance(value, list | tuple) else [value] * sides
        return _several(items, sides, sides, low)

    usual = None if default is None else (default,) * sides
    several = ", or two of them" if sides == 2 else ""
    return Key(name, f"a whole number of at least {low}{several}", parse, usual, as_key)


def integers(name: str, low: int, high: int, most: int = DIMS_MAX) -> Key:
    """1 to `most` integers in low..high, or a single integer."""

    expected = f"1 to {most} whole numbers from {low} to {high}"
    return Key(name, expected, lambda value: _several(value, 1, most, low, high))


def indices(name: str, count: int) -> Key:
    """Some of the integers below `count`; empty by default."""
    expected = f"a list of whole numbers from 0 to {count - 1}"
    return Key(name, expected, lambda value: _several(value, 0, count, 0, count - 1), ())


def factor(name: str, default: float | None = None) -> Key:
    """Any finite number."""
    return Key(name, "a number", _finite, default)


def uid(name: str) -> Key:
    """The uid of a hivemind server's expert: a name without dots, then coordinates."""
    parse = _accepting(str, lambda value: len(value) <= UID_CHARS_MAX and _UID.fullmatch(value))
    expected = f"a hivemind uid of at most {UID_CHARS_MAX} characters, such as 'ffn.0'"
    return Key(name, expected, parse)


def lengths(name: str, default: tuple[int, ...] | None = None) -> Key:
    """A shape with at least one dimension; a single number is one dimension.

    With an empty default, the shape may also be empty.
    """
    least = 1 if default is None else len(default)
    expected = f"a whole number above 0, or a list of 1 to {DIMS_MAX} of them"
    return Key(name, expected, lambda value: _several(value, least, DIMS_MAX), default)


def betas(name: str, first: float, second: float) -> Key:
    """Adam's two decay rates, each at least 0 and below 1."""

    def parse(value: object) -> tuple[float, ...]:
        if not isinstance(value, list | tuple) or len(value) != 2:
            raise ValueError
        pair = tuple(_non_negative(item) for item in value)
        if max(pair) >= 1:
            raise ValueError
        return pair

    return Key(name, "two numbers of at least 0 and below 1", parse, (first, second))


def numbers(name: str, most: int, *, any_sign: bool = False, or_zero: bool = False) -> Key:
    """Up to `most` positive numbers, unless `any_sign` or `or_zero`; empty by default."""

    def parse(value: object) -> tuple[float, ...]:
        if not isinstance(value, list | tuple) or len(value) > most:
            raise ValueError
        parsed = tuple(map(_finite if any_sign else _non_negative, value))
        if 0 in parsed and not (any_sign or or_zero):
            raise ValueError
        return parsed

    which = "" if any_sign else " of at least 0" if or_zero else " above 0"
    return Key(name, f"a list of up to {most} numbers{which}", parse, ())


def text(name: str, most: int) -> Key:
    """Up to `most` ASCII characters."""
    parse = _accepting(str, lambda value: len(value) <= most and value.isascii())
    return Key(name, f"a text of up to {most} characters", parse)


def _several(
    value: object, least: int, most: int, low: int = 1, high: int = LENGTH_MAX
) -> tuple[int, ...]:
    """`least` to `most` integers in low..high, or a single integer; raises ValueError."""
    items = value if isinstance(value, list | tuple) else [value]
    in_range = all(type(item) is int and low <= item <= high for item in items)
    if not (in_range and least <= len(items) <= most):
        raise ValueError
    return tuple(items)


def _finite(value: object) -> float:
    # The limit also excludes NaN, and integers that are too large for a float.
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < 1e300:
        raise ValueError
    return float(value)


def _non_negative(value: object) -> float:
    if (parsed := _finite(value)) < 0:
        raise ValueError
    return parsed
