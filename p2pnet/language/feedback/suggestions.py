"""The corrections that guests have suggested, in the data dir's folder `suggestions`.

They are kept apart from the saved examples, so that none is trained on or contributed, or replaces
an example, before the node's owner accepts it.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, StringConstraints, ValidationError

from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.text import printable
from p2pnet.errors import NotFoundError, UsageError, file_errors
from p2pnet.language.feedback.revisions import Revision, revised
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

    def after(self, revisions: Sequence[Revision]) -> Suggestion:
        """This suggestion, with an edit of its earlier turns."""
        prompt = revised([turn.model_dump() for turn in self.prompt], self.reply, revisions)
        result = Suggestion.model_validate(self.model_dump() | {"prompt": prompt})
        result.example()
        return result


class Suggestions:
    """The suggestions in one data dir. Thread-safe; raises ResourceError if the disk fails."""

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir.expanduser() / "suggestions"
        self._saved = SavedExamples(data_dir)
        self._lock = threading.Lock()

    def add(
        self, suggestion: Suggestion, original: str = "", revisions: Sequence[Revision] = ()
    ) -> None:
        """Stores a suggestion. Raises UsageError if it is incomplete, or too many wait.

        Args:
            original: the reply that the guest was shown. If that is a suggestion, which only its
                author knows, this one replaces it.
            revisions: the guest's edit, for their other suggestions from the same conversation.
        """
        suggestion.example()
        if not (name := printable(suggestion.name).strip()):
            raise UsageError("a suggestion needs your name: type it")
        with self._lock, file_errors("the suggestion cannot be saved"):
            waiting, outdated = self._files().values(), set()
            new = [Suggestion(name=name, prompt=suggestion.prompt, reply=suggestion.reply)]
            for path in waiting if revisions else ():
                earlier = _parse(path)
                if (earlier.prompt, earlier.reply) == (suggestion.prompt, original):
                    outdated.add(path)
                elif earlier.name == name and (changed := earlier.after(revisions)) != earlier:
                    outdated.add(path)
                    new.append(changed)
            if len(waiting) - len(outdated) + len(new) > SUGGESTIONS_MAX:
                raise UsageError(
                    f"{SUGGESTIONS_MAX} suggestions are waiting: ask the person who invited you "
                    "to review them"
                )
            contents = [each.model_dump_json().encode() for each in new]
            if max(map(len, contents)) > SAVED_EXAMPLE_BYTES_MAX:
                raise UsageError("this conversation is too long: ask again in a new chat")
            self._folder.mkdir(mode=0o700, exist_ok=True)
            for data in contents:
                file = self._folder / f"{hashlib.sha256(data).hexdigest()[:_ID_CHARS]}.json"
                write_whole(file, data)
                outdated.discard(file)
            for path in outdated:
                path.unlink(missing_ok=True)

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
