"""Checks that torch is installed and can be loaded, without loading it into this process."""

from __future__ import annotations

import logging
import subprocess
import sys
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from p2pnet.base.installation import how_to_complete

logger = logging.getLogger(__name__)

TORCH_IMPORT_TIMEOUT_S = 60.0
INSTALL_REDISTRIBUTABLE = (
    "install the Microsoft Visual C++ Redistributable from "
    "https://aka.ms/vs/17/release/vc_redist.x64.exe"
)
# torch loads the shared libraries that it depends on, and then its extension module `torch._C`.
# Stopping between the two takes a tenth of a second instead of several seconds.
_LOAD_LIBRARIES = """
import os, sys

def stop_at_extension(event, args):
    if event == "import" and args[0] == "torch._C":
        os._exit(0)

sys.addaudithook(stop_at_extension)
import torch
"""


def has_torch() -> bool:
    """Whether torch is installed. A light install lacks it."""
    return find_spec("torch") is not None


@cache
def why_cannot_compute(*, thorough: bool = False) -> str:
    """Says why torch cannot be used and what to do, or returns "". The first call blocks.

    Args:
        thorough: import all of torch, not only the libraries that it depends on.
    """
    if not has_torch():
        return f"a light install cannot compute: {how_to_complete()} to add torch"
    if error := import_error(thorough=thorough):
        return cannot_load(error)
    return ""


def import_error(*, thorough: bool) -> str:
    """Imports torch in a subprocess, and returns its error; "" if there is none."""
    if "torch" in sys.modules:
        return ""
    try:
        done = subprocess.run(
            # -P: do not import from the current directory.
            [sys.executable, "-P", "-c", "import torch" if thorough else _LOAD_LIBRARIES],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TORCH_IMPORT_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:  # a busy machine says nothing about torch
        logger.warning("could not check whether torch loads (%s)", type(error).__name__)
        return ""
    if done.returncode == 0:
        return ""
    lines = done.stderr.strip().splitlines()
    return lines[-1] if lines else f"it crashes with exit code {done.returncode}"


def cannot_load(error: str) -> str:
    """Explains an error of importing torch. Peers may be told, so the user's paths are left out."""
    error = error.replace(sys.prefix, "…")
    if (home := Path.home()).name:
        error = error.replace(str(home), "~")
    advice = windows_advice(error) or "reinstall it with the command that `p2pnet doctor` prints"
    return f"torch cannot be loaded ({error}): {advice}"


def windows_advice(error: str) -> str:
    """What to do if Windows blocks torch's unsigned DLLs, or lacks msvcp140.dll; otherwise ""."""
    if "WinError 4551" in error or "Application Control" in error:
        return "run p2pnet in WSL, or turn off Smart App Control in Windows Security"
    return INSTALL_REDISTRIBUTABLE if "dll" in error.lower() else ""
