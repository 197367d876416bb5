"""The corrections that guests have suggested, in the data dir's folder `suggestions`.

They are kept apart from the saved examples, so that none is trained on or contributed, or replaces
an example, before the node's owner accepts it.
"""

from __future__ import annotations

import hashlib
import threading
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, StringConstraints, ValidationError

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.text import printable
from p2pnet.errors import NotFoundError, UsageError, file_errors
from p2pnet.language.feedback.saved_examples import (
    SAVED_EXAMPLE_BYTES_MAX,
    Example,
    SavedExamples,
    new_example,
)

SUGGESTIONS_MAX = 500
GUEST_NAME_CHARS_MAX = 40
_ID_CHARS = 32


class GuestTurn(BaseModel):
    """A message of a guest's conversation, which has no system prompt."""

    role: Literal["user", "assistant"]
    content: str


class Suggestion(BaseModel):
    """The reply that a guest wants for a prompt. `name` is whatever the guest typed."""

    name: Annotated[str, StringConstraints(strip_whitespace=True, max_length=GUEST_NAME_CHARS_MAX)]
    prompt: list[GuestTurn]
    reply: str

    def example(self) -> Example:
        """The training example, which has no name. Raises as `new_example`."""
        return new_example([turn.model_dump() for turn in self.prompt], self.reply)


class Suggestions:
    """The suggestions in one data dir. Thread-safe; raises ResourceError if the disk fails."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir.expanduser() / "suggestions"
        self._saved = SavedExamples(data_dir)
        self._lock = threading.Lock()

    def add(self, suggestion: Suggestion) -> None:
        """Stores a suggestion. Raises UsageError if it is incomplete, or too many wait."""
        suggestion.example()
        if not (name := printable(suggestion.name).strip()):
            raise UsageError("a suggestion needs your name: type it")
        data = suggestion.model_copy(update={"name": name}).model_dump_json().encode()
        file = self._folder / f"{hashlib.sha256(data).hexdigest()[:_ID_CHARS]}.json"
        with self._lock, file_errors("the suggestion cannot be saved"):
            if len(self._files()) >= SUGGESTIONS_MAX:
                raise UsageError(
                    f"{SUGGESTIONS_MAX} suggestions are waiting: ask the person who invited you "
                    "to review them"
                )
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_whole(file, data)

    def count(self) -> int:
        """How many suggestions wait."""
        with self._lock:
            return len(self._files())

    def read(self) -> dict[str, Suggestion]:
        """Returns the suggestions by id, oldest first. Raises UsageError if a file is damaged."""
        with self._lock:
            return {name: _parse(path) for name, path in self._files().items()}

    def accept(self, suggestion_id: str) -> None:
        """Turns a suggestion into a saved example. Raises as `SavedExamples.save`."""
        with self._lock:
            if (path := self._files().get(suggestion_id)) is None:
                raise NotFoundError("that suggestion is gone: open Examples again")
            self._saved.save(_parse(path).example())
        self.dismiss(suggestion_id)

    def dismiss(self, suggestion_id: str) -> None:
        """Deletes a suggestion, if it still exists."""
        with self._lock:
            if path := self._files().get(suggestion_id):
                with file_errors(f"{path} cannot be deleted"):
                    path.unlink(missing_ok=True)

    def _files(self) -> dict[str, Path]:
        with file_errors(f"{self._folder} cannot be read"):
            paths = list(self._folder.glob("[0-9a-f]" * _ID_CHARS + ".json"))
            paths.sort(key=lambda path: path.stat().st_mtime_ns)
        return {path.stem: path for path in paths}


def _parse(path: Path) -> Suggestion:
    try:
        return Suggestion.model_validate_json(read_whole(path, SAVED_EXAMPLE_BYTES_MAX) or b"")
    except ValidationError:
        raise UsageError(f"{path} is damaged: delete that file") from None
