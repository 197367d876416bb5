"""The output of `p2pnet join`."""

from __future__ import annotations

import json
import logging
import shlex
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnet.base.keys import short
from p2pnet.base.text import counted, printable
from p2pnet.base.units import AUTO_DEVICE, CPU
from p2pnet.bootstrap.link import ADDRS_CHOSEN, Link, SwarmLink
from p2pnet.cli import still_working
from p2pnet.cli.node.join_flags import JoinFlags
from p2pnet.cli.node.status_rows import LiveView
from p2pnet.cli.options import Debug
from p2pnet.cli.output import print_result
from p2pnet.cli.terminal import print_last
from p2pnet.errors import P2PNetError
from p2pnet.net.multiaddr import is_loopback, is_private, parse
from p2pnet.node.hardware import offered_cores
from p2pnet.node.node_config import NodeConfig, NodeInfo, NodeListener
from p2pnet.node.torch_check import has_torch, why_cannot_compute
from p2pnet.records.policy import Policy
from p2pnet.records.swarm_key import LACKS_LINK

logger = logging.getLogger(__name__)

REPORT_END_S = 2.0
NAMES_SHOWN = 20
_BY_INVITATION = "A governor's `p2pnet invite` makes a link with the current addresses."
_BY_NEW_LINK = "Others cannot join through this node until it has the swarm's new link."


class JoinOutput(NodeListener):
    """Prints what the node does, as sentences or JSON.

    Args:
        log_event: called with each event's name and its line of JSON.

    Attributes:
        live: the status rows.
        closed: set once the node has left; threads that report on it then end.
    """

    def __init__(
        self,
        config: NodeConfig,
        flags: JoinFlags,
        as_json: bool,
        log_event: Callable[[str, str], None] | None,
    ) -> None:
        from p2pnet.cli.node.live_view import live_view

        self._config, self._flags, self._as_json = config, flags, as_json
        self._log_event = log_event
        self._invitation: Sequence[str] = ()
        self._service_link: Link | None = None  # of a community that --service has joined
        self._swarm_link: SwarmLink | None = None
        self._has_private_charter = False  # at the start
        self._lacks_link = False
        self.closed = threading.Event()
        self._reporting = threading.Thread(target=self._report, name="p2pnet-report", daemon=True)
        self._held: list[Callable[[], None]] | None = []  # None once the node is ready
        is_live = sys.stdout.isatty() and not (as_json or Debug.on)
        self.live: LiveView = live_view(sys.stdout) if is_live else LiveView()

    def ready(self, info: NodeInfo) -> None:
        """See `NodeListener`. Saves the flags only now, when they have proved to work."""
        still_working.stop()
        self._swarm_link, self._lacks_link = info.swarm_link, info.lacks_link
        if info.lacks_link:
            logger.warning(LACKS_LINK)
        self._has_private_charter = bool(info.policy.community_id) and info.policy.is_private
        self._flags.remember(info.service["id"] if info.service else "")
        self.live.begin(info.socket, info.peer_id)
        print_result(self._ready_row(info), self._as_json, self._introduction(info))
        held, self._held = self._held or [], None
        for show in held:
            show()

    def _after_ready(self, row: dict[str, Any], lines: list[str]) -> None:
        """Prints news that may come while the node starts; `ready` must be the first line."""
        show = partial(print_result, row, self._as_json, lines)
        if self._held is None:
            show()
        else:
            self._held.append(show)

    def neighbour_joined(self, peer_id: str) -> None:
        text = f"Joined PNode {short(peer_id)}, which is on the local network."
        print_result({"event": "joined", "peer_id": peer_id}, self._as_json, text)

    def charter_found(self, community_id: str) -> None:
        """See `NodeListener`. Asks the node on a thread, as any command would."""
        from p2pnet.cli.community.community import introduce

        if self._service_link is None and not self._as_json:
            self._reporting.start()
        if self._service_link is None:
            threading.Thread(target=self._licenses, name="p2pnet-licences", daemon=True).start()
        self._service_link = Link(community_id)

        def show_introduction() -> None:
            try:
                row, lines = introduce(self._config.data_dir)
            except P2PNetError as error:
                logger.info("could not describe the community: %s", error)
                return
            if not self.closed.is_set():
                print_result({"event": "community", **row}, self._as_json, lines)

        threading.Thread(target=show_introduction, name="p2pnet-introduction", daemon=True).start()

    def _report(self) -> None:
        from p2pnet.cli.node.community_report import report

        try:
            report(self._config.data_dir, self.live, self.print_line, self.closed)
        except P2PNetError as error:
            logger.info("could not follow the community: %s", error)

    def _licenses(self) -> None:
        from p2pnet.cli.node.license_report import report_licenses

        if self._config.memory_bytes != 0 and has_torch():  # other nodes get no weights
            report_licenses(self._config.data_dir, self.closed)

    def print_line(self, text: str) -> None:
        if not self.closed.is_set():
            print_last(printable(text))

    def community_link_changed(self, link: Link) -> None:
        self._flags.remember_community(link)
        self._swarm_link, self._lacks_link = None, False

    def swarm_link_changed(self, link: SwarmLink | None) -> None:
        """See `NodeListener`. Before the node is ready, no link has been printed."""
        if self._held is not None:
            return
        self._swarm_link, self._lacks_link = link, link is None
        if link is None:
            logger.warning(LACKS_LINK)
        else:
            lines = ["The swarm's link has changed.", *self._own_invitation(link.hints)]
            print_result({"event": "link", "link": link.written()}, self._as_json, lines)

    def seat_changed(self, state: str, text: str) -> None:
        print_result({"event": "seat", "state": state, "text": text}, self._as_json, text)

    def addrs_changed(self, addrs: Sequence[str]) -> None:
        heading, *commands = self._own_invitation(addrs)
        text = f"This machine's addresses have changed. {heading}"
        row = {"event": "moved", "addrs": list(addrs), "link": self._link(addrs)}
        self._after_ready(row, [text, *commands])

    def reachability_changed(
        self, text: str, relays: Sequence[str], invitation: Sequence[str]
    ) -> None:
        lines = [text]
        if self._link(invitation) and set(invitation) != set(self._invitation):
            commands = ["From anywhere, others can join with:", *self._commands(invitation)]
            lines += [_BY_INVITATION] if self._needs_seat else commands
        self._invitation = invitation
        if relays or not self._as_json:
            row = {"event": "relayed", "relays": list(relays), "invitation": list(invitation)}
            self._after_ready(row | {"link": self._link(invitation)}, lines)

    def pause_changed(self, reason: str) -> None:
        row, text = {"event": "resumed"}, "Hosting again."
        if reason:
            row = {"event": "paused", "reason": reason}
            text = f"Paused: {reason}. `p2pnet resume` overrides this."
        print_last(json.dumps(row) if self._as_json else text)

    def event(self, name: str, line: str) -> None:
        if self._log_event is not None:
            self._log_event(name, line)

    def close(self) -> None:
        """Prints nothing further, since the node has left."""
        self.closed.set()
        if self._reporting.is_alive():
            self._reporting.join(REPORT_END_S)
        self.live.close()

    def _ready_row(self, info: NodeInfo) -> dict[str, Any]:
        dashboard = info.urls.get("dashboard")
        return {
            "event": "ready",
            "peer_id": info.peer_id,
            "name": self._config.name,
            "link": self._link(info.addrs),
            "addrs": list(info.addrs),
            "grpc": info.grpc,
            "data_dir": info.data_dir,
            "new_network": info.starts_new_network,
            "device": info.device,
            "public": not info.policy.is_private and not info.policy.awaits_charter,
            "service": info.service,
            "community": _community_row(info.policy),
            "api": info.urls.get("api"),
            "dashboard": dashboard,
            "metrics": dashboard and f"{dashboard}/metrics",
            "remembered": self._flags.recalled,
        }

    def _introduction(self, info: NodeInfo) -> Iterator[str]:
        name = self._config.name and f"{self._config.name} "
        yield f"This machine is PNode {info.peer_id} ({name}{short(info.peer_id)})."
        yield from self._flags.notes()
        if info.starts_new_network:
            yield "There are no bootstrap peers, so this is the first node of a new swarm."
        if info.device != CPU:
            yield f"It computes on {info.device}."
            if self._config.device == AUTO_DEVICE:
                yield "It uses the CPU where that is faster, or the GPU cannot do the work."
        elif not why_cannot_compute() and self._config.memory_bytes != 0:
            cores = offered_cores(self._config.cpus)
            yield f"It computes on {f'up to {cores} cores' if cores > 1 else 'one core'}."
        if why := why_cannot_compute():
            yield f"It hosts nothing, since {why}."
        elif info.service is not None and not info.policy.community_id:
            yield _scope(info.service)
        if self._config.keeps_awake:
            when = "" if self._config.stays_awake_without_work else " while it is needed"
            yield f"On mains power it stays awake{when}; --allow-sleep turns that off."
        if not info.policy.community_id:
            yield from _who_gets_what(info)
            yield from self._own_invitation(info.addrs)
        elif info.policy.awaits_charter:
            yield f"It has not reached the community {info.policy.name} yet, and hosts nothing."
        else:
            yield f"It is a member of the community {info.policy.name}, and works only for that."
        if info.starts_new_network and _are_local(info.addrs):
            is_mapping = self._config.maps_ports and not info.policy.is_private
            unless = ", if the router opens none by itself" if is_mapping else ""
            yield (
                "For others to join from anywhere, forward two ports to this machine and give "
                f"--announce{unless}: see `p2pnet join --help-all`."
            )
        if api := info.urls.get("api"):
            yield f"Chat at {api}, or give programs the base URL {api}/v1"
        if chat := info.urls.get("chat"):
            yield f"To correct replies, open this address, and do not share it: {chat}"
        if dashboard := info.urls.get("controls"):
            yield f"Chat and dashboard, for you only: {dashboard}"
        yield "`p2pnet members` lists the swarm. Ctrl-C leaves it."

    def _own_invitation(self, addrs: Sequence[str]) -> list[str]:
        if self._needs_seat:
            return [_BY_INVITATION]
        if self._lacks_link:
            return [_BY_NEW_LINK]
        where = "On this local network, others" if _are_local(addrs) else "Others"
        return [f"{where} can join with:", *self._commands(addrs)]

    def _commands(self, addrs: Sequence[str]) -> list[str]:
        choices = [["--bootstrap", addr] for addr in addrs]
        if link := self._written_link(addrs):
            choices = [[link]]
        return [
            f"    p2pnet join {shlex.join(arguments + self._config.join_flags)}"
            for arguments in choices
        ]

    def _written_link(self, addrs: Sequence[str]) -> str:
        """The link of its community or private swarm with these addresses; "" if it has none."""
        hints = tuple(addrs[:ADDRS_CHOSEN])
        if link := self._flags.link or self._service_link:
            return str(replace(link, hints=(*link.names, *hints)))
        return "" if self._swarm_link is None else replace(self._swarm_link, hints=hints).written()

    def _link(self, addrs: Sequence[str]) -> str | None:
        """What admits another machine at these addresses, for JSON."""
        if not addrs or self._needs_seat or self._lacks_link:
            return None
        return self._written_link(addrs) or addrs[0]

    @property
    def _needs_seat(self) -> bool:
        """Whether it is in a private community, to which no link that it has admits others."""
        link = self._flags.link
        return self._has_private_charter or (link is not None and link.is_private)


def _who_gets_what(info: NodeInfo) -> Iterator[str]:
    if not info.policy.is_private:
        yield (
            "This swarm is public: strangers can use this machine, see its name and address, run "
            "your networks, and see the weights and data that they host for you, but not train or "
            "export your new networks."
        )
    elif info.swarm_link is not None:
        yield "This swarm is private: whoever has its link can read its data and models."
    if known := info.known_members:
        names = ", ".join([*known[:NAMES_SHOWN], *(["..."] if known[NAMES_SHOWN:] else [])])
        yield (
            f"It also admits the {counted(len(known), 'member')} that it knew before swarms had "
            f"links ({printable(names)}); `p2pnet invite --replace` ends that."
        )


def _are_local(addrs: Sequence[str]) -> bool:
    """Whether these addresses are all private, but not all loopback, which needs no explanation."""
    hosts = [parse(addr).host for addr in addrs]
    return all(map(is_private, hosts)) and not all(map(is_loopback, hosts))


def _community_row(policy: Policy) -> dict[str, str | None] | None:
    name = None if policy.charter is None else policy.name
    return {"charter": policy.community_id, "name": name} if policy.community_id else None


def _scope(service: Mapping[str, Any]) -> str:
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
