"""R6: leader takeover succeeds wherever the orchestrator crashes.

There is a crash point before and after every effect of the controller in a fault-free run (claim,
allocations, records, heartbeats, snapshots, commits, messages to the feeder). The crash is a kill
-9, or silent at every third point. Short form: 2 seeds, 2 steps. Full form: 20 seeds, 4 steps, and
again with a restart after 3 s. All run again with 70 % of the nodes behind NAT, so that the dead
node may have been a relay.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from many_seeds import failed, play, total, values
from scale import parts

from p2pnet.orchestrator.leader_takeover_shell import LeaderTakeoverShell
from p2pnet.sim.scenario import quantile
from p2pnet.sim.scenarios.takeover import SCENARIO
from p2pnet.testing.environment import nat
from p2pnet.vnode.hosting import loading
from p2pnet.vnode.hosting.hosted_vnodes import Hosting
from p2pnet.vnode.hosting.tenancy_events import End

SHORT = ["--option", "steps=2", "--nodes", "5"]
AT_HOME = ["--option", "homes=0.7", "--nodes", "6"]


@pytest.mark.parametrize("seeds", parts(2, as_written=20), ids=str)
@pytest.mark.more
def test_r06(seeds: range, scale: Any, figure: Callable[[str], None]) -> None:
    reports = play("takeover", seeds, [] if scale.as_written else SHORT)
    if scale.as_written and seeds[0] == 0:
        reports += play("takeover", range(50, 55), ["--option", "back_s=3"])
    assert not failed(reports), failed(reports)
    took_s = values(reports, "takeover s")
    assert took_s, "nobody was taken over"
    figure(
        f"{total(reports, 'runs'):.0f} runs; from death to the successor's claim p50 "
        f"{quantile(took_s, 0.5):.1f} s, p99 {quantile(took_s, 0.99):.1f} s, of which the "
        "membership takes 1 to 6.5"
    )


@pytest.mark.release  # CI has takeovers without NAT, and R05 behind it
def test_r06_behind_nat(scale: Any, figure: Callable[[str], None]) -> None:
    if scale.as_written:
        reports = play("takeover", range(20), AT_HOME)
    else:
        reports = play("takeover", range(8, 9), [*AT_HOME, "--option", "steps=2"])
    assert not failed(reports), failed(reports)
    took_s = values(reports, "takeover s")
    figure(f"p50 {quantile(took_s, 0.5):.1f} s, p99 {quantile(took_s, 0.99):.1f} s")


def test_r06_mutant_that_keeps_a_dead_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nat, "RELAYS", 1)
    monkeypatch.setattr(nat, "to_ask", lambda using, others, rng: list(using))
    report = SCENARIO.play(6, 11, {"steps": 2.0, "point": 12.0, "homes": 0.7})
    assert any("not done" in failure for failure in report.failures)


def test_r06_mutant_without_successors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderTakeoverShell, "_carry_out", lambda *_: None)
    report = SCENARIO.play(5, 0, {"steps": 2.0, "point": 12.0})
    assert any("not done" in failure for failure in report.failures)


def test_r06_mutant_that_does_not_roll_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """VNodes that do not roll back to the committed snapshot keep uncommitted steps."""
    left: dict[tuple[object, str, str], Any] = {}  # by host's compute thread, network and VNode
    end, load = Hosting._end, loading.load_vnode

    def keeps(hosting: Hosting, effect: End) -> None:
        hosted_vnodes = hosting._present.get(effect.network_id)
        runner: Any = None if hosted_vnodes is None else hosted_vnodes.hosted
        if runner is not None and not runner._held:
            for vnode, state in runner.states.items():
                left[hosted_vnodes._context.compute, effect.network_id, vnode] = state
        end(hosting, effect)

    async def loads(compute: Any, blobs: Any, runner: Any, net: Any, vnode: str, ref: Any) -> None:
        state = left.get((compute, net.network_id, vnode))
        if state is None:
            await load(compute, blobs, runner, net, vnode, ref)
        else:
            await compute.run(runner.do_adopt, vnode, state, net.base_step)

    monkeypatch.setattr(Hosting, "_end", keeps)
    monkeypatch.setattr(loading, "load_vnode", loads)
    failures: list[str] = []
    for point in range(14, 40):
        failures += SCENARIO.play(5, 0, {"steps": 4.0, "point": float(point)}).failures
        if failures:
            break
    assert any("each step once and in order" in failure for failure in failures)
