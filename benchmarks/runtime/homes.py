"""Training and chat across home connections, against one machine alone.

Adding a machine over a slow link must not make either slower. Each home has 20 Mbit/s up, 100 down,
and a round-trip time of 50 ms to the others. Each node uses one thread.
"""

from __future__ import annotations

import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from benchmarks.processes import Process, Processes
from benchmarks.runtime.data_parallel import TEXTS, Rates
from benchmarks.runtime.home_links import HomeLinks, HomeSwarm, Speed
from benchmarks.runtime.models import DISTILGPT2, GPT2, LLAMA_20M, SMOL, checkpoint
from benchmarks.runtime.nodes import SNAPSHOT_EVERY
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s

ONE, TWO, THREE = "one home", "2 homes", "3 homes"
AWAY = "from another home"
FORECAST = "2 homes, forecast by `plan`"
_COPIES = {"lanes": 2, "replicas": "auto"}
# Per row: its name, whether each node can hold the whole network, the spec's settings, and the
# minimum ratio to one machine with the same number of shards.
_TRAININGS: tuple[tuple[str, bool, dict[str, Any], float], ...] = (
    ("transformer, 10.7 million parameters: training", True, {}, 0.98),
    ("  replicas: auto", True, _COPIES, 0.98),
    ("  replicas: auto, exchange: int8", True, {**_COPIES, "exchange": "int8"}, 0.98),
    ("  too large for either node", False, {}, 0.6),
)
_NARROW = "1000MiB"  # the network needs 1.8 GiB
_STEPS, _WARM = 6, 2  # each takes seconds, but two vary too much for a ratio
TOKENS, PROMPT = 60, 300
_IMPORT_S = 600.0


def measure_training(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    alone, others = (defaultdict[str, list[float]](list) for _ in range(2))
    forecast = defaultdict[str, list[float]](list)
    placed: dict[str, int] = {}
    size = run.size((TEXTS, _STEPS, _WARM), (8, 1, 1))
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory, fast=run.smoke) as internet,
    ):
        one = HomeSwarm(processes, directory / "one", internet, [Speed()])
        wide = HomeSwarm(processes, directory / "wide", internet, [Speed()] * 2)
        narrow = HomeSwarm(processes, directory / "narrow", internet, [Speed()] * 2, memory=_NARROW)
        for turn in range(run.rounds):
            by_shards = {
                shards: _train(one, f"text{turn}-{shards}", settings, *size)[0]
                for shards, settings in ((1, {}), (2, {"lanes": 2}))
            }
            for number, (name, has_room, settings, _) in enumerate(_TRAININGS):
                alone[name].append(by_shards[settings.get("lanes", 1)])
                swarm = wide if has_room else narrow
                rate, predicted, placed[name] = _train(
                    swarm, f"text{turn}-{number}", settings, *size
                )
                others[name].append(rate)
                forecast[name].append(predicted)
    lines = [
        Line(
            name,
            "samples/s",
            {
                TWO: summarize(others[name]),
                ONE: summarize(alone[name]),
                FORECAST: summarize(forecast[name]),
            },
            ours=TWO,
            rival=ONE,
            goal=Goal(ratio_min=least),
        )
        for name, _, _, least in _TRAININGS
    ]
    used = ", ".join(f"{placed[name]}" for name, *_ in _TRAININGS)
    return Results(
        lines,
        [f"hosts that were used: {used}"],
        {ONE: dict(alone), TWO: dict(others), FORECAST: dict(forecast)},
    )


def measure_chats(directory: Path, run: Run) -> Results:
    """Chat with a model that fits on each node. Raises `processes.Failed`."""
    tokens = run.size(TOKENS, 4)
    rates: Rates = defaultdict(list)
    first: Rates = defaultdict(list)
    path = checkpoint(run.size(SMOL, LLAMA_20M), directory, run)  # the namespaces are offline
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory, fast=run.smoke) as internet,
    ):
        clients: dict[str, Process] = {}
        took_s: dict[str, float] = {}
        for who, speeds, own in (
            (ONE, [Speed()], ""), (THREE, [Speed()] * 3, ""), (AWAY, [_FAST] * 2, "1MiB"),
        ):  # fmt: skip
            swarm = HomeSwarm(
                processes, directory / f"{len(speeds)}", internet, speeds, first_memory=own
            )
            clients[who], began = swarm.client, time.perf_counter()
            swarm.client.ask("import_model", _IMPORT_S, path=path, name="chat")
            took_s[who] = time.perf_counter() - began
        for _ in range(run.rounds):
            for who, client in clients.items():
                done = client.ask("write", 240.0, name="chat", texts=1, tokens=tokens)
                rates[who].append(done["per_second"])
                done = client.ask("write", 240.0, name="chat", texts=1, tokens=1, prompt=PROMPT)
                first[who].append(1 / done["per_second"])
    written = {who: summarize(found) for who, found in rates.items()}
    waited = {who: summarize(found) for who, found in first.items()}
    imported = {who: summarize([seconds]) for who, seconds in took_s.items()}
    return Results(
        [
            _line("SmolLM2-135M, one chat", "tokens/s", written, Goal(ratio_min=0.9)),
            Line(
                "  from a node that hosts nothing",
                "tokens/s",
                {who: written[who] for who in (AWAY, ONE)},
                ours=AWAY,
                rival=ONE,
            ),
            _line(f"  first token after {PROMPT}", "s", waited, Goal(ratio_max=1.2)),
            _line("  import, until it answers", "s", imported, Goal(value_max=30)),
        ],
        samples={"tokens_per_s": dict(rates), "first_token_s": dict(first), "import_s": took_s},
    )


def measure_speculative_decoding(directory: Path, run: Run) -> Results:
    """Chat with a model split over three nodes, with and without speculative decoding."""
    tokens = run.size(TOKENS, 4)
    rates: Rates = defaultdict(list)
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory, fast=run.smoke) as internet,
    ):
        clients: dict[str, Process] = {}
        for model in dict.fromkeys(row[0] for row in _WRITTEN):
            draft_model = _MODELS[model][1].get("draft_model", "")
            # The client's node can hold the draft model; no node can hold the whole target model.
            room = (
                {"memory": "316MiB", "first_memory": "676MiB"}
                if draft_model
                else {"memory": "366MiB"}
            )
            swarm = HomeSwarm(processes, directory / model, internet, [_FAST] * 3, **room)
            clients[model] = swarm.client
            for name in filter(None, (draft_model, model)):
                path, how = _MODELS[name]
                given = {"path": checkpoint(path, directory, run), "name": name, **how}
                swarm.client.ask("import_model", _IMPORT_S, **given)
        for _ in range(run.rounds):
            for model, kind, text, temperature, _ in _WRITTEN:
                write = {"name": model, "texts": 1, "text": text, "temperature": temperature}
                clients[model].ask("write", 240.0, tokens=1, **write)
                for guess in (True, False):  # both runs find the prompt in the KV cache
                    done = clients[model].ask("write", 240.0, tokens=tokens, guess=guess, **write)
                    rates[f"{model}, {kind}, {guess}"].append(done["per_second"])
    return Results(
        [
            Line(
                f"{model} over 3 homes, {kind}",
                "tokens/s",
                {
                    "speculative": summarize(rates[f"{model}, {kind}, True"]),
                    "plain": summarize(rates[f"{model}, {kind}, False"]),
                },
                ours="speculative",
                rival="plain",
                goal=Goal(ratio_min=least),
            )
            for model, kind, *_, least in _WRITTEN
        ],
        samples=dict(rates),
    )


_FAST = Speed(up_mbit=100, down_mbit=100)  # so that the import does not take minutes
_POINT = """    def add(self, other):
        return Point(self.x + other.x, self.y + other.y)

    def subtract(self, other):
        return Point(self.x - other.x, self.y - other.y)

    def multiply(self, other):
        return Point(self.x * other.x, self.y * other.y)

"""
_CODE = 2 * _POINT + _POINT[:55]  # repetitive, so that prompt lookup can draft tokens
_PROSE = "It was a cold morning when she came to the village, and nobody was in the street. She"
_GPT2 = {"context": 1024, "weights": "bfloat16", "draft_model": "distilgpt2"}
_MODELS: dict[str, tuple[str, dict[str, Any]]] = {  # source and import options
    "SmolLM2-135M": (SMOL, {}),
    "gpt2": (GPT2, _GPT2),
    "distilgpt2": (DISTILGPT2, {"context": 1024, "weights": "int8"}),
}
_WRITTEN = (  # model, label, prompt, temperature, minimum speed-up
    ("SmolLM2-135M", "code that repeats itself", _CODE, 0.0, 4.0),
    ("SmolLM2-135M", "prose", _PROSE, 0.0, 0.95),
    ("gpt2", "prose, drafted by distilgpt2", _PROSE, 0.0, 1.8),
    ("gpt2", "the same with a temperature of 0.8", _PROSE, 0.8, 1.8),
)


def _line(name: str, unit: str, figures: Any, goal: Goal) -> Line:
    return Line(name, unit, figures, ours=THREE, rival=ONE, goal=goal)


def _train(
    swarm: HomeSwarm, name: str, settings: dict[str, Any], texts: int, steps: int, warm: int
) -> tuple[float, float, int]:
    """Returns measured and forecast samples per second, and the number of hosts."""
    settings = {"batch_max": TEXTS, "cut_every": SNAPSHOT_EVERY, **settings}
    made = swarm.client.ask("submit_language", 120.0, name=name, settings=settings)
    rate = texts / mean_s(swarm.client, name, texts, steps, warm)
    used: int = swarm.client.ask("used", name=name)["hosts"]
    swarm.client.ask("cancel", name=name)
    forecast = made["predicted"]["pipelined"] or made["predicted"]  # which `submit` chooses
    return rate, TEXTS / forecast["step_ms"] * 1e3, used
