"""Runs the manual's commands on real nodes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from manual import ROOT, Command, commands
from swarm import CLI_S, Result, Swarm, preloaded_fork_server, run

DOCS = ROOT / "docs"
LONG_RUNNING = ("join", "api", "dashboard", "gateway", "serve")
ON_SECOND_NODE = {  # commands that run on the second node
    ("p2pnet", "ticket", "use"),
}
IN_FOLDER = (  # a prelude that runs a program in the given folder
    "import os, runpy, sys; os.chdir(sys.argv.pop(1)); sys.path.insert(0, ''); "
)


@dataclass
class Reader:
    """Runs a page's commands in its own folder, through the swarm's first node."""

    swarm: Swarm
    folder: Path
    names: dict[str, str]  # replacements for the pages' placeholders
    prelude: str = ""  # Python code that runs before each command and program

    def python(self, code: str, *arguments: str, at: int = 0, timeout_s: float = CLI_S) -> Result:
        """Runs a Python program, which must succeed."""
        env = {**self.swarm.env, "P2PNET_DATA_DIR": str(self.swarm.nodes[at].data_dir)}
        program = IN_FOLDER + self.prelude + code
        command = (sys.executable, "-c", program, str(self.folder), *arguments)
        done = run(command, env, timeout_s, server=preloaded_fork_server())
        assert done.rc == 0, (code, arguments, done)
        return done

    def p2pnet(self, *words: str, at: int = 0) -> Result:
        """Runs a p2pnet command. `> FILE` redirects its output."""
        words, _, file = _split(words, ">")
        done = self.python("runpy.run_module('p2pnet', run_name='__main__')", *words, at=at)
        if file:
            (self.folder / file[0]).write_text(done.out)
        return done

    def type(self, command: Command) -> Result | None:
        """Runs a command, or returns None if it must be skipped."""
        words = tuple(self.names.get(word, word) for word in command.words)
        match words:
            case ("p2pnet", name, *rest) if name not in LONG_RUNNING:
                return self.p2pnet(name, *rest, at=int(words[:3] in ON_SECOND_NODE))
            case ("python", "-c", code):
                return self.python(code)
            case ("python", script) if script.startswith("examples/"):
                return self.python(f"runpy.run_path({str(ROOT / script)!r}, run_name='__main__')")
        return None

    def read(self, page: str) -> Iterator[tuple[Command, Result]]:
        """Runs all commands of a page."""
        for command in commands(DOCS / page):
            if done := self.type(command):
                yield command, done


def _split(words: tuple[str, ...], at: str) -> tuple[tuple[str, ...], str, tuple[str, ...]]:
    place = words.index(at) if at in words else len(words)
    return words[:place], at, words[place + 1 :]
