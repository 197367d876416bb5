"""Keeps the replies of an unfinished `infer` beside its output, so that it can be resumed.

The file has JSON lines. The first identifies the model and the settings. Each other one is
`[DIGEST, TEXT, PROBABILITY, PROBLEM]` for the next row, with the digest of that row's question.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from p2pnet.base.driver import loop_time
from p2pnet.base.keys import sha256
from p2pnet.client.results import Reply
from p2pnet.errors import UsageError
from p2pnet.platforms import files

logger = logging.getLogger(__name__)

JOURNAL_SYNC_S = 5.0  # the work that a power failure may undo
_FORMAT = "p2pnet replies 1"


class Journal:
    """Reads the replies of an earlier run, and then appends new ones. Raises OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._synced_at = file, loop_time()

    def next_reply(self, question: str) -> Reply | None:
        """The next row's reply. None ends the reading: that row is unfinished, or has changed."""
        start = self._file.tell()
        match _parsed(self._file.readline()):
            case [digest, str(text), probability, problem]:
                if digest == _digest(question):
                    return Reply(text=text, probability=probability, problem=problem)
                logger.warning("a row has changed since the last run, so it continues from there")
        self._file.seek(start)
        self._file.truncate()
        return None

    def add(self, question: str, reply: Reply) -> None:
        """Appends the next row's reply."""
        entry = [_digest(question), reply["text"], reply["probability"], reply["problem"]]
        _append(self._file, entry)
        if loop_time() >= self._synced_at + JOURNAL_SYNC_S:
            files.sync_file(self._file.fileno())
            self._synced_at = loop_time()


@contextmanager
def journal_of(output: Path, settings: Mapping[str, Any]) -> Iterator[Journal]:
    """Opens or creates an output's journal, and deletes it if the context ends without an error.

    Raises:
        UsageError: it is in use, or has replies for other settings.
        OSError: it cannot be written.
    """
    path, header = output.with_name(f"{output.name}.progress"), {"format": _FORMAT, **settings}
    with path.open("a+b") as file:
        try:
            files.lock(file.fileno())
        except BlockingIOError:
            raise UsageError(f"another run is writing {output}: wait until it ends") from None
        file.seek(0)
        if _parsed(file.readline()) != header:
            if file.readline():
                raise UsageError(
                    f"{output} was begun with other weights, columns or reply length: choose "
                    f"another output, or delete {path} to start again"
                )
            file.seek(0)
            file.truncate()
            _append(file, header)
        yield Journal(file)
        with output.open("ab") as finished:
            files.sync_file(finished.fileno())
    files.delete(path)


def _append(file: IO[bytes], value: Any) -> None:
    file.write(json.dumps(value).encode() + b"\n")
    file.flush()


def _parsed(line: bytes) -> Any:
    """None for a line that was not written completely."""
    try:
        return json.loads(line) if line.endswith(b"\n") else None
    except ValueError:
        return None


def _digest(question: str) -> str:
    return sha256(question.encode(errors="surrogatepass"))[:8].hex()
