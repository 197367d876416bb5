"""Keeps training data from strangers' machines, unless its owner allows them.

A public swarm has no other machines, so there the data is refused. A community's job trains without
the volunteers that nobody has invited.
"""

from __future__ import annotations

import logging

from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.data.corpora import REFERENCE
from p2pnet.data.datasets import DIGITS_TEST, DIGITS_TRAIN
from p2pnet.errors import UsageError
from p2pnet.graph.swarm_defaults import is_public_swarm
from p2pnet.records.community import Community
from p2pnet.training.data.training_data import TrainingData

logger = logging.getLogger(__name__)

_HOW_TO_ALLOW = "--allow-strangers, in Python `Client(allow_strangers=True)`"


async def check_may_send(session: Session, data: object) -> None:
    """Raises UsageError if a public swarm would get data that its owner has not let it have."""
    if session.allows_strangers or not is_public_swarm(await session.policy()):
        return
    if isinstance(data, TrainingData):
        await data.locate(session)
        if all(part.stored_name or _is_built_in(part) for part, _ in data.parts):
            return
    raise UsageError(
        "this swarm is public, so strangers' machines would get this data, and could keep it: "
        f"use a private swarm, or agree with {_HOW_TO_ALLOW}"
    )


async def excludes_strangers(session: Session, data: TrainingData) -> bool:
    """Whether a community's job must do without uninvited volunteers. It tells the user why."""
    if session.allows_strangers or not isinstance(community := await session.policy(), Community):
        return False
    for part, _ in data.parts:
        if not (_is_built_in(part) or await _is_in_mix(session, community, part)):
            if not community.is_private:
                logger.warning(
                    "this job has data outside the training mix, so only trusted nodes and invited "
                    "machines get it: to let all volunteers train, use %s", _HOW_TO_ALLOW,
                )  # fmt: skip
            return True
    return False


def _is_built_in(data: TrainingData) -> bool:
    return data.ref in (DIGITS_TRAIN, DIGITS_TEST) or data.ref.startswith(REFERENCE)


async def _is_in_mix(session: Session, community: Community, data: TrainingData) -> bool:
    if data.stored_name is None:
        return False
    if data.stored_name in community.mix:
        return True
    dataset, _ = await datasets.existing(session, data.stored_name)
    return dataset.dataset_id in (await with_withdrawals(session, community)).mix
