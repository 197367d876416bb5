"""Who was trusted and who governed, from a charter's versions. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from p2pnet.records.community import Community
from p2pnet.records.service import Service

HANDOVER_MS = 7 * 86_400_000  # from the last day on which the decision could be signed


class CommunityHistory:
    """The known versions of a community's charter, given newest first; none from before a fork."""

    def __init__(self, community_id: str, versions: Iterable[Service]) -> None:
        found = filter(None, map(Community.of, versions))
        self._versions = [each for each in found if each.community_id == community_id]

    def trusted_by_generation(self) -> dict[int, tuple[str, ...]]:
        """The trusted nodes of each generation, the latest first."""
        return {each.generation: each.trusted for each in self._versions}

    def name_of(self, peer_id: str) -> str:
        """The last name of a trusted node, or else its id."""
        names = (each.names.get(peer_id) for each in self._versions)
        return next(filter(None, names), peer_id)

    def has_resigned(self, key: str) -> bool:
        """Whether a key's last term as a governor ended by its own proposal."""
        for after, before in pairwise(self._versions):
            if key in before.governors:
                return after.resigned == key
        return False

    def is_handing_over(self, peer_id: str, moved_to: int, now_ms: int) -> bool:
        """Whether a node was removed recently, and after the last move that was finished."""
        for after, before in pairwise(self._versions):
            if peer_id in before.trusted:
                assert after.charter is not None
                assert after.charter.charter is not None
                is_recent = now_ms < after.charter.charter.lapses_at_ms + HANDOVER_MS
                return is_recent and moved_to < after.generation
        return False
