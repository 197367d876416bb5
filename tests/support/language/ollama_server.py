"""Runs Ollama on loopback, with a home directory of its own and without its cloud features."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

PROGRAM = Path(__file__).parents[3] / "build" / "ollama" / "bin" / "ollama"
TIMEOUT_S = 120


@dataclass
class Ollama:
    """A server with one model."""

    environment: dict[str, str]

    def create(self, modelfile: Path) -> None:
        command = [str(PROGRAM), "create", "model", "--file", str(modelfile)]
        subprocess.run(command, env=self.environment, check=True, timeout=TIMEOUT_S)

    def ask(self, route: str, **request: Any) -> Any:
        url = f"http://{self.environment['OLLAMA_HOST']}/api/{route}"
        body = json.dumps({"model": "model", "stream": False, **request}).encode()
        try:
            with build_opener(ProxyHandler({})).open(url, body, TIMEOUT_S) as reply:
                return json.load(reply)
        except HTTPError as error:
            with error:
                raise AssertionError(error.read().decode()) from None


@contextmanager
def running_ollama(home: Path) -> Iterator[Ollama]:
    environment = {
        **{name: value for name, value in os.environ.items() if name == "TZ"},
        "HOME": str(home),
        "OLLAMA_HOST": "127.0.0.1:0",
        "OLLAMA_NO_CLOUD": "1",  # or it would ask its makers' site for recommendations
        "OLLAMA_MAX_LOADED_MODELS": "1",
        "OLLAMA_FLASH_ATTENTION": "0",  # which sums in float16
    }
    address: Future[str] = Future()

    def print_log() -> None:
        for line in server.stderr or ():
            sys.stderr.write(line)
            if listening := re.search(r"Listening on (127\.0\.0\.1:\d+)", line):
                address.set_result(listening[1])

    with subprocess.Popen(
        [PROGRAM, "serve"], env=environment, stderr=subprocess.PIPE, errors="replace"
    ) as server:
        printer = threading.Thread(target=print_log)
        printer.start()
        try:
            yield Ollama(environment | {"OLLAMA_HOST": address.result(TIMEOUT_S)})
        finally:
            server.terminate()  # it then ends the process that runs the model
            printer.join(TIMEOUT_S)
            server.kill()
