"""Installation needs no compiler: every native package here came as a prebuilt wheel."""

from __future__ import annotations

from importlib.metadata import distributions


def test_nothing_was_compiled_on_this_machine() -> None:
    """Package indexes reject wheels tagged `linux_...`, so such a wheel was built locally."""
    compiled = [
        f"{package.name} {package.version}"
        for package in distributions()
        if any(
            line.startswith("Tag: ") and "-linux_" in line
            for line in (package.read_text("WHEEL") or "").splitlines()
        )
    ]
    assert not compiled, "`make setup` installs wheels alone"
