"""Keeps the replies of an unfinished `infer` beside its output, so that it can be resumed.

The file has JSON lines. The first identifies the model and the settings. Each other one is
`[DIGEST, TEXT, PROBABILITY, PROBLEM]` for a row, with the digest of that row's question.
"""

from __future__ import annotations

import json
import os
import re
from array import array
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import numpy as np

from p2pnet.base.driver import loop_time
from p2pnet.base.keys import sha256
from p2pnet.client.results import Reply
from p2pnet.errors import UsageError
from p2pnet.platforms import files

JOURNAL_SYNC_S = 5.0  # the work that a power failure may undo
_FORMAT = "p2pnet replies 1"


class Journal:
    """Finds the replies of earlier runs, wherever their rows are now, and appends new ones.

    Raises OSError.

    Attributes:
        is_needed: whether it stays, for a further run, even if this one ends without an error.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._synced_at, self.is_needed = file, loop_time(), False
        digests, starts, start = array("Q"), array("Q"), file.tell()
        for line in file:
            if (digest := _digest_in(line)) is None:
                break
            digests.append(digest)
            starts.append(start)
            start += len(line)
        file.truncate(start)
        order = np.argsort(digests)  # 16 bytes for a row, where a dict would take 150
        self._digests, self._starts = np.asarray(digests)[order], np.asarray(starts)[order]

    def earlier_reply(self, question: str) -> Reply | None:
        """None if no earlier run has answered this."""
        digest = np.uint64(int(_digest(question), 16))
        at = self._digests.searchsorted(digest)
        if at == len(self._digests) or self._digests[at] != digest:
            return None
        self._file.seek(int(self._starts[at]))
        _, text, probability, problem = _parsed(self._file.readline())
        return Reply(text=text, probability=probability, problem=problem)

    def add(self, question: str, reply: Reply) -> None:
        """Appends a row's reply."""
        entry = [_digest(question), reply["text"], reply["probability"], reply["problem"]]
        _append(self._file, entry)
        if loop_time() >= self._synced_at + JOURNAL_SYNC_S:
            files.sync_file(self._file.fileno())
            self._synced_at = loop_time()


def journal_path(output: Path) -> Path:
    """The file that shows an output to be unfinished."""
    return output.with_name(f"{output.name}.progress")


def commit_named_by(output: Path) -> tuple[str, int] | None:
    """The network id and step by which 0.7.0 named the weights in an output's journal, if any."""
    try:
        with journal_path(output).open("rb") as file:
            header = _parsed(file.readline())
    except OSError:  # which `journal_of` reports, unless there is no journal
        return None
    match header:
        case {"network": str(network_id), "step": int(step)}:
            return network_id, step
    return None


@contextmanager
def journal_of(output: Path, settings: Mapping[str, Any], *, overwrite: bool) -> Iterator[Journal]:
    """Opens or creates an output's journal, and deletes it once the output is finished.

    Raises:
        UsageError: it is in use, or has replies for other settings and `overwrite` is not set.
        OSError: it cannot be written.
    """
    path, header = journal_path(output), {"format": _FORMAT, **settings}
    with path.open("a+b") as file:
        try:
            files.lock(file.fileno())
        except BlockingIOError:
            raise UsageError(f"another run is writing {output}: wait until it ends") from None
        file.seek(0)
        if _parsed(file.readline()) != header:
            if file.readline() and not overwrite:
                raise UsageError(
                    f"{output} was begun with other weights, columns or reply length: choose "
                    "another output, or start again with --overwrite (in Python, overwrite=True)"
                )
            file.seek(0)
            file.truncate()
            _append(file, header)
        yield (journal := Journal(file))
        with output.open("ab") as finished:
            files.sync_file(finished.fileno())
    if not journal.is_needed:
        files.delete(path)


def _append(file: IO[bytes], value: Any) -> None:
    file.seek(0, os.SEEK_END)
    file.write(json.dumps(value).encode() + b"\n")
    file.flush()


def _parsed(line: bytes) -> Any:
    """None for a line that was not written completely."""
    try:
        return json.loads(line) if line.endswith(b"\n") else None
    except ValueError:
        return None


def _digest_in(line: bytes) -> int | None:
    match _parsed(line):
        case [str(digest), str(), _, _] if re.fullmatch("[0-9a-f]{16}", digest):
            return int(digest, 16)
    return None


def _digest(question: str) -> str:
    return sha256(question.encode(errors="surrogatepass"))[:8].hex()
