"""What a release costs over home links, and how its chats scale with the hosts."""

from __future__ import annotations

import json
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.community.cpu_shares import CpuShares
from benchmarks.community.laptop import write_corrections
from benchmarks.community.machines import COMMAND_S, JOB_S, EventLog, Machine, found_community
from benchmarks.processes import Failed, Processes
from benchmarks.runtime import models
from benchmarks.runtime.home_links import HomeLinks, Speed
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize

_MIB = 1 << 20
_R34_LINK = Speed(up_mbit=5, down_mbit=25, round_trip_ms=80)
_SETUP_LINK = Speed(1000, 1000, _R34_LINK.round_trip_ms)  # until all have the base model
_HOST_CORES = 0.3
_SERVERS, _CHATS_PER_SERVER, _CHAT_TOKENS = 4, 10, 32
_CHATS_PER_USER = 3  # on average; each follows the last at once


def measure_release(directory: Path, run: Run) -> Results:
    """`propose --release --no-compare` with three trusted nodes, and a member that follows."""
    model, data = _checkpoint(directory, run), write_corrections(directory)
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory, fast=run.smoke) as internet,
    ):

        def join(name: str, *link: str) -> Machine:
            return Machine(processes, internet, None, directory / name, *link, speed=_SETUP_LINK)

        founder, *others, member = machines = found_community(join, 4)
        _trust(founder, others)
        founder.finish("import", model, "--name", "base")
        member.finish("chat", "base", "--local", "--message", "Hello", "--tokens", 1)
        for machine in machines:
            machine.change_link(_R34_LINK)
        times_s, traffic_mib, served = [], [], EventLog(member)
        for week in range(1, run.rounds + 1):
            job = "--adapter", "r=8", "--data", data, "--epochs", week, "--rehearsal", 0
            founder.finish("train", "base", "--name", f"week{week}", *job, "--allow-strangers")
            served.keep_only(f"release{week}")
            began, before_bytes = time.monotonic(), member.traffic_bytes()
            release = "--release", "latest", "--of", f"week{week}", "--as", f"release{week}"
            founder.finish("propose", *release, "--no-compare")
            times_s.append(time.monotonic() - began)
            served.wait_for("serving", timeout_s=JOB_S)
            traffic_mib.append((member.traffic_bytes() - before_bytes) / _MIB)
    took = {P2PNET: summarize(times_s)}
    lines = [
        Line("a release without a comparison", "s", took, goal=Goal(value_max=90)),
        Line("a member's traffic until it has it", "MiB", {P2PNET: summarize(traffic_mib)}),
    ]
    return Results(lines, ["Links have 5 Mbit/s up, 25 down, and round trips of 80 ms."])


def measure_serving(directory: Path, run: Run) -> Results:
    """40 chats at once from a member without room for the model: on one host, then on three."""
    model = _checkpoint(directory, run)
    with CpuShares() as shares, Processes(directory) as processes:

        def join(name: str, *link: str) -> Machine:
            memory = "0" if name == "v3" else "4GiB"
            return Machine(processes, None, shares, directory / name, *link, memory=memory)

        founder, *others, member = found_community(join, 4)
        founder.finish("import", model, "--name", "base")
        founder.finish("propose", "--release", "latest", "--of", "base", "--no-compare")
        alone = _tokens_per_s([founder], member, run)
        logs = [EventLog(host) for host in (founder, *others)]
        _trust(founder, others)
        _wait_for_replicas(logs)
        together = _tokens_per_s([founder, *others], member, run)
    figures = {"three hosts": summarize(together), "one host": summarize(alone)}
    line = Line("40 chats", "tokens/s", figures, "one host", Goal(ratio_min=2.5), "three hosts")
    return Results([line], [f"Each host has {_HOST_CORES} of a core, and all are on loopback."])


def _checkpoint(directory: Path, run: Run) -> str:
    return models.checkpoint(run.size(models.SMOL, models.TINY), directory, run)


def _trust(founder: Machine, others: Sequence[Machine]) -> None:
    founder.finish("propose", *(f"--add-trusted={other.peer_id}" for other in others))


def _wait_for_replicas(logs: Sequence[EventLog]) -> None:
    """Waits until the hosts serve the release, except the one to which it is allocated."""
    until = time.monotonic() + JOB_S
    while sum(bool(log.steps("serving")) for log in logs) < len(logs) - 1:
        if time.monotonic() > until:
            raise Failed("the new trusted nodes do not serve the release")
        time.sleep(1)


def _tokens_per_s(hosts: Sequence[Machine], member: Machine, run: Run) -> list[float]:
    """The rate of each round of chats, after one in which the hosts compile their kernels."""
    servers = [member.start("api", "--listen", "127.0.0.1:0") for _ in range(run.size(_SERVERS, 1))]
    urls = [json.loads(server.line(COMMAND_S))["base_url"] for server in servers]
    urls *= _CHATS_PER_SERVER
    rates = []
    for number in range(1 + run.rounds):
        for host in hosts:
            host.limit(_HOST_CORES if number else None)
        chats = iter(range(len(urls) * (_CHATS_PER_USER if number else 1)))
        began = time.monotonic()
        with ThreadPoolExecutor(len(urls)) as pool:
            tokens = sum(pool.map(partial(_keep_chatting, number, chats), urls))
        rates.append(tokens / (time.monotonic() - began))
    for host in hosts:
        host.limit(None)
    for server in servers:
        server.end()
    return rates[1:]


def _keep_chatting(round_number: int, chats: Iterator[int], url: str) -> int:
    """One user, who takes the next of the round's chats until none is left."""
    return sum(_chat(url, f"{round_number}.{chat}: Write a long story.") for chat in chats)


def _chat(url: str, prompt: str) -> int:
    """Returns the number of tokens in the reply."""
    messages = [{"role": "user", "content": prompt}]
    body = {"model": "bench", "messages": messages, "max_tokens": _CHAT_TOKENS, "temperature": 0}
    request = urllib.request.Request(
        f"{url}/chat/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=JOB_S) as reply:
        return int(json.load(reply)["usage"]["completion_tokens"])
