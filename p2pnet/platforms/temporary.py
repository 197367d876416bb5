"""The system's temporary directory, which on Unix all users share."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def is_own_temporary(path: Path) -> bool:
    """Whether an entry of that directory is this user's. Raises OSError."""
    if sys.platform == "win32":
        return True
    else:
        return path.lstat().st_uid == os.getuid()
