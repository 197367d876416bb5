"""Prints what the parts find, and keeps the output files up to date."""

from __future__ import annotations

import json
import threading
import time
from pathlib import Path
from typing import Any


class Report:
    """Writes results.json, profile.txt and logs.txt at once, as a run may be killed. Thread-safe.

    Attributes:
        results: each part's figures, by its name.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._began = time.monotonic()
        self._lock = threading.Lock()
        self.results: dict[str, dict[str, Any]] = {}
        directory.mkdir(parents=True, exist_ok=True)
        for name, text in {"results.json": "{}", "profile.txt": "", "logs.txt": ""}.items():
            (directory / name).write_text(text)

    def say(self, part: str, text: str) -> None:
        """Prints a text, after the seconds since the start."""
        with self._lock:
            print(f"{time.monotonic() - self._began:3.0f}s {part}: {text}", flush=True)

    def record(self, part: str, **figures: object) -> None:
        """Adds to a part's entry in results.json."""
        with self._lock:
            self.results.setdefault(part, {}).update(figures)
            (self._directory / "results.json").write_text(json.dumps(self.results, indent=1))

    def add_profile(self, title: str, text: str) -> None:
        """Appends a section to profile.txt."""
        self._append("profile.txt", title, text)

    def add_log(self, title: str, text: str) -> None:
        """Appends a section to logs.txt."""
        self._append("logs.txt", title, text)

    def _append(self, name: str, title: str, text: str) -> None:
        with self._lock, (self._directory / name).open("a") as file:
            file.write(f"==== {title}\n{text}\n\n")
