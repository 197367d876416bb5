"""Advice on installing packages, for the way in which this copy of p2pnet was installed.

A plain `pip install` does not reach the environment of a uv tool, or one that is not activated, so
the commands name this Python. They name libraries and never `p2pnet[extra]`, because p2pnet is not
on PyPI.
"""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnet.errors import UsageError
from p2pnet.platforms.terminal import command_line

if TYPE_CHECKING:
    from importlib.metadata import Distribution

_TORCH_INDEX = "https://download.pytorch.org/whl"


def install_command(package: str, *, reinstall: bool = False) -> str:
    """The shell command that installs one of p2pnet's dependencies, with the rest of its extra.

    Args:
        reinstall: replace the installed package by the newest version that p2pnet supports.
    """
    requirements = _requirements_for(package)
    if _uses_uv():
        flags = ["--reinstall-package", package] if reinstall else []
        return _uv_install(*flags, *requirements)
    # Without --no-deps, pip would also replace the user's build of torch.
    flags = ["--force-reinstall", "--no-deps"] if reinstall else []
    return _pip_install(*flags, *requirements)


def torch_command(backend: str) -> str:
    """The shell command that replaces torch by its build for `backend`, such as cu126 or cpu."""
    requirements = _requirements_for("torch")
    if _uses_uv():
        flags = ["--torch-backend", backend, "--reinstall-package", "torch"]
        return _uv_install(*flags, *requirements)
    index = f"{_TORCH_INDEX}/{backend}"
    return _pip_install("--force-reinstall", "--index-url", index, *requirements)


def how_to_complete() -> str:
    """Says how to add all that a light or damaged installation lacks.

    It contains no path, so it may be sent to peers.
    """
    if Path(sys.prefix, "uv-receipt.toml").exists():  # marks the environment of a uv tool
        return "repeat your `uv tool install` command with `--reinstall`"
    command = "uv pip install --torch-backend cpu ." if _uses_uv() else "pip install ."
    return f"run `{command}` in the p2pnet clone"


@contextmanager
def needs_package(what: object, package: str, alternative: str = "") -> Iterator[None]:
    """Converts the ImportError of an optional dependency to a UsageError that says what to do.

    Args:
        alternative: what the user can do instead of installing the package.
    """
    try:
        yield
    except ImportError:
        advice = f"run `{install_command(package)}`"
        if alternative:
            advice += f", or {alternative}"
        raise UsageError(f"{what} needs the package {package}: {advice}") from None


def program_command(name: str, *arguments: str) -> str:
    """The command for a dependency's program, which uv and pipx do not put on the PATH."""
    beside = shutil.which(name, path=sysconfig.get_path("scripts"))
    return command_line(name if shutil.which(name) or not beside else beside, *arguments)


def _uv_install(*arguments: str) -> str:
    return command_line("uv", "pip", "install", "--python", sys.executable, *arguments)


def _pip_install(*arguments: str) -> str:
    return command_line(sys.executable, "-m", "pip", "install", *arguments)


def _uses_uv() -> bool:
    installed = _distribution()
    if installed is None or (installed.read_text("INSTALLER") or "").strip() != "uv":
        return False
    # `make` installs with a uv that is not on the PATH, but its environment also has pip.
    return shutil.which("uv") is not None or not _has_pip()


def _has_pip() -> bool:
    # `importlib.util.find_spec` would ask setuptools' hook, which then turns itself off.
    return PathFinder.find_spec("pip") is not None


def _requirements_for(package: str) -> list[str]:
    """The package with its version bounds; for an optional one, all requirements of its extra."""
    installed = _distribution()
    if installed is None:
        return [package]
    by_marker: dict[str, list[str]] = {}
    for line in installed.requires or ():  # such as: pillow>=10; extra == "pictures"
        requirement, _, marker = line.partition(";")
        by_marker.setdefault(marker, []).append(requirement.strip())
    # As in pyproject.toml, required packages come first, and the extra `dev` last.
    for marker, requirements in by_marker.items():
        for requirement in requirements:
            if re.split(r"[^\w.-]", requirement)[0] == package:
                return requirements if "extra" in marker else [requirement]
    return [package]


def _distribution() -> Distribution | None:
    """p2pnet's package metadata; None if it runs from a clone without being installed."""
    from importlib import metadata  # slow to import, and needed only for errors

    try:
        return metadata.distribution("p2pnet")
    except metadata.PackageNotFoundError:
        return None
