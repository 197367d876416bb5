"""Errors as HTTP statuses, and as the bodies that OpenAI's and Anthropic's clients expect."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

from pydantic import ValidationError

from p2pnet.base.redaction import redacted
from p2pnet.client.session import LocalNodeError
from p2pnet.errors import NotFoundError, P2PNetError, TooLongError, UsageError

logger = logging.getLogger(__name__)

TOO_LONG = "context_length_exceeded"
_ANTHROPIC_TYPES = {401: "authentication_error", 403: "permission_error", 404: "not_found_error"}


@dataclass(frozen=True, slots=True)
class Failure:
    """An error response.

    Attributes:
        param: the invalid field.
        code: a machine-readable cause.
    """

    status: int
    message: str
    param: str | None = None
    code: str | None = None

    def for_openai(self) -> dict[str, Any]:
        """The body of an error in OpenAI's protocols."""
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        return self._body(kind, self.message)

    def for_anthropic(self) -> dict[str, Any]:
        """The body for Anthropic's clients, which detect a long prompt by the message's prefix."""
        kind = "api_error" if self.status >= 500 else "invalid_request_error"
        prefix = "prompt is too long: " if self.code == TOO_LONG else ""
        return self._body(_ANTHROPIC_TYPES.get(self.status, kind), prefix + self.message)

    def _body(self, kind: str, message: str) -> dict[str, Any]:
        error = {"message": message, "type": kind, "param": self.param, "code": self.code}
        return {"type": "error", "error": error}


def failure_of(error: Exception) -> Failure:
    """The response for an exception. An unexpected one is logged."""
    match error:
        case ValidationError():
            return _invalid(error)
        case TooLongError():
            return Failure(400, str(error), code=TOO_LONG)
        case NotFoundError():
            return Failure(404, str(error), "model", "model_not_found")
        case UsageError() if not isinstance(error, LocalNodeError):
            return Failure(400, str(error))
        case RecursionError():
            return Failure(400, "the request is nested too deeply: simplify its schemas")
        case P2PNetError():
            return Failure(503, redacted(str(error)))
    logger.error("a request to the HTTP API failed: %r", error, exc_info=error)
    return Failure(500, "p2pnet has a bug: please report it with the server's log")


def _invalid(error: ValidationError) -> Failure:
    """The response for a request's first validation error."""
    first = error.errors(include_url=False)[0]
    path = [str(part) for part in first["loc"] if not str(part).startswith("list[")]
    if first["type"] == "unsupported":
        field = ".".join([*path, first["ctx"]["field"]])
        value = repr(first["ctx"]["value"])[:60]
        return Failure(400, f"{field} cannot be {value} here: leave it out", field)
    field = ".".join(path)
    if first["type"] == "missing":
        return Failure(400, f"you must provide {field or 'a JSON object'}", field or None)
    message = f"{field or 'the request'}: {first['msg']}, not {repr(first['input'])[:60]}"
    return Failure(400, message, field or None)
