"""Exposes a component's methods on the public class that is composed of it."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

P = ParamSpec("P")
R = TypeVar("R")


def delegate(
    attribute: str, method: Callable[Concatenate[Any, P], R]
) -> Callable[Concatenate[Any, P], R]:
    """Returns a method that calls `method`, or its override, on the component `self.<attribute>`.

    The new method has the same signature and docstring.
    """

    def call(self: object, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return getattr(getattr(self, attribute), method.__name__)(*args, **kwargs)

    async def async_call(self: object, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return await call(self, *args, **kwargs)

    chosen: Callable[..., Any] = async_call if inspect.iscoroutinefunction(method) else call
    return cast("Callable[Concatenate[Any, P], R]", wraps(method, updated=())(chosen))
