"""Asks the user to confirm the fingerprints of keys that are about to gain power."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TypeVar

import click

from p2pnet.cli import still_working
from p2pnet.errors import UsageError
from p2pnet.platforms.terminal import is_terminal

T = TypeVar("T")

fingerprint_option = click.option(
    "--fingerprint", "fingerprints", multiple=True, metavar="DIGITS",
    help="Confirm an added key without a prompt, with what `p2pnet charter fingerprint` prints on "
    "its machine; repeatable.",
)  # fmt: skip


def confirmed(
    act: Callable[[Sequence[str]], T],
    given: Sequence[str],
    *,
    as_json: bool,
    before_asking: Callable[[], object] = lambda: None,
) -> T:
    """Calls `act` with the confirmed fingerprints. A terminal is asked for any that it lacks."""
    from p2pnet.records.member_keys import HOW_TO_READ, UnconfirmedError, fingerprint

    try:
        return act(given)
    except UnconfirmedError as error:
        if as_json or not is_interactive():
            raise
        unconfirmed = error.unconfirmed
    before_asking()
    for key, role in unconfirmed:
        question = (
            f"{key} would become {role}. Its fingerprint is {fingerprint(key.peer_id)}.\n"
            f"Does its owner read you the same from {HOW_TO_READ}?"
        )
        if not still_working.confirm(question):
            raise UsageError("nothing was signed: any machine can take any name")
    return act([*given, *(fingerprint(key.peer_id) for key, _ in unconfirmed)])


def is_interactive() -> bool:
    """Whether the user can be asked."""
    return is_terminal(sys.stdin)
