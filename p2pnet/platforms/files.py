"""Opens, locks, syncs, replaces and deletes files alike on all systems. Functions raise OSError.

Windows renames or deletes an open file only if all its handles allow that, as those of
`open_descriptor` do, and never replaces one. Virus scanners, too, open new files for a moment.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

IN_USE_WAITS_S = (0.01, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8)
OPEN_FILES = 10_240  # macOS allows 256 by default, and refuses more than this

if sys.platform == "win32":
    import msvcrt

    import pywintypes
    import win32con
    import win32file
    import winerror

    from p2pnet.platforms.permissions import private_attributes
    from p2pnet.platforms.win32_errors import os_errors

    _SHARED = win32file.FILE_SHARE_READ | win32file.FILE_SHARE_WRITE | win32file.FILE_SHARE_DELETE
    _READ, _WRITE = win32file.GENERIC_READ, win32file.GENERIC_WRITE
    _ACCESS = {os.O_RDONLY: _READ, os.O_WRONLY: _WRITE, os.O_RDWR: _READ | _WRITE}
    _CREATION = {
        0: win32file.OPEN_EXISTING,
        os.O_CREAT: win32file.OPEN_ALWAYS,
        os.O_CREAT | os.O_EXCL: win32file.CREATE_NEW,
    }

    def _descriptor_of(handle: Any) -> int:
        return msvcrt.open_osfhandle(handle.Detach(), os.O_NOINHERIT)  # in binary mode

else:
    import fcntl
    import resource

UNSUPPORTED = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)


def open_descriptor(path: str | Path, flags: int, mode: int = 0o600) -> int:
    """Like `os.open` without O_TRUNC and O_APPEND. The file can be renamed or deleted while open.

    A new file with the default mode is private from the start, also on Windows.
    """
    if sys.platform == "win32":
        access = _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)]
        creation = _CREATION[flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC)]
        with os_errors(path):
            security = private_attributes() if flags & os.O_CREAT and not mode & 0o077 else None
            handle = win32file.CreateFile(str(path), access, _SHARED, security, creation, 0, None)
        return _descriptor_of(handle)
    else:
        return os.open(path, flags & ~os.O_APPEND, mode)


def open_shared(path: Path, mode: str = "rb") -> IO[bytes]:
    """Opens a binary file with `open_descriptor`. The mode "a+b" only starts at the file's end."""
    return open(path, mode, opener=open_descriptor)


def read_into(buffer: memoryview, descriptor: int, offset: int) -> int:
    """Reads from a file without moving its position, which other threads use; returns the size."""
    if sys.platform == "win32":
        with os_errors():
            handle = win32file.ReOpenFile(msvcrt.get_osfhandle(descriptor), _READ, _SHARED, 0)
        with open(_descriptor_of(handle), "rb") as file:
            file.seek(offset)
            return file.readinto(buffer)
    else:
        return os.preadv(descriptor, [buffer], offset)


def lock(descriptor: int) -> None:
    """Takes an advisory lock until the file is closed; raises BlockingIOError if another has it."""
    if sys.platform == "win32":
        at = pywintypes.OVERLAPPED()
        at.OffsetHigh = 1 << 30  # locked bytes cannot be read, so lock one beyond any file's end
        how = win32con.LOCKFILE_EXCLUSIVE_LOCK | win32con.LOCKFILE_FAIL_IMMEDIATELY
        with os_errors():
            try:
                win32file.LockFileEx(msvcrt.get_osfhandle(descriptor), how, 1, 0, at)
            except pywintypes.error as error:
                if error.winerror == winerror.ERROR_LOCK_VIOLATION:
                    raise BlockingIOError(errno.EAGAIN, error.strerror) from None
                raise
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def sync_file(descriptor: int) -> None:
    """Writes a file to disk, so that it survives a power cut."""
    os.fsync(descriptor)
    if sys.platform == "darwin":  # where fsync leaves the data in the disk's cache
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (*UNSUPPORTED, errno.EINVAL, errno.ENOTTY):
                raise


def sync_folder(folder: Path) -> None:
    """Writes a folder's entries to disk, so that they survive a power cut."""
    if sys.platform == "win32":
        try:
            with os_errors(folder):
                handle = win32file.CreateFile(
                    str(folder), _WRITE, _SHARED, None, win32file.OPEN_EXISTING,
                    win32file.FILE_FLAG_BACKUP_SEMANTICS, None,
                )  # fmt: skip
                win32file.FlushFileBuffers(int(handle))
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EACCES):  # network drives cannot do it
                raise
    else:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def replace(source: str | Path, target: Path) -> None:
    """Renames a file or folder atomically. On Windows, waits briefly while either is in use."""
    _when_unused(lambda: os.replace(source, target))


def delete(path: str | Path) -> None:
    """Deletes a file if it exists. On Windows, waits briefly while it is in use."""
    _when_unused(lambda: Path(path).unlink(missing_ok=True))


def _when_unused(change: Callable[[], None]) -> None:
    for wait_s in IN_USE_WAITS_S if sys.platform == "win32" else ():
        with suppress(PermissionError):
            return change()
        time.sleep(wait_s)
    change()


def rename_unless_taken(source: Path, target: Path) -> None:
    """Renames a file, unless the target exists. Safe against other callers, without hard links."""
    if sys.platform == "win32":
        with suppress(FileExistsError):
            os.rename(source, target)
    else:
        folder = os.open(target.parent, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            if not target.exists():
                os.rename(source, target)
        finally:
            os.close(folder)


def raise_open_files_limit() -> None:
    """On macOS, lets this process open enough files and sockets for a node."""
    if sys.platform == "darwin":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(OPEN_FILES, hard)), hard))
