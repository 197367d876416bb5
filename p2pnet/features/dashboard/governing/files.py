"""Temporary files between the browser and an action: uploaded tables, and exported models."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pnet.errors import NotFoundError, file_errors

FOLDER_KEPT_S = 3600.0
SPREADSHEET_BYTES_MAX = 16 << 20  # a workbook is unpacked in the node's memory


class TemporaryFolders:
    """The newest folders, each with a secret id, for an hour. Only this user can read them."""

    def __init__(self, count_max: int, when_gone: str) -> None:
        self._count_max, self._when_gone = count_max, when_gone
        self._folders: dict[str, tuple[Path, asyncio.TimerHandle]] = {}

    @contextmanager
    def new(self) -> Iterator[tuple[str, Path]]:
        """Yields an empty folder and its id. It is kept only if the block succeeds."""
        with file_errors("a temporary folder cannot be made"):
            folder_id, folder = secrets.token_hex(16), Path(tempfile.mkdtemp(prefix="p2pnet-"))
        try:
            yield folder_id, folder
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        timer = asyncio.get_running_loop().call_later(FOLDER_KEPT_S, self.delete, folder_id)
        self._folders[folder_id] = folder, timer
        for older in list(self._folders)[: -self._count_max]:
            self.delete(older)

    def file(self, folder_id: str, name: str) -> Path:
        """Raises NotFoundError unless that folder has such a file."""
        files = self._folders[folder_id][0].glob("*") if folder_id in self._folders else ()
        if (found := next((file for file in files if file.name == name), None)) is None:
            raise NotFoundError(self._when_gone)
        return found

    def delete(self, folder_id: str) -> None:
        """Deletes a folder, if it is still there."""
        if folder_id in self._folders:
            folder, timer = self._folders.pop(folder_id)
            timer.cancel()
            shutil.rmtree(folder, ignore_errors=True)

    def close(self) -> None:
        """Deletes all folders."""
        for folder_id in list(self._folders):
            self.delete(folder_id)


class Files:
    """A dashboard's files. Uploads are kept apart, since a download needs only its folder's id."""

    def __init__(self) -> None:
        self.uploads = TemporaryFolders(4, "this upload has expired: choose the file again")
        self.exports = TemporaryFolders(1, "this download has expired: prepare it again")

    def close(self) -> None:
        """Deletes them."""
        self.uploads.close()
        self.exports.close()
