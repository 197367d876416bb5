"""Makes HTTP requests as the owner of a node, as another user of its machine, or as a tunnel."""

from __future__ import annotations

import encodings.idna  # noqa: F401, as another user may be unable to import it
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

OWNER, OTHER_USER, TUNNEL = "owner", "other user", "tunnel"
NOBODY = 65534
ANSWER_S = 60.0


class Request(NamedTuple):
    """An event stream is read until it has sent the text `until`."""

    method: str
    url: str
    headers: dict[str, str]
    body: Any = None
    until: str = ""


def send(request: Request) -> tuple[int, str]:
    """Returns the response's status, and its headers and body."""
    url = urlsplit(request.url)
    connection = HTTPConnection(url.netloc, timeout=ANSWER_S)
    body = None if request.body is None else json.dumps(request.body)
    connection.request(request.method, f"{url.path}?{url.query}", body, request.headers)
    with connection.getresponse() as reply:
        text = f"{reply.headers}"
        for line in reply:
            text += line.decode()
            if request.until and request.until in text:
                break
    connection.close()
    return reply.status, text


def send_as(caller: str, requests: Sequence[Request]) -> list[tuple[int, str]]:
    """Only root can become another user. For anybody else, a tunnel stands in for that."""
    if caller == OWNER:
        return list(map(send, requests))
    command = [sys.executable, "-I", __file__, caller]
    return json.loads(subprocess.check_output(command, input=json.dumps(requests), text=True))


if __name__ == "__main__":
    if sys.argv[1] == OTHER_USER and os.getuid() == 0:
        os.setgroups([])
        os.setgid(NOBODY)
        os.setuid(NOBODY)
    else:
        Path("/proc/self/comm").write_text("sshd")
    json.dump([send(Request(*each)) for each in json.load(sys.stdin)], sys.stdout)
