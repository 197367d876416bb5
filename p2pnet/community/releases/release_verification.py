"""Says how the training of a community's release was verified. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from p2pnet.base.text import counted
from p2pnet.community.migration.succession import manifest_of
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import SOME
from p2pnet.log.history import History
from p2pnet.records.community import Community
from p2pnet.records.release_numbers import NumberedRelease
from p2pnet.records.service import Service
from p2pnet.v1 import records_pb2

_SAMPLING_CAVEAT = "Sampling does not stop a careful backdoor."


def release_verification(
    found: NumberedRelease, trained: History | None, versions: Sequence[Service]
) -> dict[str, Any] | None:
    """The key `verification` of `p2pnet releases --json`; None if nothing can be said.

    Args:
        trained: the earliest known log of the network that was trained.
        versions: the charter's, newest first.
    """
    if trained is None or trained.genesis is None or not found.release.step:
        return None
    manifest, genesis = manifest_of(trained), trained.genesis
    if not manifest.community:
        return None
    # A network that has moved was trained before its manifest was made.
    began_ms = 0 if manifest.predecessors else manifest.created_at_ms
    terms = _terms_in_force(versions, began_ms, found.decision.version)
    unverified: int | None = found.release.unverified_updates
    if not from_json(genesis.graph).rounds:
        method = "trusted"
        text = "Only trusted nodes and hosts with a governor's credential trained it."
    elif any(each.check == SOME for each in terms):
        method, unverified = "auto", None
        text = f"Only a sample of volunteers' updates had to be replayed. {_SAMPLING_CAVEAT}"
    elif unverified:
        method = "registered"
        text = (
            f"It contains {counted(unverified, 'update')} of registered machines that nobody "
            f"replayed. All other updates of volunteers were replayed. {_SAMPLING_CAVEAT}"
        )
    else:
        method = "all"
        text = "Every update of a volunteer was replayed by another machine."
    if genesis.step and not manifest.predecessors:
        text += f" This does not cover the training up to step {genesis.step}, before its fork."
    return {"method": method, "unverified_updates": unverified, "text": text}


def _terms_in_force(
    versions: Sequence[Service], from_ms: int, until_ms: int
) -> Iterator[records_pb2.Community]:
    """The community's terms that may have been in force at any time of a period."""
    for version in versions:
        community = Community.of(version)
        if community is None or version.charter is None or version.version > until_ms:
            continue
        yield community.terms
        # A version is dated by its proposal. Further signatures may have come until it lapsed.
        has_waited = len(version.signers) > 1
        decided_by_ms = version.charter.lapses_at_ms if has_waited else version.version
        if decided_by_ms <= from_ms:
            return
