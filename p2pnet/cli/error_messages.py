"""Turns an error into a sentence with advice."""

from __future__ import annotations

import errno
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from p2pnet.base.command_advice import UnclearColumnsError, UnclearSpellingsError, UnclearTaskError
from p2pnet.base.installation import how_to_complete
from p2pnet.base.memory_advice import FitsWithError
from p2pnet.errors import NotFoundError, P2PNetError, SpecError
from p2pnet.node.torch_check import cannot_load
from p2pnet.platforms.terminal import can_quote, command_line

if TYPE_CHECKING:
    from p2pnet.api.blocking import Client
    from p2pnet.client.query_client import QueryClient


def message_of(error: Exception) -> str:
    """What a command prints when it ends with this error."""
    if isinstance(error, UnclearColumnsError) and (words := error.corrected(sys.argv[1:])):
        # A file's column may have any name, which a shell must not interpret.
        unsafe = {value for value in error.flags.values() if not can_quote(value)}
        words = ["COLUMN" if word in unsafe else word for word in words]
        return error.for_command(command_line("p2pnet", *words))
    if isinstance(error, UnclearTaskError | UnclearSpellingsError):
        return _with_both_commands(error, sys.argv[1:])
    if isinstance(error, FitsWithError):
        return error.beginning_with(command_line("p2pnet", *error.corrected(sys.argv[1:])))
    if isinstance(error, P2PNetError):
        return str(error)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return (
            f"cannot write {error.filename or 'the output'}: the disk is full, so free some space"
        )
    library = (error.name or "").split(".")[0] if isinstance(error, ModuleNotFoundError) else ""
    if library not in ("", "p2pnet"):  # as in a light install
        return f"this command needs {library}: {how_to_complete()}"
    if _is_from_importing_torch(error):
        return cannot_load(f"{type(error).__name__}: {error}")
    return (
        f"internal error ({type(error).__name__}: {error}); run `p2pnet --debug …` for a traceback"
    )


def _with_both_commands(error: UnclearTaskError | UnclearSpellingsError, words: list[str]) -> str:
    from p2pnet.data.references import with_choice

    names_it = re.compile(rf"(--data=)?{re.escape(error.place)}([#\[].*)?").fullmatch
    if not any(map(names_it, words)):
        return str(error)

    def answered(ref: str, answer: bool) -> str:
        if isinstance(error, UnclearTaskError):
            return with_choice(ref, is_task=answer)
        return with_choice(ref, merges_spellings=answer)

    def command(answer: bool) -> str:
        chosen = (answered(word, answer) if names_it(word) else word for word in words)
        return f"`{command_line('p2pnet', *chosen)}`"

    return error.with_choices(f"run {command(False)}", command(True))


def _is_from_importing_torch(error: Exception) -> bool:
    return any(
        frame.f_globals.get("__name__") == "torch" and frame.f_code.co_name == "<module>"
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


@contextmanager
def advising_restart(client: Client | QueryClient) -> Iterator[None]:
    """Appends advice to an error's message if the local node needs a restart."""
    try:
        yield
    except (NotFoundError, SpecError):
        raise
    except P2PNetError as error:
        from p2pnet.inspection.node_health import RESTART, why_restart

        with suppress(P2PNetError):
            if why := why_restart(client.run(client.session.info(), timeout_s=2.0)):
                error.args = (f"{error}; {why}: {RESTART}",)
        raise
