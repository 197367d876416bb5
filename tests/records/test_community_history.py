"""A removed trusted node hands over only until the move is finished, and for a limited time."""

from __future__ import annotations

from communities import FOUNDED_MS, amended, new_community
from dht_samples import keypair

from p2pnet.records.charter import LAPSE_MS
from p2pnet.records.community_history import HANDOVER_MS, CommunityHistory


def test_who_is_handing_over() -> None:
    nodes = first, second, third, _ = [keypair(number).peer_id for number in range(4)]
    versions = [new_community([first])]
    for old, new in ((first, second), (second, third)):
        versions.insert(0, amended(versions[0], trust=(new,), distrust=(old,)))
    history = CommunityHistory(versions[0].community_id, [each.charter for each in versions])

    def handing_over(moved_to: int, now_ms: int = FOUNDED_MS) -> list[str]:
        return [node for node in nodes if history.is_handing_over(node, moved_to, now_ms)]

    assert [handing_over(moved_to) for moved_to in range(3)] == [[first, second], [second], []]
    assert handing_over(0, FOUNDED_MS + LAPSE_MS + HANDOVER_MS + 10) == []
