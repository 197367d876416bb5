"""After all machines were switched off, a plain `join` restores everything.

Row R27 in tests/bar runs many such shutdowns in virtual time.
"""

from __future__ import annotations

import json
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from digits import BATCH, DIGITS, SEED, torch_reference
from scale import SCALE, cases
from scripted_model import published
from swarm import Figure, Swarm, until

from p2pnet.base.keys import KeyPair
from p2pnet.compute.state import model_digest
from p2pnet.data.datasets import open_data, steps_of
from p2pnet.errors import P2PNetError

SNAPSHOT_EVERY = DIGITS["cut_every"]
EPOCHS = 2
STEPS = EPOCHS * steps_of(len(open_data("digits:train")[0]), BATCH, 1)
REVOKED = KeyPair.from_seed(bytes(32)).peer_id
READY_S, DONE_S = 60.0, 120.0  # generous, for a busy machine
ORDER = ("--batch-size", str(BATCH), "--seed", str(SEED))

SIGTERM, SIGKILL, IN_A_COMMIT = "SIGTERM", "SIGKILL", "SIGKILL in a commit"
CASES = cases([2, 1, 5], [IN_A_COMMIT, SIGTERM, SIGKILL], [0, 10, 180])

pytestmark = pytest.mark.more


class Home:
    """A group of machines with every kind of persistent state."""

    def __init__(self, swarm: Swarm, machines: int) -> None:
        self.swarm = swarm
        self.directory = swarm.directory
        swarm.grow(machines)

    def ask(self, *words: str) -> list[Any]:
        """Runs a command on the first machine, and returns its output."""
        done = self.swarm.cli(*words, "--json", node=self.swarm.nodes[0])
        assert done.rc == 0, done
        return done.lines

    def fill(self) -> None:
        """Creates a dataset, a trained network, a language model, an adapter, a revocation and a
        job.
        """
        self.ask("data", "register", "mine", "digits:train")
        for name in ("trained", "job"):
            spec = self.directory / f"{name}.json"
            spec.write_text(json.dumps({**DIGITS, "name": name}))
            self.ask("submit", str(spec))
        self.ask("train", "trained", "--data", "mine", *ORDER)
        published(self.directory / "model", scale=4.0)
        self.ask("import", str(self.directory / "model"), "--name", "lm")
        text = self.directory / "text"
        text.write_text("Goodbye. " * 60)
        self.ask("train", "lm", "--adapter", "r=2,lr=0.1", "--data", f"text:{text}")
        key = ("--key", str(self.directory / "authority"))
        self.ask("trust", "keygen", *key)
        self.ask("trust", "revoke", REVOKED, *key)

    def thing(self, what: str) -> Any:
        """One of those items, as users see it."""
        client = self.swarm.nodes[0].client
        match what:
            case "data":
                return client.dataset("mine")["digest"]
            case "trained" | "lm-adapter":
                return client.network(what).digest()
            case "lm":
                chat_args = ("--message", "Hello", "--temperature", "0", "--tokens", "9")
                return self.ask("chat", "lm", *chat_args)[-1]["answer"]
            case _:
                key = ("--key", str(self.directory / "authority"))
                return [row["peer_id"] for row in self.ask("trust", "list", *key)[-1]]

    def things(self) -> dict[str, Any]:
        """All items except the job."""
        return {
            name: self.thing(name) for name in ("data", "trained", "lm", "lm-adapter", "revoked")
        }

    def job(self) -> dict[str, Any]:
        """The detached job."""
        return next(job for job in self.swarm.nodes[0].client.jobs() if job["network"] == "job")

    def switch_off(self, how: str) -> None:
        """Starts a job, and switches all machines off while it runs."""
        first = self.swarm.nodes[0]  # it orchestrates what is submitted through it
        events = first.events()
        self.ask("train", "job", "--data", "mine", *ORDER, "--epochs", str(EPOCHS), "--detach")
        while (
            step := events.next("decided")[1]["step"]
        ) < 2 * SNAPSHOT_EVERY or step % SNAPSHOT_EVERY:
            pass
        if how == IN_A_COMMIT:  # while hosts store states, or the log is written
            first.kill()
        for node in self.swarm.nodes:
            node.kill(signal.SIGTERM if how == SIGTERM else signal.SIGKILL)
        for node in self.swarm.nodes:
            node.process.wait()
            node.end()

    def switch_on(self) -> None:
        """Restarts all nodes with a plain `join` and no bootstrap peer."""
        before, self.swarm.nodes = self.swarm.nodes, []
        self.swarm.bootstrap.unlink()
        launched = [self.swarm.launch(node.data_dir, "--no-lan") for node in before]
        for node, started in zip(before, launched, strict=True):
            again = self.swarm.up(*started)
            assert (again.peer_id, again.addr) == (node.peer_id, node.addr)


@pytest.mark.parametrize(("machines", "how", "off_s"), CASES if SCALE.as_written else CASES[:1])
def test_everything_is_restored_after_full_shutdown(
    tmp_path: Path, figure: Figure, machines: int, how: str, off_s: float
) -> None:
    with Swarm(tmp_path) as swarm:
        home = Home(swarm, machines)
        home.fill()
        things = home.things()
        assert things["revoked"] == [REVOKED]
        home.switch_off(how)
        threading.Event().wait(off_s)
        home.switch_on()
        began = time.monotonic()

        def there() -> bool:
            try:
                return home.things() == things
            except (P2PNetError, AssertionError):
                return False

        until(there, READY_S, f"all of {things}")
        figure(f"{machines} machines, {how}: all there {time.monotonic() - began:.1f} s after join")
        until(lambda: home.job()["state"] == "done", DONE_S, "the job goes on to its end")
        assert home.job()["model_digest"] == model_digest(torch_reference(STEPS))
