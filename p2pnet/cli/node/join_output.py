"""What `p2pnet join` prints, and serves beside its node."""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pnet.base.keys import short
from p2pnet.base.units import CPU
from p2pnet.cli.options import Debug
from p2pnet.cli.output import print_result
from p2pnet.cli.terminal import print_last
from p2pnet.dht.wire import KAD_PROTOCOL
from p2pnet.log.jobs import OpenJob
from p2pnet.net.multiaddr import is_loopback, is_private, parse
from p2pnet.node.node_config import NodeConfig, NodeInfo, NodeListener

if TYPE_CHECKING:
    from p2pnet.cli.node.join_flags import JoinFlags
    from p2pnet.client.training.job_feeder import Feeder
    from p2pnet.features.dashboard.server import NodeDashboard
    from p2pnet.features.dashboard.terminal.live import LivePart
    from p2pnet.features.language.api.in_node import NodeApi


class JoinOutput(NodeListener):
    """Says what the node does, in sentences or JSON. Close it when the node has left.

    Args:
        api_address, dashboard_address: [HOST]:PORT to serve at; "": not at all. The ports are taken
            at once: an error should come before others join us.
        api_origins: from which browser programs may use the API.
        log_event: gets each event's name and its line of JSON.
    """

    def __init__(
        self,
        config: NodeConfig,
        flags: JoinFlags,
        *,
        as_json: bool,
        api_address: str,
        api_origins: Sequence[str],
        dashboard_address: str,
        log_event: Callable[[str, str], None] | None,
    ) -> None:
        data_dir = self._data_dir = config.data_dir
        self._config = config
        self._flags = flags
        self._as_json = as_json
        self._invitation: Sequence[str] = ()
        self._log_event = log_event
        self._live = None if as_json or Debug.on else _live()
        self._api = _api(api_address, api_origins, data_dir) if api_address else None
        self._dashboard = _dashboard(dashboard_address, data_dir) if dashboard_address else None
        self._feeder: Feeder | None = None

    def ready(self, info: NodeInfo) -> None:
        """See `NodeListener`. Flags with which a node has started are worth remembering."""
        self._flags.remember(info.service["id"] if info.service else "")
        if self._live is not None:
            self._live.begin(info.socket)
        if self._api is not None:
            self._api.begin()
        if self._dashboard is not None:
            self._dashboard.begin()
        self._print(self._ready_row(info), self._introduction(info))

    def neighbour_joined(self, peer_id: str) -> None:
        """See `NodeListener`."""
        text = f"Joined PNode {short(peer_id)}, which is on the local network."
        self._print({"event": "joined", "peer_id": peer_id}, text)

    def addrs_changed(self, addrs: Sequence[str]) -> None:
        """See `NodeListener`."""
        heading, *commands = self._own_invitation(addrs)
        text = f"This machine has other addresses now. {heading}"
        self._print({"event": "moved", "addrs": list(addrs)}, [text, *commands])

    def reach_changed(self, text: str, relays: Sequence[str], invitation: Sequence[str]) -> None:
        """See `NodeListener`."""
        lines = [text]
        if invitation and set(invitation) != set(self._invitation):
            lines += ["From anywhere, others can join with:", *self._commands(invitation)]
        self._invitation = invitation
        if relays or not self._as_json:
            row = {"event": "relayed", "relays": list(relays), "invitation": list(invitation)}
            self._print(row, lines)

    def lending_changed(self, why_not: str) -> None:
        """See `NodeListener`."""
        row, text = {"event": "resumed"}, "Lending again."
        if why_not:
            row = {"event": "paused", "reason": why_not}
            text = f"Paused: {why_not}. `p2pnet resume` lends anyway."
        print_last(json.dumps(row) if self._as_json else text)

    def jobs_changed(self, jobs: Sequence[OpenJob]) -> None:
        """See `NodeListener`. Loads what feeding takes once there is a job."""
        from p2pnet.base.datadir import DataDir
        from p2pnet.client.training.job_feeder import Feeder
        from p2pnet.net import identity

        if self._feeder is None:
            key = identity.load_or_create(self._data_dir.expanduser() / "identity")
            self._feeder = Feeder(DataDir(self._data_dir).socket(), key)
        self._feeder.feed(jobs)

    def event(self, name: str, line: str) -> None:
        """See `NodeListener`."""
        if self._log_event is not None:
            self._log_event(name, line)

    def leaving(self) -> None:
        """From now on, what is printed follows the live rows."""
        if self._live is not None:
            self._live.end()

    def close(self) -> None:
        """Ends what is beside the node."""
        for part in (self._live, self._feeder, self._api, self._dashboard):
            if part is not None:
                part.close()

    def _print(self, row: Mapping[str, Any], text: str | Iterable[str]) -> None:
        print_result(row, self._as_json, text)

    def _ready_row(self, info: NodeInfo) -> dict[str, Any]:
        dashboard = None if self._dashboard is None else self._dashboard.url
        return {
            "event": "ready",
            "peer_id": info.peer_id,
            "addrs": list(info.addrs),
            "grpc": info.grpc,
            "data_dir": info.data_dir,
            "new_network": info.starts_new_network,
            "device": info.device,
            "service": info.service,
            "api": None if self._api is None else self._api.url,
            "dashboard": dashboard,
            "metrics": dashboard and f"{dashboard}/metrics",
            "remembered": self._flags.recalled,
        }

    def _introduction(self, info: NodeInfo) -> Iterator[str]:
        yield f"This machine is PNode {info.peer_id} ({short(info.peer_id)})."
        yield from self._flags.notes()
        if info.starts_new_network:
            yield "There are no peers to start from, so this is the first node of a new swarm."
        if info.device != CPU:
            yield f"It computes on {info.device}."
        yield _scope(info.service)
        yield from self._own_invitation(info.addrs)
        if info.starts_new_network and _are_local(info.addrs):
            yield (
                "For others to join from anywhere, forward two ports to this machine and give "
                "--announce: see `p2pnet join --help`."
            )
        if self._api is not None:
            yield f"Chat at {self._api.url}, or give programs the base URL {self._api.url}/v1"
        if self._dashboard is not None:
            yield f"Watch the swarm at {self._dashboard.url}"
        yield "`p2pnet members` lists the swarm. Ctrl-C leaves it."

    def _own_invitation(self, addrs: Sequence[str]) -> list[str]:
        where = "On this local network, others" if _are_local(addrs) else "Others"
        return [f"{where} can join with:", *self._commands(addrs)]

    def _commands(self, addrs: Sequence[str]) -> list[str]:
        more = " --credential FILE" if self._config.authorities else ""
        if self._config.kad_protocol != KAD_PROTOCOL:
            more += f" --kad-protocol {shlex.quote(self._config.kad_protocol)}"
        return [f"    p2pnet join --bootstrap {addr}{more}" for addr in addrs]


def _are_local(addrs: Sequence[str]) -> bool:
    """Whether only a local network reaches these addresses; loopback speaks for itself."""
    hosts = [parse(addr).host for addr in addrs]
    return all(map(is_private, hosts)) and not all(map(is_loopback, hosts))


def _live() -> LivePart | None:
    """What a person sees at a terminal, below the messages."""
    from p2pnet.features.dashboard.terminal.live import LivePart, is_seen

    return LivePart(sys.stdout) if is_seen(sys.stdout) else None


def _api(address: str, origins: Sequence[str], data_dir: Path) -> NodeApi:
    from p2pnet.features.language.api.in_node import NodeApi
    from p2pnet.features.language.api.server import listen

    token = os.environ.get("P2PNET_API_TOKEN", "")
    return NodeApi(listen(address, token), token, data_dir, origins)


def _dashboard(address: str, data_dir: Path) -> NodeDashboard:
    from p2pnet.features.dashboard.server import NodeDashboard

    return NodeDashboard(address, data_dir)


def _scope(service: Mapping[str, Any] | None) -> str:
    if service is None:
        return "It hosts anybody's networks; --service limits it to those of one service."
    if not service["version"]:
        return (
            f"It serves only the service {service['id']}, and hosts nothing until it has found "
            "that service's manifest."
        )
    return (
        f"It serves only the service {service['name']} ({service['id']}), version "
        f"{service['version']}: {len(service['networks'])} networks, and all networks of "
        f"{len(service['owners'])} owners."
    )
