"""How request fields are parsed, in all protocols.

A null field counts as omitted. An invalid value is refused, and so is one that requires something
that p2pnet does not support. Hints that it cannot follow are accepted and logged. Unknown fields
are ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, Field, model_validator
from pydantic_core import PydanticCustomError


class RequestModel(BaseModel):
    """The base class of all objects in a request.

    Attributes:
        unsupported: unsupported fields, each with its neutral values, which are accepted.
        hints: likewise, fields that are ignored because a reply is valid without them.
        unused: the names of the hints that were given.
    """

    unsupported: ClassVar[Mapping[str, Collection[Any]]] = {}
    hints: ClassVar[Mapping[str, Collection[Any]]] = {}

    unused: Annotated[list[str], Field(exclude=True)] = []

    @model_validator(mode="before")
    @classmethod
    def _screen_fields(cls, given: Any) -> Any:
        if not isinstance(given, Mapping):
            return given
        fields = {name: value for name, value in given.items() if value is not None}
        for name, neutral in cls.unsupported.items():
            if name in fields and fields[name] not in neutral:
                raise PydanticCustomError("unsupported", "", {"field": name, "value": given[name]})
        hints = [name for name in cls.hints if name in fields]
        fields["unused"] = [name for name in hints if fields[name] not in cls.hints[name]]
        return fields

    def all_unused(self, **inner: RequestModel) -> list[str]:
        """`unused`, followed by that of these nested objects, qualified by their field names."""
        return self.unused + [f"{name}.{hint}" for name in inner for hint in inner[name].unused]
