"""`python -m benchmarks`: see docs/design/performance.md."""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks import dht
from benchmarks.community import run as community
from benchmarks.outcomes import Outcomes
from benchmarks.rounds import Size
from benchmarks.runtime import plot
from benchmarks.runtime import run as runtime
from benchmarks.runtime.results import Run
from benchmarks.systems import ALL, HIVEMIND, P2PNET, why_no_hivemind

_RUNTIME, _COMMUNITY, _PACED = "runtime", "community", "paced"
_DHT_ROUNDS, _RUNTIME_ROUNDS = 2, 3  # the runtime's rounds are shorter
_COMMUNITY_SEEDS = 2
SMOKE_ROW_S = 600.0  # the time limit of each row
_PLOTTED = "delays"  # the row that `--plot` draws


def main() -> None:
    """Runs the benchmarks, prints tables, and optionally writes JSON."""
    options = _options()
    console = Console(stderr=options.json == Path("-"), width=None if sys.stdout.isatty() else 160)
    began = time.perf_counter()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that child processes are stopped
    systems = [system for system in ALL if system.name in options.only]
    rows = [name for name in runtime.ROWS if {name, _family(name), _RUNTIME} & set(options.only)]
    parts = [
        name for name in community.ROWS if {name, _family(name), _COMMUNITY} & set(options.only)
    ]
    outcomes = Outcomes(console, SMOKE_ROW_S if options.smoke else 0.0)
    if (HIVEMIND in systems or rows) and (why := why_no_hivemind()):
        outcomes.skip(HIVEMIND.name, why)
        systems = [system for system in systems if system is not HIVEMIND]
    figures: dict[str, Any] = {}
    once = options.quick or options.smoke
    # In /tmp, because the data directories contain Unix sockets, whose paths must be short.
    with tempfile.TemporaryDirectory(prefix="bench-", dir="/tmp") as temporary:
        directory = Path(temporary)
        if systems:
            size = dht.SMOKE if options.smoke else dht.QUICK if options.quick else Size()
            rounds = options.rounds or (1 if once else _DHT_ROUNDS)
            figures |= dht.run(
                console, systems, size, rounds, directory, outcomes, long=options.long
            )
        if rows:
            rounds = options.rounds or (1 if once else _RUNTIME_ROUNDS)
            has_hivemind = HIVEMIND.name not in outcomes.skipped
            how = Run(rounds, has_hivemind, options.smoke, options.random_weights, options.quick)
            figures[_RUNTIME] = runtime.run(console, rows, how, directory, outcomes)
        if parts:
            seeds = options.rounds or (1 if once else _COMMUNITY_SEEDS)
            how = Run(seeds, hivemind=False, smoke=options.smoke, quick=options.quick)
            figures[_COMMUNITY] = community.run(console, parts, how, directory, outcomes)
            if options.plot or not options.smoke:
                community.draw(console, figures[_COMMUNITY], options.plot or community.PLOT)
    notes = outcomes.skipped | outcomes.failed
    if options.plot and _PLOTTED in rows and _PLOTTED not in notes:
        plot.plot(figures[_RUNTIME][_PLOTTED], options.plot)
    machine = (
        f"{os.cpu_count()} CPUs, {platform.system()} {platform.machine()}, "
        f"load average {os.getloadavg()[0]:.1f}"
    )
    console.print(f"{machine}; {time.perf_counter() - began:.0f} s in all", style="dim")
    if options.json:
        _write(options.json, {"machine": machine, "notes": notes, **figures})
    if outcomes.failed:
        sys.exit(f"failed, with the errors above: {'; '.join(outcomes.failed)}")


def _options() -> argparse.Namespace:
    rows = dict.fromkeys(choice for name in runtime.ROWS for choice in (_family(name), name))
    names = [*(system.name for system in ALL), _RUNTIME, *rows, _COMMUNITY, _PACED]
    names += community.ROWS
    parser = argparse.ArgumentParser(prog="make bench ARGS='...'", description=main.__doc__)
    add = parser.add_argument
    add_size = parser.add_mutually_exclusive_group().add_argument
    add_size("--quick", action="store_true", help="only p2pnet and hivemind, one small round")
    add_size(
        "--smoke",
        action="store_true",
        help=f"only check that every row runs, each within {SMOKE_ROW_S:g} s",
    )
    add("--long", action="store_true", help="also the simulations that take half an hour")
    add("--random-weights", action="store_true", help="instead of downloading language models")
    add("--rounds", type=int, help="repetitions (default: 2, for the runtime 3)")
    add(
        "--only",
        choices=names,
        action="append",
        metavar="NAME",
        help=f"a system's DHT, {_RUNTIME}, {_COMMUNITY} or a row; repeatable: {', '.join(names)}",
    )
    add("--json", type=Path, metavar="FILE", help="every figure and sample; - for stdout")
    add("--plot", type=Path, metavar="FILE", help="plot the row `delays`, or `community`")
    options = parser.parse_args()
    if not options.only:
        some = (P2PNET, HIVEMIND) if options.quick else ALL
        options.only = [*(system.name for system in some), _RUNTIME]
        options.only += [_COMMUNITY] * options.smoke  # at full size it is a run of its own
    return options


def _family(row: str) -> str:
    """The prefix that selects a row with its relatives: `homes` for `homes-chats`."""
    return row.partition("-")[0]


def _write(file: Path, figures: dict[str, Any]) -> None:
    text = json.dumps(figures, indent=1) + "\n"
    if file == Path("-"):
        sys.stdout.write(text)
    else:
        file.write_text(text)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("stopped")
