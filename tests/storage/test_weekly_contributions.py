"""A year of weekly contributions, each replacing its owner's last, stays within every limit."""

import pytest
from communities import FOUNDED_MS, amended, new_community
from memory_wire import keypair_of

from p2pnet.records.datasets import sign_dataset
from p2pnet.storage import contributions
from p2pnet.v1.records_pb2 import Column, Dataset

WEEK_MS = 7 * 86400 * 1000
WEEKLY_BYTES = 20 << 10  # about 40 corrections


@pytest.mark.more
def test_fifty_members_behind_one_address_contribute_for_a_year():
    community = new_community([keypair_of("a").peer_id])
    members, stored = [keypair_of(f"member {number}") for number in range(50)], []
    for week in range(1, 53):
        now_ms = FOUNDED_MS + week * WEEK_MS
        stored = [row for row in stored if not 0 < contributions.deleted_at_ms(row[0]) <= now_ms]
        pending = contributions.pending(community, [status for status, _ in stored])
        for member in members:
            about = Dataset(
                name="chat", created_at_ms=now_ms, size_bytes=week * WEEKLY_BYTES, samples=1,
                shard_samples=1, shards=[bytes(32)], columns=[Column(dtype="uint8")] * 2,
            )  # fmt: skip
            dataset = sign_dataset(member, about)
            status = contributions.new_status(community, dataset, "the lab", now_ms)
            assert not contributions.why_over_member_limit(community, pending, status)
            assert not contributions.why_over_total(pending, status, 4 << 30)
            pending.append(status)
            stored.append((status, dataset))
        community = amended(community, datasets=tuple(it.dataset_id for it in pending[-50:]))
        for status, dataset in stored:
            contributions.review(community, status, dataset, now_ms)
    assert (len(community.mix), len(stored)) == (50, 300)
