"""Describes a community's releases, proposals and governors, for the dashboard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.client.session import Session
from p2pnet.client.signed_lists import find_all
from p2pnet.features.governance import charters
from p2pnet.features.governance.community_proposals import directory_of
from p2pnet.records.charter import release_shown
from p2pnet.records.community import Community
from p2pnet.records.release_numbers import NumberedRelease, numbered
from p2pnet.records.service import Service


async def overview(session: Session, community_id: str) -> dict[str, Any]:
    """Returns {"releases", "proposals", "governors", "trusted", "threshold"}.

    `releases` are as from `releases_json`, and `proposals` as `p2pnet proposals` prints them.
    `governors` and `trusted` have {"peer_id", "name"}; a name may be "".

    Raises:
        NotFoundError: no online peer knows the charter.
    """
    lists, state = await charters.find_charter(session, community_id)
    last = charters.current_version(state)
    community = Community.of(last) or Community(community_id, last)
    names = (await directory_of(session, community)).names()

    def named(ids: Sequence[str]) -> list[dict[str, str]]:
        return [{"peer_id": each, "name": names.get(each, "")} for each in ids]

    return {
        "releases": releases_json(await find_all(session, lists, last)),
        "proposals": charters.proposals_json(state),
        "governors": named(community.governors),
        "trusted": named(community.trusted),
        "threshold": last.threshold,
    }


def releases_json(versions: Sequence[Service]) -> list[dict[str, Any]]:
    """Lists the releases in a charter's versions, both newest first; raises like `numbered`.

    Each is as in `p2pnet charter show`, with its `number`, whether it is `current`, and the
    `proposed_at_ms` and `why` of its first decision.
    """
    return list(map(release_json, reversed(numbered(versions))))


def release_json(found: NumberedRelease) -> dict[str, Any]:
    """One item of `releases_json`."""
    assert found.decision.charter is not None
    decided = {"proposed_at_ms": found.decision.version, "why": found.decision.charter.why}
    numbers = {"number": found.number, "current": found.is_current}
    return numbers | release_shown(found.release) | decided
