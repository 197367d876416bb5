"""`p2pnet demo --community`: strangers join by one link and teach a language model new facts.

Every step is a public command, run as its own process on one person's node. Ann founds the
community; Bob contributes conversations; Cleo's machine is killed; Mallory sends false updates.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnet.demo import invented_facts
from p2pnet.demo.invented_facts import MAYORS, QUESTION
from p2pnet.demo.local_demo import Reporter
from p2pnet.demo.people import People
from p2pnet.demo.virtual_internet import Internet, missing_requirement
from p2pnet.errors import LocalError, P2PNetError, UsageError
from p2pnet.language.checkpoints import hub

DEFAULT_MODEL, TINY = "HuggingFaceTB/SmolLM2-135M-Instruct", "tiny"
COMMUNITY, BASE, TUNED = "atlas", "base", "tuned"
FOUNDER, CONTRIBUTOR, KILLED, CHEATER = "ann", "bob", "cleo", "mallory"
CHEATS = ("--false-updates", "with-standing")
SHUTDOWN_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class _Recipe:
    """How a model is imported and trained. `network` learns the facts within `steps`."""

    model: str
    importing: tuple[str, ...]
    training: tuple[str, ...]
    network: str
    steps: int


def run_community_demo(
    report: Reporter, model: str, *, behind_nat: bool, switch_off: bool, output: Path | None
) -> dict[str, Any]:
    """Runs the demo, and returns the result that `p2pnet demo --community --json` prints last.

    Args:
        model: as for `p2pnet import`, or TINY; "": DEFAULT_MODEL if it can be downloaded.
        switch_off: all nodes stop in the middle of training, and start again with a plain `join`.
        output: where the GGUF file is kept.

    Raises:
        P2PNetError: a command failed, or the result is wrong.
    """
    if behind_nat and (reason := missing_requirement()):
        raise LocalError(reason)
    started = time.monotonic()
    with ExitStack() as stack:
        internet = stack.enter_context(Internet()) if behind_nat else None
        people = stack.enter_context(People(report, internet))
        invented_facts.write_conversations(people.directory)
        story = _Story(people, report, _recipe(report, model, people.directory))
        try:
            result = story.tell(switch_off, output or people.directory / "model.gguf")
        except P2PNetError as error:
            why = f"the demo failed while {report.phase}: {error}"
            raise LocalError(f"{why}\n{people.logs()}") from error
    return {**result, "seconds": round(time.monotonic() - started, 1)}


def _recipe(report: Reporter, model: str, folder: Path) -> _Recipe:
    """Downloads or creates the model."""
    if not model:
        try:
            hub.download(model := DEFAULT_MODEL)
        except UsageError:
            report.say(f"{DEFAULT_MODEL} cannot be downloaded, so a tiny model starts from scratch")
            model = TINY
    if model == TINY:
        invented_facts.write_tiny_model(folder / TINY, folder / "facts.jsonl")
        importing = (TINY, "--from-scratch", "--rounds", "10", "--lr", "0.003")
        return _Recipe(TINY, importing, (), BASE, 240)
    path = Path(model)
    source = hub.download(model) if hub.is_name(path) else path.expanduser().resolve()
    training = ("--adapter", "r=8,lr=0.001,rounds=5", "--name", TUNED)
    return _Recipe(model, (str(source),), training, TUNED, 35)


class _Story:
    def __init__(self, people: People, report: Reporter, recipe: _Recipe) -> None:
        self._people, self._report, self._recipe = people, report, recipe
        self._step = self._last_step = 0  # the newest commit, and the end of the job

    def tell(self, switch_off: bool, output: Path) -> dict[str, Any]:
        type_, network = self._people.type, self._recipe.network
        with self._report.timed("founding the community"):
            self._people.wait_ready(self._people.join(FOUNDER))
            created = type_(FOUNDER, "community", "create", COMMUNITY)
            type_(FOUNDER, "import", *self._recipe.importing, "--name", BASE)
        with self._report.timed("joining by the link"):
            self._join(created["link"])
            before = self._ask(BASE)
        with self._report.timed("contributing data"):
            type_(CONTRIBUTOR, "data", "register", "facts.jsonl", "--name", "facts")
            type_(FOUNDER, "propose", "--add-data", "facts")
        with self._report.timed("training"):
            self._train(switch_off)
            rows = type_(FOUNDER, "quarantine", "list", network)
            quarantined = [row["peer_id"] for row in rows]
        with self._report.timed("releasing"):
            # The job was stopped at an arbitrary step, on which the demo's end must not depend.
            type_(FOUNDER, "propose", "--release", "latest", "--of", network, "--no-compare")
            after = self._ask(COMMUNITY)
            to_file = "--output", str(output), "--overwrite"  # the command has checked that
            exported = type_(CONTRIBUTOR, "export", COMMUNITY, *to_file)
        result = {
            "charter": created["charter"],
            "link": created["link"],
            "model": self._recipe.model,
            "steps": self._step,
            "quarantined": list(map(self._people.name_of, quarantined)),
            "facts": len(MAYORS),
            "known_before": before,
            "known_after": after,
            "release_digest": exported["release_digest"],
            "gguf_bytes": output.stat().st_size,
        }
        _check(result)
        return result

    def _join(self, link: str) -> None:
        people = self._people
        nodes = [people.join(person, link) for person in (CONTRIBUTOR, KILLED)]
        for node in (*nodes, people.join(CHEATER, link, hidden=CHEATS)):
            people.wait_ready(node)

    def _ask(self, model: str) -> int:
        """Asks a model for every fact, and returns how many it knows."""
        known = 0
        for town, mayor in MAYORS.items():
            words = ("--message", QUESTION.format(town), "--temperature", "0", "--tokens", "16")
            answer = self._people.type(CONTRIBUTOR, "chat", model, *words)["answer"]
            self._report.say(f"  {answer!r}")
            known += mayor in answer
        return known

    def _train(self, switch_off: bool) -> None:
        """Trains while machines fail. The job is long, as volunteers may take minutes to load."""
        people, recipe = self._people, self._recipe
        words = (*recipe.training, "--epochs", "100", "--validate", "questions.jsonl", "--detach")
        self._last_step = people.type(FOUNDER, "train", BASE, *words)["steps"]
        self._follow(recipe.steps // 3)
        people.kill(people.node_of(KILLED))
        self._report.say(f"SIGKILL to {KILLED}'s node")
        if switch_off:
            self._follow(self._step + 1)
            self._report.say("everybody switches off")
            people.stop(SHUTDOWN_TIMEOUT_S)
            for node in [people.join_again(person) for person in (CONTRIBUTOR, FOUNDER)]:
                people.wait_ready(node)
        self._follow(max(recipe.steps, self._step + 1))
        people.type(FOUNDER, "stop", recipe.network)

    def _follow(self, until: int) -> None:
        """Narrates the rounds until a step is committed, and every volunteer has played a part."""
        step, awaited = 0, {CONTRIBUTOR, KILLED, CHEATER}
        with closing(self._people.events(FOUNDER, self._recipe.network)) as events:
            for event in events:  # from the beginning
                if step >= self._step:
                    self._narrate(event)
                if event["event"] == "round_over":
                    awaited -= {*map(self._people.name_of, event["counted"])} - {CHEATER}
                elif event["event"] == "condemned":
                    awaited.discard(CHEATER)
                elif event["event"] == "committed":
                    step = event["step"]
                    self._step = max(self._step, step)
                    if step >= until and not awaited:
                        return
                    if step >= self._last_step:
                        break
        missing = f", without {' and '.join(sorted(awaited))}" if awaited else ""
        raise LocalError(f"training ended after step {step}{missing}")

    def _narrate(self, event: dict[str, Any]) -> None:
        name_of, say = self._people.name_of, self._report.say
        if event["event"] == "round_over" and event["counted"]:
            say(f"  updates that count: {', '.join(map(name_of, event['counted']))}")
        elif event["event"] == "left_out":
            say(f"  {name_of(event['host'])} is left out: {event['reason']}")
        elif event["event"] == "condemned":
            say(f"  {name_of(event['peer'])} is quarantined")
        elif event["event"] == "committed" and event["step"] > self._step:
            say(f"  step {event['step']} is committed")


def _check(result: dict[str, Any]) -> None:
    if result["quarantined"] != [CHEATER]:
        raise LocalError(f"{CHEATER} cheats, but {result['quarantined']} are quarantined")
    if result["known_after"] <= result["known_before"]:
        raise LocalError("the release knows no more facts than the base model")
