"""R26, membership and DHT: safety under random faults, and recovery after them.

Short form: 1,000 seeds of `p2pnet sim --scenario swarm`: 900 with 4 machines and 2 s of faults, and
100 with 6 to 8 machines and 3 s. A dozen are repeated under another PYTHONHASHSEED. Full form:
10,000 seeds with up to 12 machines and 4 s. For each mutant, seeds run until the same checks catch
it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from many_seeds import failed, play, total
from scale import SCALE, parts

from p2pnet.base import keys
from p2pnet.dht.operations import RecordSearch
from p2pnet.dht.store import RecordStore
from p2pnet.gossip import statements
from p2pnet.gossip.local_member import LocalMember
from p2pnet.records.record import OpenRecord
from p2pnet.sim.scenarios.swarm import SCENARIO

SEEDS_AS_WRITTEN = range(10_000)
SMALL, SMALL_SEEDS = ["--nodes", "4", "--option", "storm_s=2"], range(900)
LARGER, LARGER_SEEDS = ["--nodes", "8", "--option", "storm_s=3"], range(900, 1000)
SHARES = 20
REPLAYED = 3  # seeds per kind and part
MUTANT_SEEDS_MAX = 60


@pytest.mark.parametrize("shares", parts(SHARES, as_written=SHARES), ids=str)
@pytest.mark.more
def test_r26_swarm(shares: range, scale: Any, figure: Callable[[str], None]) -> None:
    short = [(SMALL_SEEDS, SMALL), (LARGER_SEEDS, LARGER)]
    reports, again = [], []
    for seeds, options in [(SEEDS_AS_WRITTEN, [])] if scale.as_written else short:
        share = len(seeds) // SHARES
        some = seeds[share * shares.start : share * shares.stop]
        reports += play("swarm", some, options, hash_seed=1)
        again += play("swarm", some[:REPLAYED], options, hash_seed=2)
    assert not failed(reports), failed(reports)
    traces = {report["seed"]: report["trace"] for report in reports}
    assert all(report["trace"] == traces[report["seed"]] for report in again)

    def count(name: str) -> float:
        return total(reports, name)

    figure(
        f"{len(reports)} seeds, {count('faults'):,.0f} faults, "
        f"{count('operations'):,.0f} operations, "
        f"{count('events'):,.0f} events; {count('reads judged'):,.0f} reads, of which "
        f"{count('reads bound by a quorum'):,.0f} had to see a certain record; well again after "
        f"{count('records well after s') / len(reports):.1f} s on average, "
        f"{max(r['figures']['records well after s'] for r in reports):.1f} s at most"
    )
    assert count("reads bound by a quorum") > len(reports) / 10, (
        "the judge had next to nothing to judge"
    )


def test_r26_reader_whose_clock_jumped_while_it_was_off() -> None:
    """Its stored copy of a record has expired by its clock, so it refuses the others' copies."""
    assert SCENARIO.play(SCENARIO.nodes, 1476).failures == []


def _caught() -> str:
    """The first failure of the first seed that fails."""
    nodes, options = (SCENARIO.nodes, {}) if SCALE.as_written else (5, {"storm_s": 5.0})
    for seed in range(MUTANT_SEEDS_MAX):
        failures = SCENARIO.play(nodes, seed, {"recover_s": 40.0, **options}).failures
        if failures:
            return failures[0]
    return "nothing"


@pytest.fixture
def forgetful() -> Iterator[None]:
    """Clears the signature caches, so that a mutant's results do not leak into other tests."""
    yield
    for cached in vars(statements).values():
        if hasattr(cached, "cache_clear"):
            cached.cache_clear()


@pytest.mark.usefixtures("forgetful")
def test_r26_mutant_accepts_every_signature(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_is_valid_signature", lambda *_: True)
    assert "never signed" in _caught()


def test_r26_mutant_accepts_older_records(monkeypatch: pytest.MonkeyPatch) -> None:
    put = RecordStore.put

    def takes_all(store: RecordStore, record: OpenRecord, now: float, source: str = "") -> bool:
        if record.author in store._entries.get(record.key, {}):
            store._remove(record.key, record.author)
        store._tombstones.pop((record.key, record.author))
        if record.subject is not None:
            store._fences.pop((record.key, record.subject))
        return put(store, record, now, source)

    monkeypatch.setattr(RecordStore, "put", takes_all)
    assert "older record" in _caught()


def test_r26_mutant_reads_only_one_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    one = property(lambda _: 1, lambda *_: None)
    monkeypatch.setattr(RecordSearch, "quorum", one, raising=False)
    assert "holders" in _caught()


def test_r26_mutant_never_refutes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalMember, "accused", lambda *_: [])
    assert "members" in _caught()
