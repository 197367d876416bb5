"""Temporary files between the browser and an action: uploaded tables, and exported models."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pnet.errors import NotFoundError, file_errors
from p2pnet.platforms.files import lock, open_shared
from p2pnet.platforms.temporary import is_own_temporary

FOLDER_KEPT_S = 3600.0
SPREADSHEET_BYTES_MAX = 16 << 20
_FOLDER_PREFIX = "p2pnet-dashboard-"


@contextmanager
def _locked_folder() -> Iterator[Path]:
    """A temporary folder, beside a file whose lock shows that this process is alive."""
    with (
        tempfile.TemporaryDirectory(prefix=_FOLDER_PREFIX, ignore_cleanup_errors=True) as parent,
        open_shared(Path(parent, "lock"), "a+b") as file,
    ):
        with suppress(OSError):  # without locks, `delete_abandoned_folders` skips it too
            lock(file.fileno())
        folder = Path(parent, "files")
        folder.mkdir()  # only now can other processes find it
        yield folder


def delete_abandoned_folders() -> None:
    """Deletes what this user's killed dashboards have left, which may be gigabytes."""
    with suppress(OSError):  # there is no temporary directory
        for parent in Path(tempfile.gettempdir()).glob(f"{_FOLDER_PREFIX}*"):
            if _is_abandoned(parent):
                shutil.rmtree(parent, ignore_errors=True)


def _is_abandoned(parent: Path) -> bool:
    try:
        if not is_own_temporary(parent) or not (parent / "files").is_dir():
            return False
        with open_shared(parent / "lock", "r+b") as file:
            lock(file.fileno())
    except OSError:
        return False
    return True


class TemporaryFolders:
    """The newest folders, each with a secret id, for an hour. Only this user can read them."""

    def __init__(self, count_max: int, when_gone: str) -> None:
        self._count_max, self._when_gone = count_max, when_gone
        self._folders: dict[str, tuple[Path, ExitStack]] = {}

    @contextmanager
    def new(self) -> Iterator[tuple[str, Path]]:
        """Yields an empty folder and its id. It is kept only if the block succeeds."""
        with ExitStack() as cleanup:
            with file_errors("a temporary folder cannot be made"):
                folder_id, folder = secrets.token_hex(16), cleanup.enter_context(_locked_folder())
            yield folder_id, folder
            timer = asyncio.get_running_loop().call_later(FOLDER_KEPT_S, self.delete, folder_id)
            cleanup.callback(timer.cancel)
            self._folders[folder_id] = folder, cleanup.pop_all()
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
            _, cleanup = self._folders.pop(folder_id)
            cleanup.close()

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
