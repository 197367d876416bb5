"""Checks those flags of `join` that a plain node lacks, so that it need not load this."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import click
from click.core import ParameterSource

from p2pnet.bootstrap.link import Link
from p2pnet.errors import UsageError
from p2pnet.node.node_config import NO_STATE_URL, NodeConfig

logger = logging.getLogger(__name__)


def check_combinations(config: NodeConfig) -> None:
    """Rejects values of --announce, --state and --allow-origin that would only fail later."""
    if config.announce and not config.grpc_port:
        raise UsageError("--announce needs --grpc-port, the gRPC port at the announced address")
    if config.state_url:
        from p2pnet.storage.blob_store import check_state

        check_state(config.state_url)
        if config.state_url.startswith("file:") and _is_in_home(config.state_url):
            logger.warning(
                "all members can read the URL %s, and the user name in it: to keep that private, "
                "give --state a directory outside your home", config.state_url,
            )  # fmt: skip
    source = click.get_current_context().get_parameter_source("origins")
    if config.api_origins and not config.api and source is not ParameterSource.ENVIRONMENT:
        raise UsageError("--allow-origin is for the HTTP API: add --api")


def _is_in_home(url: str) -> bool:
    from p2pnet.net.object_store import path_of

    return Path(os.path.expanduser("~")) in path_of(url).parents[:-1]


def check_member(config: NodeConfig, link: Link) -> None:
    """Rejects the flags that contradict a community's link."""
    if config.service not in ("", link.community_id):
        raise UsageError("a member works only for its community, so it cannot have --service too")
    if config.state_url:
        raise UsageError(NO_STATE_URL)
