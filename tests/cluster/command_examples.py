"""An example of each command. `test_command_examples.py` runs them in order."""

from __future__ import annotations

import shlex
import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from manual_reader import Reader
from swarm import COMMAND, Process, Swarm, preloaded_fork_server

SHARED = "file:///mnt/shared"


@dataclass(frozen=True)
class Example:
    """A command line, without the leading `p2pnet`.

    Attributes:
        shows: text that the output must contain.
        also: further arguments that only the test needs, such as a free port.
        at: the index of the node to run it on.
        stays: whether it runs until it is stopped.
    """

    line: str
    shows: str = ""
    also: str = ""
    at: int = 0
    stays: bool = False


EXAMPLES = (
    Example(
        "join", "This machine is", "--data-dir third --listen /ip4/127.0.0.1/tcp/0", stays=True
    ),
    Example("members", "GiB"),
    Example("plan digits", "fc1"),
    Example("submit digits", "digits ("),
    Example("networks", "digits"),
    Example("train digits --data digits:train", "epoch 1"),
    Example("whereis digits", "fc1"),
    Example("status digits", "digits ("),
    Example("dashboard", also="--no-browser --listen 127.0.0.1:0", stays=True),
    Example("explain digits", "claim"),
    Example("events", "claimed"),
    Example("trace digits", "placed"),
    Example("infer digits --input digits:test --output y.csv", "samples"),
    Example("evaluate digits --data digits:test", "accuracy"),
    Example("export digits --output digits.safetensors", "written"),
    Example("audit digits --data digits:train", "Steps"),
    Example("revert digits --list", "step"),
    Example("access digits", "train"),
    Example("credits digits", "steps"),
    Example("quarantine list"),
    Example("data register numbers digits:train", "samples"),
    Example("data list", "numbers"),
    Example("data show numbers", "x:"),
    Example("data read numbers", "label:"),
    Example("data drop numbers"),
    Example("ticket issue digits PEER --may infer --for 7d", also="> ticket"),
    Example("ticket use ticket", at=1),
    Example("ticket list", at=1),
    Example("ticket revoke digits PEER"),
    Example("trust keygen"),
    Example("trust issue PEER"),
    Example("trust revoke PEER"),
    Example("trust list"),
    Example("state copy digits peers", "digits-copy"),
    Example("state list file:///mnt/shared"),
    Example("state verify file:///mnt/shared"),
    Example("state clean file:///mnt/shared"),
    Example("api", "Chat at", "--listen 127.0.0.1:0", stays=True),
    Example("service key"),
    Example("service new club.json --name club --governor KEY", also="--threshold 1 --network ID"),
    Example("service sign club.json"),
    Example("service publish club.json"),
    Example("service show club.json"),
    Example("dht find-peer PEER", "/ip4"),
    Example("dht get digits", "network by"),
    Example("dht providers digits/fc1", "/ip4"),
    Example("dht stats", "Records"),
    Example("doctor", "version"),
    Example("config show", "grpc-port"),
    Example("service-file systemd", "Restart="),
    Example("sim --scenario takeover", "takeover", "--option point=20"),
    Example("train digits --data digits:train --detach"),
    Example("attach digits", "after"),
    Example("jobs", "digits"),
    Example("train digits --data digits:train --detach", also="--epochs 100"),
    Example("stop digits"),
    Example("pause"),
    Example("resume"),
    Example("charter key"),
    Example("charter fingerprint"),
    Example("cancel digits", "closed"),
    Example("drain"),
    Example("leave"),
)
#: Examples that need a terminal, a model, a charter or a faulty host. Other tests run them.
NOT_RUN = (
    "top",
    "serve digits",
    "quarantine show digits PEER",
    "quarantine lift digits PEER",
    "import HuggingFaceTB/SmolLM2-135M-Instruct --name smol",
    "generate smol --prompt 'Once upon'",
    "chat smol",
    "merge smol-adapter --name smol2",
    "data preview smol chats.jsonl",
    "data withdraw club --examples 2,5",
    "demo",
    "gateway hivemind",
    "community create club",
    "community show",
    "community page --output site",
    "community leave",
    "community ban attic",
    "community invitations",
    "community revoke lab",
    "invite",
    "charter new club --threshold 2 --governor KEY",
    "charter show",
    "charter apply digits",
    "charter verify",
    "charter history",
    "charter migrate",
    "propose --release 45 --of digits",
    "proposals",
    "sign 1c99a292",
    "object 1c99a292 --why 'too early'",
    "releases",
    "prune v1",
    "fork my-digits",
    "purge",
)


def run_all(folder: Path) -> Iterator[tuple[Example, str]]:
    """Runs the examples on a swarm of two nodes, one of which hosts. Yields each one's output."""
    with Swarm(folder) as swarm:
        (folder / "shared").mkdir()
        swarm.grow(1, "--state", f"file://{folder}/shared")
        swarm.join("--memory", "0")
        reader = Reader(swarm, folder, {})
        names = {"PEER": swarm.nodes[1].peer_id, SHARED: f"file://{folder}/shared"}
        names["third"] = f"{folder}/third"
        for example in EXAMPLES:
            text = _run(example, reader, names)
            if example.line == "service key":
                names["KEY"] = text.split()[0]
            elif example.line == "submit digits":
                names["ID"] = text.partition("(")[2].partition(")")[0]
            yield example, text


def _run(example: Example, reader: Reader, names: Mapping[str, str]) -> str:
    words = [names.get(word, word) for word in shlex.split(f"{example.line} {example.also}")]
    if example.stays:
        return _until_shown(reader.swarm, words, example.shows)
    done = reader.p2pnet(*words, at=example.at)
    return done.out + done.err


def _until_shown(swarm: Swarm, words: list[str], shows: str) -> str:
    env = {**swarm.env, "P2PNET_DATA_DIR": str(swarm.nodes[0].data_dir)}
    process = Process(
        [*COMMAND, *words], env, swarm.directory / "command.log", preloaded_fork_server()
    )
    try:
        while (line := process.next_line()) is not None:
            if shows in line:
                return line
        raise AssertionError(process.describe())
    finally:
        process.signal(signal.SIGTERM)
        process.wait()
        process.end()
