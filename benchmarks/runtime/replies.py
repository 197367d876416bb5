"""Reply times of a community's only trusted node, during a job and idle, in alternation.

The node has one CPU. The imported model answers through `p2pnet api`, as before the first release.
"""

from __future__ import annotations

import json
import time
import urllib.request
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from benchmarks.processes import Failed, Processes
from benchmarks.runtime.finetune import WAIT_S, Trainers, smol, write_data
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize

BUSY, IDLE = "during a job", "idle"
_TOKENS = 48
_QUESTION = (
    "I am preparing a lesson for my class. Please explain in detail, and with examples from "
    "everyday life, why the sky is blue at noon and red in the evening.\n\nThe sky"
)
_READING_S = 1.5  # between a reply and the next question
_REPLY_S = 120.0


class _Times(NamedTuple):
    first_token_s: float
    reply_s: float


def measure(directory: Path, run: Run) -> Results:
    """Each round starts a job, and stops it. Raises `processes.Failed`."""
    model, remark = smol(directory, run)
    data = write_data(directory / "data", [run.size(400, 20)] * 2)
    job = "--adapter", "r=8,rounds=1", "--data", data.path, "--batch-size", data.batch_size
    times = defaultdict[str, list[_Times]](list)
    with Processes(directory) as processes:
        node = Trainers(processes, directory, 1, 8)
        node.p2pnet("community", "create", "class").line()
        node.import_model(model)
        url = json.loads(node.p2pnet("api", "--listen", "127.0.0.1:0").line())["base_url"]
        _ask(url, "Hello")  # compiles the kernels

        def chat(state: str) -> None:
            for _ in range(run.size(3, 1)):
                time.sleep(run.size(_READING_S, 0.0))
                number = sum(map(len, times.values()))  # so that no KV cache has the prompt
                times[state].append(_ask(url, f"{number}. {_QUESTION}"))

        for number in range(run.rounds):
            chat(IDLE)
            name = f"job{number}"
            options = "--name", name, "--epochs", 1000, "--rehearsal", 0
            training = node.p2pnet("train", "model", *job, *options)
            while "epoch" not in json.loads(training.line(WAIT_S)):
                pass
            chat(BUSY)
            node.p2pnet("stop", name).line(WAIT_S)
            training.end()
    lines = [
        Line(
            name, "s", {state: summarize([each[at] for each in times[state]]) for state in times},
            ours=BUSY, rival=IDLE, goal=Goal(ratio_max=2.0),
        )
        for at, name in enumerate(("first token", f"reply of {_TOKENS} tokens"))
    ]  # fmt: skip
    return Results(lines, [remark], samples=dict(times))


def _ask(url: str, prompt: str) -> _Times:
    body = {"model": "model", "prompt": prompt, "max_tokens": _TOKENS, "temperature": 0}
    request = urllib.request.Request(
        f"{url}/completions",
        json.dumps({**body, "stream": True}).encode(),
        {"Content-Type": "application/json"},
    )
    began, arrivals = time.perf_counter(), []
    with urllib.request.urlopen(request, timeout=_REPLY_S) as events:
        for event in events:
            if event.startswith(b"data: {"):
                if error := json.loads(event.removeprefix(b"data: ")).get("error"):
                    raise Failed(f"a reply failed: {error}")
                arrivals.append(time.perf_counter() - began)
    return _Times(arrivals[0], arrivals[-1])
