"""Keeps a community from building on weights that have learned withdrawn data."""

from __future__ import annotations

import shlex

from p2pnet.client.log_reading import history_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.withdrawals import withdrawals
from p2pnet.errors import UsageError
from p2pnet.log.provenance import derived_provenance, has_learned, provenance_of
from p2pnet.records.manifest import community_of
from p2pnet.v1.log_pb2 import Inheritance, Provenance


async def withdrawn_provenance(
    session: Session, network: NetworkInfo, step: int | None = None
) -> Provenance | None:
    """The provenance of weights that have learned withdrawn data; None for any others."""
    if not community_of(network.manifest) or not (withdrawn := await withdrawals(session)):
        return None
    provenance = provenance_of(await history_of(session, network), step)
    return provenance if has_learned(provenance, withdrawn) else None


async def check_not_withdrawn(
    session: Session, network: NetworkInfo, use: str, step: int | None = None
) -> None:
    """Raises UsageError if weights have learned withdrawn data. `use` is such as "released"."""
    if (provenance := await withdrawn_provenance(session, network, step)) is None:
        return
    advice = "train a new network, or `p2pnet revert` to a commit from before that data"
    if provenance.base:
        command = f"p2pnet train {shlex.quote(provenance.base)} --adapter r=8 --name NEW"
        advice = f"`{command}` starts without it"
    raise UsageError(
        f"{network.name} has learned data that was withdrawn, so it cannot be {use}: {advice}"
    )


async def inheritance_from(
    session: Session, network: NetworkInfo, use: str, step: int | None = None
) -> Inheritance | None:
    """What a network inherits that starts from another's weights; None outside a community.

    Raises like `check_not_withdrawn`.
    """
    if not community_of(network.manifest):
        return None
    await check_not_withdrawn(session, network, use, step)
    return Inheritance(provenance=derived_provenance(await history_of(session, network), step))
