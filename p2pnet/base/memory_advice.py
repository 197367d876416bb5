"""The wording of a refusal for lack of memory, which begins with a command that would work."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from p2pnet.base.command_advice import with_flags
from p2pnet.errors import UsageError

_MIB, _GIB = 1 << 20, 1 << 30
_JOIN = "`p2pnet join --memory "


def join_advice(name: str, peer: str, limit_bytes: int) -> str:
    """The sentence that asks for this `--memory` on a peer, or with "" on a new one."""
    size = f"{math.ceil(limit_bytes / _MIB)}MiB"
    if limit_bytes > _GIB:
        size = f"{math.ceil(10 * limit_bytes / _GIB) / 10:.1f}GiB"
    where = f"restart peer {peer} with it" if peer else "start a node with it"
    return f"{_JOIN}{size}` would make room for {name}: {where}."


def refusal_text(name: str, reason: str) -> str:
    """A node's reason not to place a network, for the user. Only some reasons name a command."""
    return reason if reason.startswith(_JOIN) else f"{name} cannot be placed: {reason}"


class FitsWithError(UsageError):
    """A network does not fit, but would with other `settings`, which are keyword arguments."""

    def __init__(self, settings: Mapping[str, object], refusal: str) -> None:
        super().__init__(settings, refusal)
        self.settings, self._refusal = settings, refusal

    def __str__(self) -> str:
        arguments = (f"{key}={value!r}" for key, value in self.settings.items())
        return self.beginning_with(", ".join(arguments))

    def beginning_with(self, command: str) -> str:
        """The message, given a command that has the settings."""
        return f"`{command}` would fit. Otherwise, {self._refusal}"

    def corrected(self, words: Sequence[str]) -> list[str]:
        """A command line with the settings as flags, instead of the values that it has for them."""
        flags = {"--" + key.replace("_", "-"): str(value) for key, value in self.settings.items()}
        return with_flags(words, flags)
