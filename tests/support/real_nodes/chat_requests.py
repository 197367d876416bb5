"""Asks a real node's model, by the command or the HTTP API."""

from __future__ import annotations

import json
import urllib.request
from typing import Any

from swarm import START_S, Node

CHAT = ("--message", "Hello", "--temperature", "0", "--tokens", "8", "--json")
TALK = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Good day"}]


def ask_api(url: str, route: str, body: Any = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url + route, data, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=START_S) as reply:
        return json.load(reply)


def served_by(node: Node) -> list[str]:
    lines = filter(None, (node.data_dir / "events.jsonl").read_text().splitlines())
    return [event["network"] for event in map(json.loads, lines) if event["event"] == "serving"]
