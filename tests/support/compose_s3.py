"""Runs a command against the S3 server of compose.yaml, without Docker.

    python tests/support/compose_s3.py pytest tests/net/test_object_store.py

`weed` must be on the PATH, in the version of the image. It gets the arguments and the health check
of compose.yaml, but a temporary directory, free ports on loopback, and the keys of `s3_server`.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import obstore
import yaml
from obstore.store import S3Store
from s3_server import KEY, REGION

COMPOSE = Path(__file__).parents[2] / "compose.yaml"
START_S = 120.0
PORTS = {"master": 9333, "volume": 8080, "filer": 8888, "s3": 8333}  # weed's defaults
GRPC_OFFSET = 10_000  # each component also listens on its port plus this


def free_ports() -> dict[str, int]:
    """A port for each component of the server, below the ephemeral range."""
    found: list[int] = []
    for port in range(20_000, 22_000):
        with ExitStack() as stack:
            try:
                for number in (port, port + GRPC_OFFSET):
                    stack.enter_context(socket.create_server(("127.0.0.1", number)))
            except OSError:
                continue
        found.append(port)
        if len(found) == len(PORTS):
            break
    return dict(zip(PORTS, found, strict=True))


@contextmanager
def running(service: dict[str, Any]) -> Iterator[str]:
    """Runs the server; yields its URL once the health check passes."""
    ports = free_ports()
    check = service["healthcheck"]["test"]
    for part, default in PORTS.items():
        check = check.replace(f":{default}", f":{ports[part]}")
    keys = dict.fromkeys(service["environment"], KEY)
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile("w+") as log:
        command = [*service["entrypoint"], *service["command"]]  # the later of two flags wins
        command += [f"-dir={directory}", "-s3.ip.bind=127.0.0.1"]
        command += [f"-{part}.port={port}" for part, port in ports.items()]
        server = subprocess.Popen(command, env=os.environ | keys, stdout=log, stderr=log)
        try:
            deadline = time.monotonic() + START_S
            while subprocess.run(
                check, shell=True, capture_output=True, timeout=START_S
            ).returncode:
                if server.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    sys.exit(f"{log.read()[-4000:]}\nthe S3 server has not become healthy")
                time.sleep(0.5)
            yield f"http://127.0.0.1:{ports['s3']}"
        finally:
            server.kill()
            server.wait()


def main(command: list[str]) -> int:
    services = yaml.safe_load(COMPOSE.read_text())["services"]
    wanted = services["s3"]["image"].rpartition(":")[2]
    version = subprocess.run(["weed", "version"], capture_output=True, text=True, check=True).stdout
    if not re.search(rf"\s{re.escape(wanted)}\s", version):
        sys.exit(f"compose.yaml has SeaweedFS {wanted}, but `weed version` says: {version}")
    with running(services["s3"]) as url:
        bucket = urlsplit(services["first"]["command"][-1]).netloc
        keys = {"access_key_id": KEY, "secret_access_key": KEY, "region": REGION}
        store = S3Store(bucket, endpoint=url, client_options={"allow_http": True}, **keys)
        obstore.list(store).collect()  # fails unless the health check has made the nodes' bucket
        return subprocess.run(command, env=os.environ | {"P2PNET_TEST_S3": url}).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
