"""How the fields of requests are read, in all protocols.

A field that is null counts as not given. One with a wrong value is refused, and so is one that
requires something that p2pnet does not do. Hints that it cannot follow are accepted and logged.
Unknown fields are ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, Field, model_validator
from pydantic_core import PydanticCustomError


class Given(BaseModel):
    """An object of a request.

    Attributes:
        undone: fields that require what is not done here, each with the values that ask for
            nothing.
        hints: in the same way, fields that an answer can do without.
        unused: the names of the hints that were given.
    """

    undone: ClassVar[Mapping[str, Collection[Any]]] = {}
    hints: ClassVar[Mapping[str, Collection[Any]]] = {}

    unused: Annotated[list[str], Field(exclude=True)] = []

    @model_validator(mode="before")
    @classmethod
    def _what_is_asked(cls, given: Any) -> Any:
        if not isinstance(given, Mapping):
            return given
        asked = {name: value for name, value in given.items() if value is not None}
        for name, nothing in cls.undone.items():
            if name in asked and asked[name] not in nothing:
                raise PydanticCustomError("undone", "", {"field": name, "value": given[name]})
        asked["unused"] = [
            name
            for name, nothing in cls.hints.items()
            if name in asked and asked[name] not in nothing
        ]
        return asked

    def unused_in(self, name: str) -> list[str]:
        """`unused`, for an object that is this field of a request."""
        return [f"{name}.{hint}" for hint in self.unused]
