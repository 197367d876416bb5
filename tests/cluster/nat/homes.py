"""Real nodes on the hosts of a virtual internet, some of them behind NAT."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from swarm import (
    CLI_S,
    COMMAND,
    Process,
    Result,
    cached_speed_measurement,
    environment,
    preloaded_fork_server,
    run,
)

from p2pnet.demo.virtual_internet import Internet
from p2pnet.node.event_bus import read_lines
from p2pnet.node.hardware import CACHE_NAME


class Homes:
    """Nodes on hosts of an `Internet`."""

    def __init__(self, internet: Internet, directory: Path) -> None:
        self.internet, self.directory = internet, directory
        self.env = environment(directory)
        self.processes: dict[str, Process] = {}
        self.peer_ids: dict[str, str] = {}
        self.bootstrap = ""
        self.program: tuple[str, ...] = COMMAND  # that nodes run

    def join(self, host: str, *options: str) -> dict[str, Any]:
        """Starts a node, and returns its `ready` event."""
        options += ("--bootstrap", self.bootstrap) if self.bootstrap else ()
        data_dir = self.directory / host
        data_dir.mkdir(mode=0o700, exist_ok=True)
        (data_dir / CACHE_NAME).write_bytes(cached_speed_measurement())
        command = [*self.program, "join", "--data-dir", str(data_dir), "--until-eof"]
        command += ["--json", "--device", "cpu", *options]
        process = Process(
            self.internet.command(host, *command),
            self.env,
            self.directory / f"{host}.log",
            preloaded_fork_server(),
        )
        self.processes[host] = process
        ready = process.next_event("ready")
        self.peer_ids[host] = ready["peer_id"]
        return ready

    def cli(self, host: str, *args: str, timeout_s: float = CLI_S) -> Result:
        command = [*COMMAND, *args, "--json", "--data-dir", str(self.directory / host)]
        return run(
            self.internet.command(host, *command),
            self.env,
            timeout_s,
            server=preloaded_fork_server(),
        )

    def reach(self, seen_from: str) -> dict[str, Any]:
        """Each node's reachability, by host."""
        found = {row["peer_id"]: row["capabilities"] for row in self.cli(seen_from, "members").json}
        return {
            host: found.get(peer_id, {}).get("reach") for host, peer_id in self.peer_ids.items()
        }

    def routes(self) -> set[tuple[str, str, str]]:
        """The direct routes that calls between hosts have used so far."""
        hosts = {peer_id: host for host, peer_id in self.peer_ids.items()}
        found = set()
        for host in hosts.values():
            for line in read_lines(self.directory / host / "events.jsonl"):
                if (event := json.loads(line))["event"] == "way" and event["how"] != "relayed":
                    found.add((host, hosts[event["peer"]], event["how"]))
        return found

    def end(self) -> None:
        for process in self.processes.values():
            process.end()
