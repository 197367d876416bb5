"""Tests a GPU with real nodes, and times their training beside peft, Liger and Unsloth.

It needs no network: the models have published shapes and random weights. Exits with 1 if a part
fails; a missed goal is no failure.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from benchmarks.gpu import goals
from benchmarks.gpu.catalogue import GROUPS, select_parts
from benchmarks.gpu.part import Settings
from benchmarks.gpu.report import Report
from benchmarks.gpu.runner import FAILED, PASSED, SKIPPED, run_parts
from p2pnet.base.units import CPU
from p2pnet.node.hardware import find_devices

_SECONDS, _TINY_SECONDS = 25.0, 1.0
_LIMIT_S = 540.0


def _parser() -> argparse.ArgumentParser:
    groups = "; ".join(f"{group} ({', '.join(names)})" for group, names in GROUPS.items())
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu", description=__doc__)
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="NAME",
        help=f"a part, or a group of parts; repeatable: conformance; {groups}",
    )
    parser.add_argument("--device", help="such as cuda:0; default: the first GPU, or else the CPU")
    parser.add_argument("--tiny", action="store_true", help="tiny models, as always on a CPU")
    parser.add_argument(
        "--seconds", type=float, help=f"about how long each job is timed; default: {_SECONDS:g}"
    )
    parser.add_argument(
        "--limit",
        type=float,
        default=_LIMIT_S,
        metavar="SECONDS",
        help="parts that have not ended by then fail; default: %(default)g",
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=Path("build/gpu"),
        metavar="DIR",
        help="for results.json, profile.txt and logs.txt; default: %(default)s",
    )
    return parser


def main() -> int:
    """Returns the exit code."""
    parser = _parser()
    options = parser.parse_args()
    gpus = [title for title in find_devices() if title != CPU]
    device = options.device or (gpus[0].split()[0] if gpus else CPU)
    title = next((each for each in gpus if each.startswith(device)), device)
    is_tiny = options.tiny or device == CPU
    seconds = options.seconds or (_TINY_SECONDS if is_tiny else _SECONDS)
    settings = Settings(device, is_tiny, seconds, options.output.resolve())
    try:
        parts = select_parts(settings, options.only)
    except ValueError as error:
        parser.error(str(error))

    report = Report(settings.output)
    report.record("run", device=title, is_tiny=is_tiny)
    report.say("run", f"on {title}" + (", with tiny models: speeds mean nothing" * is_tiny))
    run_parts(parts, settings, report, options.limit)

    for line in goals.table(report.results, is_h200="H200" in title):
        print(line)
    outcomes = {
        each.name: report.results.get(each.name, {}).get("outcome", FAILED) for each in parts
    }
    for outcome in (PASSED, SKIPPED, FAILED):
        if names := [name for name in outcomes if outcomes[name] == outcome]:
            report.say(outcome, ", ".join(names))
    return int(FAILED in outcomes.values())


if __name__ == "__main__":
    sys.exit(main())
