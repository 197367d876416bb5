"""Moves a running node into a community, as Ctrl-C and `p2pnet join LINK` would.

A role calls `restart_as_member`, and `join` then runs the node again in the same process. Only a
restart ends every connection to the former swarm; see `former_swarm`.
"""

from __future__ import annotations

from dataclasses import replace
from urllib.parse import urlsplit

from p2pnet.bootstrap import sources
from p2pnet.bootstrap.link import Link, is_link, parse_link
from p2pnet.cli.node.flag_checks import check_member
from p2pnet.cli.node.former_swarm import check_nothing_exposed, leave_former_swarm
from p2pnet.cli.node.invitation import accept_invitation
from p2pnet.cli.node.join_flags import JoinFlags
from p2pnet.errors import MalformedError, UsageError, reraised
from p2pnet.node.context import NodeContext
from p2pnet.node.node_config import NodeConfig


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
            f"this machine is a member of {policy.name} already: to change over, first run "
            "`p2pnet community leave`"
        )
    check_member(config, link)
    check_nothing_exposed(node.directory, link)
    peers = sources.read_all([str(link)])
    if node.stop.is_set():
        raise UsageError("the node is stopping: try again when it runs")
    node.next_config = replace(
        config,
        name=name or config.name,
        community=link,
        bootstrap=peers.addrs,
        bootstrap_sources=tuple(sources.durable([str(link)], peers)),
        bootstrap_unread=bool(peers.remote),
        hivemind_swarms=(),
        public=False,
        lan=False,
        joins_lan=False,
        # Open pages need the same ports, even if those were picked freely.
        api=urlsplit(node.urls.get("api", "")).netloc,
        dashboard=urlsplit(node.urls.get("dashboard", "")).netloc,
    )
    node.trio_token.run_sync_soon(node.stop.set)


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


def prepare_restart(config: NodeConfig, flags: JoinFlags) -> None:
    """Prepares the stopped node's data dir and flags for `config`; raises as `join` does."""
    assert config.community is not None
    flags.replace_community(config.community, config.name)
    if config.community.secret:
        accept_invitation(config.data_dir, config.community, may_be_running=False)
    if flags.changes_community:
        leave_former_swarm(config)
