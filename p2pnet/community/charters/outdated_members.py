"""Finds the members whose version is too old for a decision of the governors."""

from __future__ import annotations

import logging
from collections.abc import Container

from p2pnet.base.versions import TRAINING_VERSION_OF_0_5
from p2pnet.client.session import Session
from p2pnet.client.training_version import named_peers
from p2pnet.errors import UsageError

logger = logging.getLogger(__name__)


async def outdated_members(session: Session) -> list[str]:
    """The nodes before version 0.4, which cannot read an inherited job or `sample_registered`."""
    nodes = [each for each in await session.present_member_records() if each.grpc_targets]
    return [each.peer_id for each in nodes if not each.capabilities.inherits_jobs]


async def unable_to_hand_over(session: Session, nodes: Container[str]) -> list[str]:
    """Those of these nodes before version 0.5, which neither give nor take seats and bans."""
    return [
        each.peer_id
        for each in await session.present_member_records()
        if each.peer_id in nodes and each.capabilities.training_version < TRAINING_VERSION_OF_0_5
    ]


async def warn_before_move(session: Session) -> None:
    """Tells a signer what a change of the trusted nodes loses because of `outdated_members`."""
    if outdated := await outdated_members(session):
        logger.warning(
            "%s must update p2pnet: until then, networks move without their jobs' earlier scores "
            "and the weights of --keep, and a dpo job goes on only without those machines",
            named_peers(outdated),
        )


async def check_before_sampling(session: Session, trusted: Container[str]) -> None:
    """Raises UsageError if a trusted node could not read a charter with `sample_registered`.

    Other members cause only a warning, or any stranger could prevent the decision.
    """
    outdated = await outdated_members(session)
    if needed := [peer for peer in outdated if peer in trusted]:
        raise UsageError(
            "registered machines need p2pnet 0.4 on all trusted nodes: update it on "
            f"{named_peers(needed)}"
        )
    if outdated:
        logger.warning(
            "%s must update p2pnet: versions before 0.4 cannot take part in a community that "
            "samples registered machines",
            named_peers(outdated),
        )
