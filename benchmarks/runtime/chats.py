"""Generation speed of a published language model, against transformers with the same weights.

transformers runs in float32 and in the checkpoint's bfloat16; the faster is the baseline.
Everything uses one thread, since two threads stall each other whenever another process needs a
core.
"""

from __future__ import annotations

import shutil
import sys
from collections import defaultdict
from pathlib import Path

from benchmarks.figures import Figure
from benchmarks.processes import Failed, Process, Processes, Skipped
from benchmarks.runtime.data_parallel import Rates
from benchmarks.runtime.models import SMOL, checkpoint
from benchmarks.runtime.nodes import Swarm
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT

TOKENS, PROMPT, CHATS = 100, 500, 8
_SMALLEST = 4, 20  # generated tokens, prompt tokens
NODES = 3
ONE, THREE = "1 node", f"{NODES} nodes"
MANY, RIVAL, LLAMA = f"{CHATS} chats", "transformers", "llama.cpp"
EXACT = "transformers in float32"


class Sharing(Swarm):
    """Nodes that each have too little memory for the whole model."""

    def options(self, number: int) -> list[str]:
        return [*super().options(number), "--memory", "366MiB"]


def measure(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    model = checkpoint(SMOL, directory, run)
    tokens, prompt = run.size((TOKENS, PROMPT), _SMALLEST)
    rates: Rates = defaultdict(list)
    first: Rates = defaultdict(list)
    with Processes(directory) as processes:
        clients = {}
        for who, kind, nodes in ((ONE, Swarm, 1), (THREE, Sharing, NODES)):
            own = directory / f"{len(clients)}"
            own.mkdir()
            clients[who] = kind(processes, own, nodes).client
            made = clients[who].ask("import_model", 300.0, path=model, name="chat")
            if len(set(made["hosts"].values())) != nodes:
                raise Failed(f"the model is not on {nodes} nodes")
        command = [sys.executable, "-m", "benchmarks.peers.transformers_chat", model]
        rivals = [processes.start([*command, kind], ROOT) for kind in ("float32", "bfloat16")]
        for rival in rivals:
            rival.line(120.0)
        for _ in range(run.rounds):
            for who, chats in ((ONE, 1), (THREE, 1), (MANY, CHATS)):
                client = clients.get(who, clients[ONE])
                done = client.ask("write", 240.0, name="chat", texts=chats, tokens=tokens)
                rates[who].append(done["per_second"])
            rates[RIVAL].append(max(tokens / _took_s(rival, 20, tokens) for rival in rivals))
            done = clients[ONE].ask("write", 240.0, name="chat", texts=1, tokens=1, prompt=prompt)
            first[P2PNET].append(1000 / done["per_second"])
            times = [1000 * _took_s(rival, prompt, 1) for rival in rivals]
            first[RIVAL].append(min(times))
            first[EXACT].append(times[0])
    speeds = {who: summarize(found) for who, found in rates.items()}
    return Results(
        [
            _line("SmolLM2-135M, one chat", speeds, ONE, RIVAL, 1.2),
            _line(f"  over {NODES} nodes", speeds, THREE, ONE, 0.8),
            _line(f"  {CHATS} chats at once", speeds, MANY, ONE, 4.0),
            _first(first, RIVAL),
            _first(first, EXACT),
        ],
        samples={"tokens_per_s": dict(rates), "first_token_ms": dict(first)},
    )


def measure_gguf(directory: Path, run: Run, model: str = SMOL) -> Results:
    """Generation with 4-bit weights, against llama.cpp with the same file."""
    if not shutil.which("llama-server"):
        raise Skipped("llama.cpp's `llama-server` is not in PATH")
    source = checkpoint(run.size(model, SMOL), directory, run)
    tokens, prompt = run.size((TOKENS, PROMPT), _SMALLEST)
    rates: Rates = defaultdict(list)
    first: Rates = defaultdict(list)
    path = str(directory / "model.gguf")
    with Processes(directory) as processes:
        rival = processes.start(
            [sys.executable, "-m", "benchmarks.peers.llama_cpp", source, path], ROOT
        )
        rival.line(600.0)
        client = Swarm(processes, directory, 1).client
        client.ask("import_model", 300.0, path=path, name="chat")
        for _ in range(run.rounds):
            done = client.ask("write", 240.0, name="chat", texts=1, tokens=tokens)
            rates[P2PNET].append(done["per_second"])
            rates[LLAMA].append(tokens / _took_s(rival, 20, tokens))
            done = client.ask("write", 240.0, name="chat", texts=1, tokens=1, prompt=prompt)
            first[P2PNET].append(1000 / done["per_second"])
            first[LLAMA].append(1000 * _took_s(rival, prompt, 1))
    speeds = {who: summarize(found) for who, found in rates.items()}
    name = model.rpartition("/")[2].removesuffix("-Instruct")
    return Results(
        [_line(f"{name} in Q4_0, one chat", speeds, P2PNET, LLAMA, 1.2), _first(first, LLAMA)],
        samples={"tokens_per_s": dict(rates), "first_token_ms": dict(first)},
    )


def _first(times: Rates, rival: str) -> Line:
    figures = {who: summarize(times[who]) for who in (P2PNET, rival)}
    return Line(f"  first token after {PROMPT}", "ms", figures, rival, Goal(ratio_max=1.0))


def _line(name: str, figures: dict[str, Figure], ours: str, rival: str, least: float) -> Line:
    here = {who: figures[who] for who in (ours, rival)}
    return Line(name, "tokens/s", here, rival=rival, goal=Goal(ratio_min=least), ours=ours)


def _took_s(rival: Process, prompt: int, tokens: int) -> float:
    done = rival.ask("write", 240.0, prompt=list(range(100, 100 + prompt)), tokens=tokens)
    return float(done["took_s"])
