"""Runs the tests that compare each backend with the reference, which use a GPU if there is one."""

from __future__ import annotations

import sys

from benchmarks.community.machines import JOB_S
from benchmarks.gpu.part import Context, Part
from benchmarks.processes import Failed, Skipped
from benchmarks.systems import ROOT

_TESTS = "tests/compute/backends"
_LIMIT_S = 180.0
_FAILURES_PRINTED, _LINE_CHARS = 8, 200


def _check(context: Context) -> None:
    if not (ROOT / _TESTS).is_dir():
        raise Skipped(f"there is no {_TESTS}")
    options = ["-q", "--tb=short", "-p", "no:cacheprovider"]
    if context.settings.is_tiny:
        options.append("--collect-only")  # `make test` runs them on the CPU
    # Other plugins on this machine may warn, and warnings are errors.
    variables = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", f"COLUMNS={_LINE_CHARS}"
    pytest = sys.executable, "-m", "pytest", *options, _TESTS
    into_log = "sh", "-c", '"$@" >&2 && echo passed', "sh"
    with context.sharing_card("testing", _LIMIT_S):
        process = context.start(["env", *variables, *into_log, *pytest], ROOT)
        try:
            process.last_line(JOB_S)
        except Failed:
            lines = process.log.read_text(errors="replace").splitlines()
            failures = [line for line in lines if line.startswith(("FAILED", "ERROR"))]
            for line in failures[:_FAILURES_PRINTED]:
                context.say(line[:_LINE_CHARS])
            raise Failed("\n".join(lines[-1:] if failures else lines)) from None
    summary = process.log.read_text(errors="replace").splitlines()[-1]
    context.record(summary=summary)
    context.say(summary)


PART = Part("conformance", _check)
