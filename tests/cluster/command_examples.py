"""Writes the table of verbs in the manual anew: `python tests/cluster/command_examples.py`.

Each example is typed at a small swarm, in this order, and a line of what it prints is shown. So the
table says what happens; `test_manual.py` and `test_docs.py` notice when it no longer does.
"""

from __future__ import annotations

import re
import shlex
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

from manual import VERBS, VERBS_BEGIN, VERBS_END, table_of_verbs, verb_of, verbs
from swarm import COMMAND, Process, Swarm, loaded
from test_manual import Reader

LINE_WORDS_MAX = 5
SHARED = "file:///mnt/shared"


@dataclass(frozen=True)
class Example:
    """What is typed after `p2pnet`, and a part of the line to show; "": the first line.

    Attributes:
        also: typed as well, but not shown, such as a port that is free.
        at: at which of the two nodes.
        stays: whether it runs until it is stopped.
        prints: the line, where it cannot be typed here.
    """

    typed: str
    shows: str = ""
    also: str = ""
    at: int = 0
    stays: bool = False
    prints: str = ""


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
    Example("top", prints="digits step 45 loss 1.51 ▁▃▆█"),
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
    Example("serve digits", prints="2 more peers answer for digits, as of step 45."),
    Example("quarantine list"),
    Example("quarantine show digits PEER", prints="what the host has signed"),
    Example("quarantine lift digits PEER", prints="PEER can get VNodes again"),
    Example("data register numbers digits:train", "samples"),
    Example("data list", "numbers"),
    Example("data show numbers", "x:"),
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
    Example(
        "import HuggingFaceTB/SmolLM2-135M-Instruct --name smol",
        prints="smol is placed: 135 million parameters",
    ),
    Example("generate smol --prompt 'Once upon'", prints="Once upon a time, there was a"),
    Example("chat smol", prints="Hello! How can I help you today?"),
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
    Example("sim --scenario takeover", "takeover"),
    Example("demo", prints="accuracy 0.95 after three nodes were killed"),
    Example(
        "gateway hivemind", prints="hivemind programs reach it with any of these initial_peers"
    ),
    Example("train digits --data digits:train --detach"),
    Example("attach digits", "after"),
    Example("jobs", "digits"),
    Example("train digits --data digits:train --detach", also="--epochs 100"),
    Example("stop digits"),
    Example("pause"),
    Example("resume"),
    Example("charter key"),
    Example("charter new club --threshold 2 --governor KEY", prints="Charter 7ad301…"),
    Example("charter show", prints="club 7ad301…"),
    Example("charter apply digits", prints="may train: anyone"),
    Example("charter verify", prints="The swarm has what the …"),
    Example("charter history", prints="club: 52a86f40 of 2026-12-24 13:40"),
    Example("propose --release 45 --of digits", prints="1c99a292 open, until 2027-01-07 13:40"),
    Example("proposals", prints="release: none -> digits-45 …"),
    Example("sign 1c99a292", prints="1c99a292 decided"),
    Example("object 1c99a292 --why 'too early'", prints="12D3Ko… objects: too early"),
    Example("fork my-digits", prints="my-digits (15edfa…) goes on from step 45, …"),
    Example("cancel digits", "closed"),
    Example("drain"),
    Example("leave"),
    Example("purge", prints="Deleted 31 files (2.1 MiB) in ~/.p2pnet."),
)


def typed(folder: Path) -> Iterator[tuple[Example, str]]:
    """Types the examples at a swarm of two nodes, of which one hosts; what each prints."""
    with Swarm(folder) as swarm:
        (folder / "shared").mkdir()
        swarm.grow(1, "--state", f"file://{folder}/shared")
        swarm.join("--memory", "0")
        reader = Reader(swarm, folder, {})
        names = {"PEER": swarm.nodes[1].peer_id, SHARED: f"file://{folder}/shared"}
        names["third"] = f"{folder}/third"
        for example in EXAMPLES:
            text = _type(example, reader, names)
            if example.typed == "service key":
                names["KEY"] = text.split()[0]
            elif example.typed == "submit digits":
                names["ID"] = text.partition("(")[2].partition(")")[0]
            yield example, _line(text, example.shows).replace(str(folder), "")


def _type(example: Example, reader: Reader, names: Mapping[str, str]) -> str:
    words = [names.get(it, it) for it in shlex.split(f"{example.typed} {example.also}")]
    if example.prints:
        return example.prints
    if example.stays:
        return _until_shown(reader.swarm, words, example.shows)
    done = reader.p2pnet(*words, at=example.at)
    return done.out + done.err


def _until_shown(swarm: Swarm, words: list[str], shows: str) -> str:
    env = {**swarm.env, "P2PNET_DATA_DIR": str(swarm.nodes[0].data_dir)}
    process = Process([*COMMAND, *words], env, swarm.directory / "verb.log", loaded())
    try:
        while (line := process.next_line()) is not None:
            if shows in line:
                return line
        raise AssertionError(process.describe())
    finally:
        process.signal(signal.SIGTERM)
        process.wait()
        process.end()


def _line(text: str, shows: str) -> str:
    """The line to show, in few words."""
    found = [line for line in text.splitlines() if line.strip() and shows in line]
    assert found, (shows, text)
    words = re.sub(r"(\w{6})\w{20,}", r"\1…", re.sub(r"[│┃━`]", " ", found[0])).split()
    if len(words) == 1 and "/" not in words[0][:1]:  # base64
        words = [words[0][:7]]
    return " ".join(words[:LINE_WORDS_MAX]) + " …" * (len(words) > LINE_WORDS_MAX)


def table(lines: Mapping[str, tuple[str, str]]) -> str:
    """The table, of (example, line) by verb."""
    rows = ["| for | example | prints |", "|---|---|---|"]
    for verb, purpose in verbs():
        example, line = lines[verb]
        rows.append(f"| {purpose} | `p2pnet {example}` | `{line}` |".replace("\n", " "))
    return "\n".join(rows) + "\n"


def shape(table: str) -> list[str]:
    """Its rows, whatever the numbers, digests and peers are."""
    return re.sub(r"…\w{8}|\w{6}…|\d[\d.,:-]*", "#", table).splitlines()


def made(folder: Path) -> str:
    """The table as the examples make it."""
    lines: dict[str, tuple[str, str]] = {}
    for example, line in typed(folder):
        lines.setdefault(verb_of(example.typed), (example.typed, line))
    return table(lines)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        new = made(Path(directory))
    kept = dict(zip(shape(table_of_verbs()), table_of_verbs().splitlines(), strict=True))
    new = "".join(
        f"{kept.get(same, row)}\n" for same, row in zip(shape(new), new.splitlines(), strict=True)
    )
    before, _, rest = VERBS.read_text().partition(VERBS_BEGIN)
    VERBS.write_text(before + VERBS_BEGIN + new + VERBS_END + rest.partition(VERBS_END)[2])
