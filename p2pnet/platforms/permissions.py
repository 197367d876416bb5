"""Keeps files from other users: by modes on Unix, and by access control lists (ACLs) on Windows.

Like root, Windows's administrators and the system itself do not count as other users. Functions
raise OSError.
"""

from __future__ import annotations

import os
import shlex
import stat
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

if sys.platform == "win32":
    import ntsecuritycon as rights
    import pywintypes
    import win32api
    import win32security as security

    from p2pnet.platforms.win32_errors import os_errors

    # The system, administrators, "owner rights", and the capabilities of this user's own apps.
    _NO_OTHERS = ("S-1-5-18", "S-1-5-32-544", "S-1-3-4")
    _APPS = "S-1-15-"
    _CHANGE = (
        rights.FILE_ADD_FILE | rights.FILE_ADD_SUBDIRECTORY | rights.FILE_DELETE_CHILD
        | rights.DELETE | rights.WRITE_DAC | rights.WRITE_OWNER | rights.GENERIC_WRITE
        | rights.GENERIC_ALL
    )  # fmt: skip

    def private_attributes() -> Any:
        """Security attributes that create a file with the ACL of `make_private`."""
        attributes = pywintypes.SECURITY_ATTRIBUTES()
        attributes.SECURITY_DESCRIPTOR = _private_descriptor()
        attributes.bInheritHandle = False
        return attributes

    def _private_descriptor() -> Any:
        # P: inherits nothing. OICI: a folder's files and subfolders inherit this. FA: all rights.
        sddl = f"D:P(A;OICI;FA;;;{current_user()})(A;OICI;FA;;;SY)"
        return security.ConvertStringSecurityDescriptorToSecurityDescriptor(
            sddl, security.SDDL_REVISION_1
        )

    def _rights_of_others(path: Path) -> int:
        wanted = security.OWNER_SECURITY_INFORMATION | security.DACL_SECURITY_INFORMATION
        with os_errors(path):
            found = security.GetNamedSecurityInfo(str(path), security.SE_FILE_OBJECT, wanted)
        owner, acl = found.GetSecurityDescriptorOwner(), found.GetSecurityDescriptorDacl()
        if acl is None or owner is None or _is_other(owner):  # an owner can change the ACL
            return rights.FILE_ALL_ACCESS
        granted = 0
        for (kind, flags), mask, *_, who in map(acl.GetAce, range(acl.GetAceCount())):
            applies = kind != rights.ACCESS_DENIED_ACE_TYPE and not flags & rights.INHERIT_ONLY_ACE
            granted |= mask if applies and _is_other(who) else 0
        return granted

    def _is_other(who: Any) -> bool:
        sid = security.ConvertSidToStringSid(who)
        return sid not in (current_user(), *_NO_OTHERS) and not sid.startswith(_APPS)

else:
    import pwd

    def _name_of(user: int) -> str:
        try:
            return pwd.getpwuid(user).pw_name
        except KeyError:
            return f"user {user}"


@cache
def current_user() -> str:
    """This process's user id, or on Windows its security identifier (SID)."""
    if sys.platform == "win32":
        token = security.OpenProcessToken(win32api.GetCurrentProcess(), security.TOKEN_QUERY)
        sid, _ = security.GetTokenInformation(token, security.TokenUser)
        return str(security.ConvertSidToStringSid(sid))
    else:
        return str(os.getuid())


def make_private(path: Path) -> None:
    """Lets only this user open a file or folder."""
    if sys.platform == "win32":
        what = security.DACL_SECURITY_INFORMATION | security.PROTECTED_DACL_SECURITY_INFORMATION
        with os_errors(path):
            acl = _private_descriptor().GetSecurityDescriptorDacl()
            security.SetNamedSecurityInfo(
                str(path), security.SE_FILE_OBJECT, what, None, None, acl, None
            )
    else:
        path.chmod(0o700 if path.is_dir() else 0o600)


def is_private(path: Path) -> bool:
    """Whether no other user has any right to a file or folder."""
    if sys.platform == "win32":
        return not _rights_of_others(path)
    else:
        return not path.stat().st_mode & 0o077


def protect_folder(folder: Path, *, is_dedicated: bool) -> bool:
    """On Windows, makes a dedicated folder private; False if others can change the folder's files.

    There, a folder outside the user's home inherits write access for all users. On Unix it does
    not, so its mode is left as the user chose it.
    """
    if sys.platform == "win32":
        if is_dedicated:
            make_private(folder)
        return not _rights_of_others(folder) & _CHANGE
    else:
        return True


def describe_access(file: Path) -> tuple[str, str]:
    """For a file that is not private: what shows that, and the command that makes it private."""
    if sys.platform == "win32":
        grant = f"/inheritance:r /grant:r *{current_user()}:F"
        return "by its ACL", f'icacls "{file}" /reset, and then icacls "{file}" {grant}'
    else:
        return f"mode {stat.S_IMODE(file.stat().st_mode):o}", f"chmod 600 {file}"


def why_inaccessible(directory: Path) -> str:
    """Explains why this user cannot use another user's data dir and how to fix it; else "".

    This happens after `sudo p2pnet join`, which leaves root's files in the user's home directory.
    On Windows, "Run as administrator" keeps the user.
    """
    if sys.platform != "win32":
        with suppress(OSError):  # the entry cannot be inspected, or no longer exists
            found = [directory, *sorted(directory.glob("*")), *sorted(directory.glob("tls/*"))]
            for path in found:
                # files are replaced, not modified
                needed = os.R_OK | (os.W_OK | os.X_OK if path.is_dir() else 0)
                owner, me = path.stat().st_uid, os.geteuid()
                if owner != me and not os.access(path, needed):
                    return (
                        f"{path} belongs to {_name_of(owner)}, who has run p2pnet here before: "
                        f"take it over with `sudo chown -R {_name_of(me)} "
                        f"{shlex.quote(str(directory))}`, or choose another data dir with "
                        "--data-dir"
                    )
    return ""
