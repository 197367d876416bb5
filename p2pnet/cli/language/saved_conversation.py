"""The last conversation with each model, which `p2pnet chat --continue` resumes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

import click

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.errors import ResourceError, UsageError

History = list[Mapping[str, str]]
_HISTORY_BYTES_MAX = 64 << 20


@dataclass(slots=True)
class Conversation:
    """A conversation as it is saved. `cut_off` says that the model did not end its last reply."""

    messages: History = field(default_factory=list)
    cut_off: bool = False


def load_conversation(path: Path, name: str) -> Conversation:
    """The last conversation with a model. Raises UsageError if there is none."""
    try:
        data = read_whole(path, _HISTORY_BYTES_MAX)
        saved = json.loads(data) if data else {"messages": []}
        conversation = Conversation(saved["messages"], bool(saved.get("cut_off")))
    except (KeyError, TypeError, ValueError):
        raise UsageError(f"{path} is damaged: start over without --continue") from None
    if not conversation.messages:
        raise UsageError(f"there was no conversation with {name} yet: leave out --continue")
    return conversation


def save_conversation(path: Path, conversation: Conversation) -> None:
    """Saves a conversation; a failure only prints a warning."""
    try:
        for folder in (path.parent.parent, path.parent):
            folder.mkdir(mode=0o700, exist_ok=True)
        write_whole(path, json.dumps(asdict(conversation), ensure_ascii=False).encode())
    except (OSError, ResourceError) as error:
        click.echo(f"(this conversation could not be saved for --continue: {error})", err=True)
