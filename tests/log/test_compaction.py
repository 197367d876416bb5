"""Log compaction: what a checkpoint replaces, and how it is verified."""

from __future__ import annotations

import log_helpers as given
import pytest
from log_helpers import claimed
from random_log import GRAPHS, A, B, RandomLog, state_of

from p2pnet.base import keys
from p2pnet.errors import ForgedError, RemoteError
from p2pnet.log.credits import credits
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History, check_entry
from p2pnet.log.new_entries import new_checkpoint
from p2pnet.v1 import common_pb2


@pytest.mark.parametrize("keep", GRAPHS)
@pytest.mark.parametrize("seed", range(14))
@pytest.mark.medium
def test_reader_that_starts_from_a_checkpoint_reaches_the_same_state(seed: int, keep: int) -> None:
    life = RandomLog(seed, keep)
    whole = History(life.history.network_id)
    graph, shortened = GRAPHS[keep], 0
    for _ in range(12):
        for _ in range(life.rng.randint(1, 25)):
            life.grow()
        checkpoint = new_checkpoint(life.history, life.key, now_ms=0)
        if checkpoint is None:
            continue  # a commit was just undone
        before = state_of(life.history)[0]
        assert life.add(checkpoint)
        shortened += 1
        assert state_of(life.history)[0] == before
        parsed_entries = [parse_entry(signed) for signed in life.all]
        assert list(parsed_entries[-1].checkpoint.credits) == credits(parsed_entries[:-1], graph)
        kept = [parse_entry(signed) for signed in parsed_entries[-1].checkpoint.entries]
        assert credits([*kept, parsed_entries[-1]], graph) == credits(parsed_entries, graph)
        assert life.history.entries == [checkpoint]
        life.grow()
        # one starts from the checkpoint, the other from before it
        late, middle = History(whole.network_id), whole.copy()
        for reader in (late, middle):
            reader.extend(life.history.since(reader.next_slot))
            assert state_of(reader) == state_of(life.history)
        whole.extend(life.all[whole.next_slot - 1 :])
        assert state_of(whole) == state_of(life.history)
    assert shortened > 6
    assert len(life.history.entries[0].payload) < 12_000


def forged(history: History, checkpoint: common_pb2.Signed) -> list[tuple[str, common_pb2.Signed]]:
    """Checkpoints with something omitted or added."""

    def changed(change: str, signer: keys.KeyPair = A) -> tuple[str, common_pb2.Signed]:
        entry = parse_entry(checkpoint)
        kept = entry.checkpoint.entries
        if change == "another end":
            del kept[-1]
        elif change == "no beginning":
            del kept[0]
        elif change == "another order":
            kept.reverse()
        elif change == "other credits":
            entry.checkpoint.credits.add(peer_id=B.peer_id, steps=99)
        elif change == "another signature":
            kept[-1].signature = bytes(64)
        elif change == "itself":
            kept.append(checkpoint)
        payload = entry.SerializeToString(deterministic=True)
        return change, signer.sign(keys.LOG_ENTRY, payload)

    changes = ("another end", "no beginning", "another order", "other credits",
               "another signature", "itself")  # fmt: skip
    return [*map(changed, changes), changed("another signer", B)]


def test_checkpoint_that_contradicts_the_log_is_refused() -> None:
    history = claimed(A, commits=5)
    checkpoint = new_checkpoint(history, A, now_ms=0)
    assert checkpoint is not None
    assert check_entry(checkpoint, history).slot == 7
    for what, wrong in forged(history, checkpoint):
        with pytest.raises(ForgedError):
            check_entry(wrong, history)
        if what not in ("another end", "other credits"):  # only its replicas can detect these
            with pytest.raises(RemoteError):
                History(given.NETWORK).add(wrong)
    other = claimed(A, commits=5)
    other.entries[-1], _ = given.resign(A, other.entries[-1], previous=bytes(32))
    with pytest.raises(ForgedError, match="not this log's"):
        other.copy().before_checkpoint(checkpoint)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"network_id": "0" * 32}, "not this one's"),
        ({"log_replicas": [B.peer_id]}, "different replicas"),
    ],
)
def test_checkpoint_cannot_change_its_network_or_replicas(
    changes: dict[str, object], why: str
) -> None:
    checkpoint = new_checkpoint(claimed(A, commits=5), A, now_ms=0)
    assert checkpoint is not None
    with pytest.raises(ForgedError, match=why):
        History(given.NETWORK).before_checkpoint(given.resign(A, checkpoint, **changes)[0])
