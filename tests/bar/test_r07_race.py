"""R7: two orchestrators race for one network, and the log picks one.

Half of the seeds submit it to two nodes at once; the others kill its orchestrator while most nodes
suspect most others. Short form: 100 seeds. Full form: 10,000.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from many_seeds import failed, play, total
from scale import parts

from p2pnet.log.replication.proposer import Proposer
from p2pnet.log.replication.replica import LogReplica
from p2pnet.sim.scenarios.log import SCENARIO as LOG
from p2pnet.sim.scenarios.race import SCENARIO as RACE
from p2pnet.v1 import log_pb2

MUTANT_SEEDS_MAX = 60


@pytest.mark.parametrize("seeds", parts(100, as_written=10_000), ids=str)
@pytest.mark.more
def test_r07(seeds: range, figure: Callable[[str], None]) -> None:
    reports = play("race", seeds)
    assert not failed(reports), failed(reports)
    figure(
        f"{len(reports)} races, {total(reports, 'claims'):,.0f} claims, "
        f"{total(reports, 'commits'):,.0f} commits, "
        f"{total(reports, 'relocations'):,.0f} relocations"
    )
    assert total(reports, "claims") > 1.2 * len(reports), "hardly anybody raced"


@pytest.mark.parametrize("seed", [115, 317, 707])
def test_r07_while_no_node_sees_enough_hosts(seed: int) -> None:
    """All refuse the network at first; one must win once the suspicions are refuted."""
    assert RACE.play(RACE.nodes, seed).failures == []


@pytest.mark.parametrize("seed", [156, 691, 780])
def test_r07_when_a_claim_outlives_its_author(seed: int) -> None:
    """The others learn of the first orchestrator's last claim only after its death."""
    assert RACE.play(RACE.nodes, seed).failures == []


@pytest.mark.parametrize("seeds", parts(120, as_written=5_000), ids=str)
def test_r07_failing_log_replicas(seeds: range, figure: Callable[[str], None]) -> None:
    """The log alone, while its replicas crash, restart and are replaced."""
    reports = play("log", seeds)
    assert not failed(reports), failed(reports)
    figure(
        f"{len(reports)} seeds, {total(reports, 'entries tried'):,.0f} entries tried, "
        f"{total(reports, 'entries acknowledged'):,.0f} acknowledged, none lost"
    )


def test_r07_mutant_replica_that_forgets_on_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    load = LogReplica.load.__func__  # type: ignore[attr-defined]

    def forgets(cls: type[LogReplica], key: Any, records: Any, *grants: Any) -> LogReplica:
        decided = {
            at: data
            for at, data in records.items()
            if log_pb2.PrepareReply.FromString(data).decided
        }
        log_replica: LogReplica = load(cls, key, decided, *grants)
        return log_replica

    monkeypatch.setattr(LogReplica, "load", classmethod(forgets))
    assert "two entries were decided" in _first_failure()


def test_r07_mutant_proposer_that_ignores_accepted_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The mutant proposes its own entry where Paxos requires it to adopt another's."""
    prepared = Proposer._on_prepare

    def selfish(core: Proposer, log_replica: str, request: Any, reply: Any, now: float) -> Any:
        blank = log_pb2.PrepareReply()
        blank.CopyFrom(reply)
        if not reply.decided:
            blank.ClearField("accepted")
            blank.ClearField("entry")
        return prepared(core, log_replica, request, blank, now)

    monkeypatch.setattr(Proposer, "_on_prepare", selfish)
    assert "two entries were decided" in _first_failure()


def _first_failure() -> str:
    for seed in range(MUTANT_SEEDS_MAX):
        failures = LOG.play(LOG.nodes, seed).failures
        if failures:
            return "\n".join(failures)
    return "nothing"
