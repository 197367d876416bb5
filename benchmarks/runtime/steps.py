"""Measures the steady-state step time of `Network.train`."""

from __future__ import annotations

from benchmarks.processes import Process

_WARM = 4  # steps that open connections, warm up torch and fill the pipeline
_TRAIN_S = 240.0  # only reached if something hangs


def mean_s(client: Process, name: str, samples: int, steps: int, warm: int = _WARM) -> float:
    """The mean step time after `warm` warm-up steps.

    Not the median, because pipelined steps are decided in bursts.
    """
    done = client.ask("train_through", _TRAIN_S, name=name, samples=samples, steps=warm + steps)
    decided_s = done["decided_s"]
    return float(decided_s[-1] - decided_s[warm - 1]) / steps
