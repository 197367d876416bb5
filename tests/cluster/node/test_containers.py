"""Checks the Dockerfile and the compose file as far as possible without a Docker engine."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click
import pytest
import yaml
from swarm import Swarm, environment

from p2pnet.bootstrap.sources import read_all
from p2pnet.cli.node.join import join
from p2pnet.node.timings import SERVICE_STOP_S
from p2pnet.storage.blob_store import check_state

ROOT = Path(__file__).parents[3]
INSTRUCTIONS = ("FROM", "RUN", "COPY", "WORKDIR", "ENV", "USER", "VOLUME", "EXPOSE", "ENTRYPOINT")


@pytest.fixture(scope="module")
def services() -> dict[str, Any]:
    """The compose file's services, with shared settings merged in."""
    found: dict[str, Any] = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    return found


def node(command: list[str]) -> click.Context:
    """Parses a container's `p2pnet join` command."""
    assert command[0] == "join"
    return join.make_context("join", command[1:])


def test_image_copies_existing_files_and_joins() -> None:
    text = (ROOT / "Dockerfile").read_text()
    steps = [line.partition(" ")[::2] for line in text.splitlines() if line and line[0] != "#"]
    assert {name for name, _ in steps} == {*INSTRUCTIONS, "CMD"}
    last = dict(steps)  # later instructions override earlier ones
    assert json.loads(last["ENTRYPOINT"]) == ["p2pnet"]
    params = node(json.loads(last["CMD"])).params
    assert last["EXPOSE"].split() == [params["listen"][0].rpartition("/")[2], "4002"]
    assert params["grpc_port"] == 4002
    assert f"P2PNET_DATA_DIR={last['VOLUME']}" in last["ENV"]
    assert f"docker run -d --stop-timeout {SERVICE_STOP_S} " in text
    ignored = (ROOT / ".dockerignore").read_text().splitlines()
    for needed in ("p2pnet", "proto", "setup.py", "bootstrap_peers.txt", "constraints.txt"):
        assert (ROOT / needed).exists()
        assert needed not in ignored


def test_five_nodes_share_a_bucket(services: dict[str, Any]) -> None:
    nodes = [service for service in services.values() if service.get("image") == "p2pnet"]
    assert sum(service.get("deploy", {}).get("replicas", 1) for service in nodes) == 5
    store = services["s3"]
    for container in nodes:
        url = node(container["command"]).params["state_url"]
        check_state(url)
        assert container["stop_grace_period"] == f"{SERVICE_STOP_S}s"
        assert f"create -name {urlsplit(url).netloc}'" in store["healthcheck"]["test"]
        assert urlsplit(container["environment"]["AWS_ENDPOINT_URL"]).hostname in services
        assert store["environment"].items() < container["environment"].items()
        assert all("healthcheck" in services[name] for name in container["depends_on"])


def test_first_node_writes_the_bootstrap_file(
    services: dict[str, Any], shared_swarm: Swarm, tmp_path: Path
) -> None:
    (source,) = node(services["others"]["command"]).params["bootstrap"]
    check = services["first"]["healthcheck"]["test"].replace("$$", "$")
    assert source.replace("/first/", "/data/") in check
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = environment(tmp_path, P2PNET_DATA_DIR=str(shared_swarm.nodes[0].data_dir), PATH=path)
    check = check.replace("/data/", f"{tmp_path}/")
    subprocess.run(["sh", "-c", check], env=env, check=True, timeout=60)
    link = read_all([str(tmp_path / Path(source).name)]).swarm_link()
    assert link.written() == shared_swarm.nodes[0].link
