"""Handles file systems without permissions or hard links, such as exFAT, and NTFS on Linux.

On these, permissions are set for the whole disk when it is mounted, and chmod has no effect.
"""

from __future__ import annotations

import os
import shlex
import stat
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pnet.platforms.processes import output_of

LSBLK_TIMEOUT_S = 5.0
_FILE_PERSISTENT_ACLS = 8  # a flag of a volume on Windows
_FUSE = "fuseblk"  # what Linux calls both ntfs-3g and exfat-fuse
_FUSE_DRIVERS = {"ntfs": "ntfs-3g", "exfat": "exfat-fuse"}
# The types that take the mount options uid, gid and umask, with their usual names.
_NAMES = {
    "exfat": "exFAT",
    "exfat-fuse": "exFAT",
    "ntfs": "NTFS",
    "ntfs3": "NTFS",
    "ntfs-3g": "NTFS",
    "vfat": "FAT",
    _FUSE: "NTFS or exFAT",
}


@dataclass(frozen=True, slots=True)
class Mount:
    """A mounted file system; `kind` is its type for `mount -t`."""

    device: str
    point: str
    kind: str

    @property
    def name(self) -> str:
        """The file system's type, for display."""
        return _NAMES.get(self.kind, self.kind)

    def private_remount(self) -> str:
        """The command that mounts it so that only this user can read it; "" if none is known."""
        if sys.platform == "linux" and self.kind in _NAMES:
            kind = "" if self.kind == _FUSE else f"-t {self.kind} "
            options = f"uid={os.getuid()},gid={os.getgid()},umask=077"
            device, point = shlex.quote(self.device), shlex.quote(self.point)
            return f"sudo umount {point} && sudo mount {kind}-o {options} {device} {point}"
        return ""


def mount_of(path: Path) -> Mount:
    """The file system that contains a path."""
    import psutil

    found, path = Mount("", "", "unknown"), path.resolve()
    for partition in psutil.disk_partitions(all=True):  # a later one hides an earlier one
        point = partition.mountpoint
        if path.is_relative_to(point) and len(point) >= len(found.point):
            found = Mount(partition.device, point, partition.fstype)
    if found.kind == _FUSE:
        return Mount(found.device, found.point, _FUSE_DRIVERS.get(_format_of(found.device), _FUSE))
    return found


def _format_of(device: str) -> str:
    """The file system type of a block device; "" if unknown. blkid needs root, lsblk needs udev."""
    for command in (["lsblk", "-no", "FSTYPE"], ["blkid", "-o", "value", "-s", "TYPE"]):
        if kind := output_of([*command, device], LSBLK_TIMEOUT_S).strip():
            return kind
    return ""


def keeps_permissions(directory: Path) -> bool:
    """Whether new files in a directory keep their mode; True if the directory is not writable."""
    with suppress(OSError):
        if sys.platform == "win32":
            import win32api
            import win32file

            from p2pnet.platforms.win32_errors import os_errors

            with os_errors(directory):
                volume = win32api.GetVolumeInformation(win32file.GetVolumePathName(str(directory)))
            return bool(volume[3] & _FILE_PERSISTENT_ACLS)
        else:
            with tempfile.TemporaryFile(dir=directory) as file:
                return stat.S_IMODE(os.fstat(file.fileno()).st_mode) & ~0o600 == 0
    return True


def why_exposed(directory: Path) -> str:
    """Explains why a key cannot be private in a directory and how to fix it; else "".

    On a file system without permissions, a directory is still private if other users cannot enter
    it or one of its parents, such as /media/USER, where desktops mount disks.
    """
    directory = directory.resolve()
    if keeps_permissions(directory) or any(map(_excludes_others, (directory, *directory.parents))):
        return ""
    mount = mount_of(directory)
    fix = "choose a directory on another disk with --data-dir"
    if remount := mount.private_remount():
        fix = f"mount it for you alone with `{remount}`, or {fix}"
    lacking = "ACLs" if sys.platform == "win32" else "Unix permissions"
    return (
        f"{directory} is on a file system without {lacking} ({mount.name}), where other "
        f"users could read private keys: {fix}"
    )


def _excludes_others(directory: Path) -> bool:
    status = directory.stat()
    group_enters = status.st_mode & stat.S_IXGRP and status.st_gid != 0  # root enters anyway
    return not (status.st_mode & stat.S_IXOTH or group_enters)
