"""Scores a proposed release and the current one on the same held-out data."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.base.waits import waiting
from p2pnet.client.inspection.explain import history_of
from p2pnet.client.network_handle import Connected
from p2pnet.client.releases import find_release
from p2pnet.client.session import Session
from p2pnet.client.training.data_sources import MEM_SCHEME, TrainingData, opened
from p2pnet.errors import ForgedError, NotFoundError, RemoteError, UsageError
from p2pnet.features.governance.charter_actions import Governed
from p2pnet.log.scores import jobs_before
from p2pnet.records.policy import OPEN_SWARM
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

NO_DATA = "neither was trained with --validate; name held-out data with --validate DATA"


async def compare(
    client: Connected, state: Governed, candidate: Release, refs: Sequence[str]
) -> dict[str, Any] | None:
    """Returns the `comparison` of `p2pnet propose --json`; None if there is nothing to compare.

    Without `refs` it uses the validation data of the candidate's job, or else of the current
    release's. A failure is only reported then, since a broken release must stay replaceable.

    Raises:
        UsageError, RemoteError: the candidate cannot be evaluated on `refs`.
        ForgedError: its weights are not the proposed ones.
    """
    current = state.release
    if not refs and (current is None or state.community is None):
        return None
    row: dict[str, Any] = dict.fromkeys(("data", "samples", "candidate", "current", "worse"))
    try:
        if refs:
            data, row["data"] = await opened(list(refs), held_out=True), " + ".join(refs)
        else:
            assert current is not None
            data, row["data"] = await _validation_data(client.session, (candidate, current))
        new = await _evaluate(client, state, candidate, data)
    except (UsageError, RemoteError) as error:
        if refs or isinstance(error, ForgedError):
            raise
        return row | {"problem": str(error)}
    row |= {"samples": new["samples"], "candidate": _score(candidate, new), "problem": None}
    if current is None:
        return row
    try:
        old = await _evaluate(client, state, current, data)
    except (UsageError, RemoteError) as error:
        return row | {"problem": f"{current.name} cannot be evaluated: {error}"}
    row["current"] = _score(current, old)
    if old["answers"] != new["answers"]:
        return row | {"problem": "they divide the data into different tokens"}
    return row | {"worse": not new["loss"] <= old["loss"]}  # also if it is NaN


def warn_if_worse(comparison: dict[str, Any]) -> None:
    """What the Python API does with a comparison by default."""
    if comparison["worse"]:
        new, old = comparison["candidate"], comparison["current"]
        logger.warning(
            "%s is worse than the current release %s: its loss is %.4f instead of %.4f",
            new["name"], old["name"], new["loss"], old["loss"],
        )  # fmt: skip


async def _validation_data(
    session: Session, releases: Sequence[Release]
) -> tuple[TrainingData, str]:
    """The first validation data that the jobs of these releases had, and a phrase for it."""
    for release in releases:
        if (trained := await session.look_up(release.of, ended=True)) is None:
            continue
        jobs = jobs_before(await history_of(session, trained), release.step)
        if found := [job.validation for job in jobs if job.validation]:
            return TrainingData(MEM_SCHEME + found[-1]), f"the validation data of {trained.name}"
    raise NotFoundError(NO_DATA)


async def _evaluate(
    client: Connected, state: Governed, release: Release, data: TrainingData
) -> dict[str, Any]:
    found = await find_release(client.session, release, state.community or OPEN_SWARM)
    if found is None:
        raise NotFoundError(f"no online peer has the release {release.name}")
    with waiting(f"the score of {release.name} on held-out data"):
        return await AsyncNetwork(client, replace(found, release=release)).evaluate(data)


def _score(release: Release, found: dict[str, Any]) -> dict[str, Any]:
    return {"name": release.name} | {key: found[key] for key in ("step", "loss", "accuracy")}
