"""`p2pnet audit`: anyone with the training data can verify the hosts' commits."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from corruptions import CORRUPTIONS, faulty_runner
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from scale import first
from small_network import SNAPSHOT_EVERY, batch, small_graph, submit, train
from virtual_time import InlineCompute

from p2pnet.client.log_reading import VerifiedEntry
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.errors import ForgedError, UsageError
from p2pnet.log import compaction
from p2pnet.log.new_entries import new_commit
from p2pnet.orchestrator.training import commits
from p2pnet.training.audit import audit, step_replayer
from p2pnet.training.audit.audited_run import Audit, AuditedRun
from p2pnet.training.data.intake import recognize
from p2pnet.training.data.network_data import NetworkData
from p2pnet.v1.log_pb2 import Claim, Commit, Genesis, LogEntry
from p2pnet.verification.step_verification import StepVerification
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 2 * SNAPSHOT_EVERY + 2  # committed: 3, 6, 8


@pytest.fixture(autouse=True)
def inline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    monkeypatch.setattr(InlineCompute, "fingerprint_of", lambda self, device: "alike")


async def fed(steps: int, corrupt_at: int = 0) -> AsyncIterator[tuple[Any, Any]]:
    for step in range(1, steps + 1):
        x, y = batch(step)
        yield x if step != corrupt_at else x * np.float32(1.01), y


async def audited(
    session: Any,
    network: Any,
    steps: int = STEPS,
    *,
    corrupt_at: int = 0,
    began_after: int = 0,
    commits: tuple[int, int] | None = None,
    **changes: Any,
) -> Audit:
    handle = NetworkHandle(SimpleNamespace(session=session), network)
    handle._graph = small_graph(**changes)
    data = await recognize(fed(steps, corrupt_at))
    run = AuditedRun(NetworkData(handle), data, began_after=began_after)
    return await audit.audit(run, commits)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"micro_batches": 3, "clip_norm": 0.5},
        {"lanes": 2, "exchange": "int8"},
        {"lanes": 2, "replicas": 2},
        {"learning": "local"},
    ],
    ids=lambda changes: "-".join(changes) or "plain",
)
@pytest.mark.more
async def test_correct_commit_is_reproduced_from_the_previous_one(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, **changes)
        with pytest.raises(UsageError, match="no commit yet"):
            await audited(session, network, **changes)
        await train(session, network, STEPS)
        found = await audited(session, network, **changes)
        assert (found.step, found.verdict, found.differences) == (STEPS, "same", {})
        assert 0 < found.after_step < STEPS
        # Other data is detected, and so is too little data.
        other = await audited(session, network, corrupt_at=found.after_step + 1, **changes)
        assert other.verdict == "different"
        with pytest.raises(UsageError, match="pass all data of that run"):
            await audited(session, network, STEPS - 1, **changes)
        # From the seed, although the states of the first commits are gone.
        whole = await audited(session, network, commits=(0, STEPS), **changes)
        assert (whole.after_step, whole.step, whole.verdict) == (0, STEPS, "same")


class FaultyRunner(StageRunner):
    """Applies gradients slightly larger than the ones it computed."""

    def do_apply(self, step: int, norm: float) -> None:
        for held in self._held.get(step, {}).values():
            for gradient in held.total:
                gradient *= 1.01
        super().do_apply(step, norm)


async def test_faulty_host_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(InlineCompute, "make_runner", FaultyRunner)
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, optimizer={"type": "SGD", "lr": 0.1})
        await train(session, network, STEPS)
        found = await audited(session, network, optimizer={"type": "SGD", "lr": 0.1})
        assert found.verdict == "different"
        assert "fc1" in found.differences


class LateFaultyRunner(StageRunner):
    """Applies one slightly too large gradient, of one VNode in one step."""

    at = 0

    def do_apply(self, step: int, norm: float) -> None:
        if step == self.at and "fc2" in self._held.get(step, {}):
            for gradient in self._held[step]["fc2"].total:
                gradient *= 1.01
        super().do_apply(step, norm)


async def forget(swarm: MemorySwarm, network: Any) -> None:
    """Deletes all states except those of the last two commits, as peers eventually do."""
    kept = (await swarm.log_of(network.network_id)).restorable
    digests = {ref.digest.hex() for commit in kept.values() for ref in commit.states.values()}
    digests |= {ref.digest.hex() for ref in (await swarm.log_of(network.network_id)).journals}
    for node in swarm.nodes.values():
        for digest in set(node.store.written_at()) - digests:
            node.store.drop(digest)


@pytest.mark.parametrize("at", [2 * SNAPSHOT_EVERY, 2 * SNAPSHOT_EVERY - 1])
@pytest.mark.more
async def test_the_first_wrong_commit_is_found_long_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    """Its states are gone. A fault in its last step is still located exactly."""
    monkeypatch.setattr(LateFaultyRunner, "at", at)
    monkeypatch.setattr(InlineCompute, "make_runner", LateFaultyRunner)
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        steps = 4 * SNAPSHOT_EVERY
        await train(session, network, steps)
        await forget(swarm, network)
        # later commits are correct
        assert (await audited(session, network, steps)).verdict == "same"
        found = await audited(session, network, steps, commits=(0, steps))
        assert (found.verdict, found.after_step, found.step) == (
            "different", SNAPSHOT_EVERY, 2 * SNAPSHOT_EVERY,
        )  # fmt: skip
        assert set(found.differences.values()) == {math.inf}
        if at == found.step:
            assert (found.wrong_steps, found.vnode) == ((at, at), "fc2")
            assert list(found.differences) == ["fc2"]
        else:
            # The loss of the next step shows it.
            assert (found.wrong_steps, found.vnode) == ((at, at + 1), "")
            assert "hosts only sign their results if" in found.why


@pytest.mark.parametrize(
    ("corruption", "changes"),
    first(
        [
            ("larger", {"micro_batches": 2, "clip_norm": 0.1}),
            ("held", {"lanes": 3, "replicas": 3, "exchange": "int8"}),
            *(
                (corruption, {})
                for corruption in reversed(CORRUPTIONS)
                if corruption not in ("nan", "state", "accuser")
            ),
            ("held", {"lanes": 2, "replicas": 2}),
        ],
        4,
    ),
    ids=str,
)
@pytest.mark.medium
async def test_faulty_host_is_identified_by_its_signatures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, corruption: str, changes: dict[str, Any]
) -> None:
    """Even long after, and although the orchestrator has skipped all verification."""
    monkeypatch.setattr(StepVerification, "_is_due", lambda *args, **named: False)
    at, steps, changes = SNAPSHOT_EVERY + 2, 4 * SNAPSHOT_EVERY, {"check": "auto", **changes}
    async with MemorySwarm(tmp_path) as swarm:
        # c hosts the last stage, so it sends no outputs.
        session, faulty = MemorySession(swarm), swarm["a" if corruption == "one-sample" else "c"]
        faulty.host.faults.make_runner = faulty_runner(lambda: (corruption, at))
        network = await submit(session, swarm["a"].peer_id, **changes)
        await train(session, network, steps)
        await forget(swarm, network)
        found = await audited(session, network, steps, commits=(0, steps), **changes)
        assert found.verdict == "different"
        assert found.wrong_steps is not None
        assert found.wrong_steps[0] <= at <= found.wrong_steps[1] <= at + 1
        assert found.host == faulty.peer_id
        history = await swarm.log_of(network.network_id)
        copies = (history.placement[found.vnode], *history.standbys[found.vnode])
        assert faulty.peer_id in copies


async def test_other_batches_are_not_blamed_on_a_host(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check="auto")
        await train(session, network, STEPS)
        at = SNAPSHOT_EVERY + 2
        found = await audited(session, network, corrupt_at=at, commits=(0, STEPS), check="auto")
        assert (found.verdict, found.wrong_steps, found.host) == ("different", (at, at), "")
        assert found.why == "it was trained on other batches than these"


@pytest.mark.medium
async def test_audit_must_start_at_a_commit_whose_states_exist(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        steps = 4 * SNAPSHOT_EVERY
        await train(session, network, steps)
        await forget(swarm, network)
        for commits, why in (
            ((1, steps), "no commit of step 1, but of 0, 3, 6"),
            ((steps, SNAPSHOT_EVERY), "name the earlier one first"),
            ((SNAPSHOT_EVERY, steps), f"after step 3, but of: {steps - SNAPSHOT_EVERY}, {steps}"),
        ):
            with pytest.raises(UsageError, match=why):
                await audited(session, network, steps, commits=commits)


async def test_rounding_differences_are_not_blamed_on_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hosts apply gradients that differ in their last bits."""

    class Rounder(StageRunner):
        def do_apply(self, step: int, norm: float) -> None:
            for held in self._held.get(step, {}).values():
                for gradient in held.total:
                    gradient *= 1 + 2e-7
            super().do_apply(step, norm)

    class Here(InlineCompute):
        fingerprint = property(lambda self: "another", lambda self, value: None)  # type: ignore[assignment]

    monkeypatch.setattr(InlineCompute, "make_runner", Rounder)
    monkeypatch.setattr(audit, "ComputePool", Here)
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        optimizer = {"type": "SGD", "lr": 0.1}
        network = await submit(session, swarm["a"].peer_id, optimizer=optimizer)
        steps = 4 * SNAPSHOT_EVERY
        await train(session, network, steps)
        last = await audited(session, network, steps, optimizer=optimizer)
        assert last.verdict == "rounding"
        whole = await audited(session, network, steps, commits=(0, steps), optimizer=optimizer)
        assert whole.verdict == "rounding"
        await forget(swarm, network)
        whole = await audited(session, network, steps, commits=(0, steps), optimizer=optimizer)
        assert whole.verdict == "rounding"  # judged by the last commit
        early = await audited(session, network, steps, commits=(0, 6), optimizer=optimizer)
        assert early.verdict == "unclear"


@pytest.mark.medium
async def test_compacted_log_can_be_audited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        steps = 7 * SNAPSHOT_EVERY
        await train(session, network, steps)
        assert (await swarm.log_of(network.network_id)).entry(3) is None
        with pytest.raises(UsageError, match="no commit of step 3, but of 0, "):
            await audited(session, network, steps, commits=(SNAPSHOT_EVERY, steps))
        assert (await audited(session, network, steps, commits=(0, steps))).verdict == "same"


async def test_run_that_lacks_audited_steps_is_refused(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, SNAPSHOT_EVERY)
        with pytest.raises(UsageError, match="this run began only after step 1"):
            await audited(session, network, began_after=1)
        with pytest.raises(UsageError, match="these batches end with step 1"):
            await audited(session, network, 1)


@pytest.mark.parametrize("why", ["no peer still has the signed", "its log has no signed"])
async def test_fault_is_located_by_losses_and_states_without_a_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    """The journal is lost, or a stored log has neither it nor the losses."""
    is_lost, at = why.startswith("no peer"), SNAPSHOT_EVERY - 1
    if not is_lost:
        bare = {"losses": None, "journal": None}
        monkeypatch.setattr(
            commits, "new_commit", lambda *args, **named: new_commit(*args, **named | bare)
        )
    monkeypatch.setattr(StepVerification, "_is_due", lambda *args, **named: False)
    monkeypatch.setattr(InlineCompute, "make_runner", LateFaultyRunner)
    monkeypatch.setattr(LateFaultyRunner, "at", at)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, settings = MemorySession(swarm), dict[str, Any](check="auto")
        network = await submit(session, swarm["a"].peer_id, **settings)
        await train(session, network, at + 1)
        for ref in (await swarm.log_of(network.network_id)).journals:
            swarm["a"].store.drop(ref.digest.hex())
        found = await audited(session, network, **settings)
        assert (found.wrong_steps, found.host) == ((at if is_lost else 1, at + 1), "")
        assert found.why.startswith(why)
        # In a commit's last step, its loss is still right, and only that VNode's state differs.
        monkeypatch.setattr(LateFaultyRunner, "at", last := 2 * SNAPSHOT_EVERY)
        await train(session, network, last, first=at + 2)
        for ref in (await swarm.log_of(network.network_id)).journals:
            swarm["a"].store.drop(ref.digest.hex())
        found = await audited(session, network, **settings)
        assert (found.wrong_steps, found.vnode) == ((last, last), "fc2")


async def test_only_commits_that_count_are_replayed(monkeypatch: pytest.MonkeyPatch) -> None:
    log = [
        VerifiedEntry(LogEntry(claim=Claim(term=1, genesis=Genesis())), "a", ""),
        VerifiedEntry(LogEntry(commit=Commit(term=1, step=3)), "a", ""),
        VerifiedEntry(LogEntry(commit=Commit(term=1, step=6)), "a", ""),
        VerifiedEntry(LogEntry(claim=Claim(term=2, from_step=3)), "b", ""),  # a rollback
        VerifiedEntry(LogEntry(commit=Commit(term=1, step=9)), "a", "its term is over"),
        VerifiedEntry(LogEntry(commit=Commit(term=2, step=5)), "b", ""),
    ]

    async def read_log(*_: object) -> list[VerifiedEntry]:
        return log

    monkeypatch.setattr(step_replayer, "read_log", read_log)
    handle = SimpleNamespace(session=None, info=SimpleNamespace(name="small"))
    run: Any = SimpleNamespace(data=SimpleNamespace(network=handle))
    replayer = step_replayer.StepReplayer(run, small_graph(), InlineCompute())
    assert [commit.step for commit in await replayer.read_commits()] == [0, 3, 5]
    log.append(VerifiedEntry(LogEntry(commit=Commit(term=2, step=8)), "", "a bad signature"))
    with pytest.raises(ForgedError, match="the log of small has a forged entry: a bad signature"):
        await replayer.read_commits()
