"""A pytest plugin that adds the slowest files to the report of `--durations`."""

from __future__ import annotations

from collections import Counter

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    count = terminalreporter.config.getoption("durations")
    if count is None:
        return
    seconds: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.section(f"slowest files, of {seconds.total():.0f} s in all workers")
    for file, took_s in seconds.most_common(count or None):
        terminalreporter.line(f"{took_s:.2f}s {file}")
