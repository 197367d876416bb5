"""Restarts a running node for its dashboard: in a community, outside one, or with other limits.

A role asks for that, and `join` then runs the node again in the same process. Only a restart ends
every connection to the former swarm; see `former_swarm`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from urllib.parse import urlsplit

from p2pnet.bootstrap import sources
from p2pnet.bootstrap.link import Link, is_link, parse_link
from p2pnet.cli.node.flag_checks import check_member
from p2pnet.cli.node.former_swarm import check_nothing_exposed, leave_former_swarm
from p2pnet.cli.node.invitation import accept_invitation
from p2pnet.cli.node.join_flags import JoinFlags
from p2pnet.cli.node.limits import with_limits
from p2pnet.cli.node.membership import Membership
from p2pnet.errors import MalformedError, UsageError, reraised
from p2pnet.node.context import NodeContext
from p2pnet.node.node_config import LimitFlag, NodeConfig


class Restarts:
    """The dashboard's `NodeSettings`. Its methods block, and are thread-safe.

    They raise UsageError if the node keeps running as it is.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    def join(self, invitation: str, name: str) -> None:
        restart_as_member(self._node, invitation, name)

    def limits(self) -> tuple[LimitFlag, ...]:
        return self._node.config.limit_flags

    def change_limits(self, texts: Mapping[str, str]) -> bool:
        config = with_limits(self._node.config, texts)
        if is_changed := config.limit_flags != self.limits():
            _restart(self._node, config)
        return is_changed

    def losses(self) -> list[str]:
        return list(_membership(self._node.config).losses(with_keys=False))

    def leave(self) -> None:
        config = self._node.config
        _membership(config)
        _restart(self._node, replace(_apart(config), community=None, service=""))


def _membership(config: NodeConfig) -> Membership:
    if (member := Membership.read(config.data_dir.expanduser().absolute())) is None:
        raise UsageError("this machine is not a member of a community")
    return member


def _apart(config: NodeConfig) -> NodeConfig:
    """`config` without its ways into a swarm."""
    return replace(
        config,
        bootstrap=(),
        bootstrap_sources=None,
        bootstrap_unread=False,
        hivemind_swarms=(),
        public=False,
        lan=False,
        joins_lan=False,
    )


def _as_member(config: NodeConfig, link: Link) -> NodeConfig:
    peers = sources.read_all([str(link)])
    return replace(
        _apart(config),
        community=link,
        bootstrap=peers.addrs,
        bootstrap_sources=tuple(sources.durable([str(link)], peers)),
        bootstrap_unread=bool(peers.remote),
    )


def _restart(node: NodeContext, config: NodeConfig) -> None:
    if node.stop.is_set():
        raise UsageError("the node is stopping: try again when it runs")
    # Open pages need the same ports, even if those were picked freely.
    api, dashboard = (urlsplit(node.urls.get(name, "")).netloc for name in ("api", "dashboard"))
    node.next_config = replace(config, api=api, dashboard=dashboard)
    node.trio_token.run_sync_soon(node.stop.set)


def restart_as_member(node: NodeContext, invitation: str, name: str) -> None:
    """Stops the node, unless it could not start as a member. Blocks, and is thread-safe.

    Args:
        invitation: a link, or a whole `join` command.
        name: the machine's new name; "" keeps it.

    Raises:
        UsageError: it cannot join, and keeps running.
    """
    config, policy = node.config, node.policy()
    link = _link_in(invitation, config)
    if policy.community_id not in ("", link.community_id) and not policy.awaits_charter:
        raise UsageError(
            f"this machine is a member of {policy.name} already: to change over, first leave "
            "that community"
        )
    check_member(config, link)
    check_nothing_exposed(node.directory, link)
    _restart(node, replace(_as_member(config, link), name=name or config.name))


def _link_in(invitation: str, config: NodeConfig) -> Link:
    words = invitation.split()
    start = next((at for at, word in enumerate(words) if is_link(word)), None)
    if start is None:
        raise UsageError("this has no link that begins with p2pnet://, so ask a member for one")
    text, dashes, rest = " ".join(words[start:]).partition(" --")
    with reraised(MalformedError, as_=UsageError):
        link = parse_link(text)
    flags = [word for word in (dashes + rest).split() if word != "--dashboard"]
    if any(word.startswith("--") for word in flags) and flags != config.join_flags:
        raise UsageError("this command has further flags: stop the node, and run it in a terminal")
    return link


def prepare_restart(before: NodeConfig, config: NodeConfig, flags: JoinFlags) -> NodeConfig:
    """Prepares the stopped node's data dir and flags for `config`; raises as `join` does.

    Returns the configuration to run with.
    """
    if config.limit_flags != before.limit_flags:
        flags.replace_limits(config.limit_flags)
        if flags.link is not None and config.community is None:  # it has founded one since
            return replace(_apart(config), community=flags.link, service="")
        return replace(config, community=flags.link)
    if config.community is None:
        member = _membership(config)
        member.mark_left()
        member.free()
        flags.await_link()
        leave_former_swarm(config)
        return config
    flags.replace_community(config.community, config.name)
    if config.community.secret:
        accept_invitation(config.data_dir, config.community, may_be_running=False)
    if flags.changes_community:
        leave_former_swarm(config)
    return config
