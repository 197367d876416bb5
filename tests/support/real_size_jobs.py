"""Jobs of real models in a simulated community, with links, disks and stalls drawn from a seed."""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from typing import Any
from unittest.mock import patch

from benchmarks.community import costs, simulated
from benchmarks.community.swarm import Computer, Setup, Swarm
from benchmarks.processes import Failed
from p2pnet.api.async_network import AsyncNetwork
from p2pnet.client.log_reading import history_of
from p2pnet.community.releases import releases
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import frozen_bytes, trusted_needs
from p2pnet.rounds.community.orchestrator.backoff import Backoffs
from p2pnet.rounds.community.orchestrator.pending_round import PendingRound
from p2pnet.sim.sample_networks import OWNER_KEY
from p2pnet.v1.pnode_pb2 import Inspected

ROUNDS, VALIDATIONS, BATCH, TOKENS = 40, 5, 8, 1024
PRETRAINING_STEPS_MIN = 4000
FORECAST_FACTOR = 1.5
STALLS, STALL_S_MAX = 4, 600.0
FULL_DISK_ROUNDS = 1.0  # for so long, another program fills the first trusted node's disk
_KEYS = (
    "vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads",
    "num_key_value_heads", "tie_word_embeddings",
)  # fmt: skip


@dataclass(frozen=True)
class Model:
    """A Llama, whose adapter is trained if its frozen `weights` have a format. See `Setup`."""

    shape: tuple[int, ...]
    weights: str
    sample_s: float
    scale: int
    coarseness: tuple[int, int]


MODELS = {
    "135M-adapter": Model((49152, 576, 1536, 30, 9, 3, True), "bfloat16", 2.5, 256, (3, 4)),
    "8B-adapter": Model((128256, 4096, 14336, 32, 32, 8, False), "int4", 20.0, 2048, (12, 64)),
    "100M": Model((257, 768, 2560, 12, 12, 12, True), "", 2.5, 8192, (32, 32)),
    "1B": Model((257, 2048, 8192, 16, 32, 8, True), "", 25.0, 65536, (128, 256)),
}


@cache
def graph_of(model: Model) -> CompiledGraph:
    config = dict(
        zip(_KEYS, model.shape, strict=True), model_type="llama", max_position_embeddings=TOKENS
    )
    return costs.adapter_of(config, model.weights) if model.weights else costs.graph_of(config)


def setup_of(model: Model, computers: list[Computer], **more: Any) -> Setup:
    """The costs are fixed, so that all machines simulate the same."""
    rates = costs.Costs(0.0, model.sample_s, defaultdict(lambda: 5e-9), 1e-9)
    return Setup(
        graph_of(model), computers, BATCH, rates, simulated.CORES, scale=model.scale,
        coarseness=model.coarseness, **more,
    )  # fmt: skip


def log_uniform(rng: random.Random, least: float, most: float) -> float:
    return math.exp(rng.uniform(math.log(least), math.log(most)))


def drawn_job(seed: int, volunteers_max: int = 64) -> Job:
    """Successive seeds go through all models, with three trusted nodes and with one."""
    rng, model = random.Random(seed), list(MODELS.values())[seed % len(MODELS)]
    trusted = 1 if seed // len(MODELS) % 2 else 3
    volunteers = round(log_uniform(rng, 4, volunteers_max))
    usual_disk = trusted_needs(graph_of(model), (trusted + volunteers) // 2 + 1).disk_bytes
    computers = [
        Computer(
            up_mbit=log_uniform(rng, 2, 100),
            down_mbit=log_uniform(rng, 10, 500),
            disk_bytes=round(usual_disk * log_uniform(rng, 0.95, 3)),
        )
        for _ in range(trusted + volunteers)
    ]
    late = 1 + volunteers // 10
    setup = setup_of(model, computers[:-late], trusted=trusted, round_trips_ms=(10, 300), seed=seed)
    return Job(setup, computers[-late:])


class Job:
    """One job from its plan to its release.

    Attributes:
        failures: the promises that were broken.
    """

    def __init__(self, setup: Setup, latecomers: list[Computer], stalls: int = STALLS) -> None:
        self.swarm = Swarm(setup)
        self.failures: list[str] = []
        self.figures: dict[str, Any] = {"machines": len(setup.computers) + len(latecomers)}
        self._latecomers, self._stalls = latecomers, stalls
        self._rng = self.swarm.world.rng_of("stalls")
        self._late_peers: list[str] = []
        self._stalled_s = 0.0
        self._faults = Counter[str]()  # by group
        self._has_failed_download = False

    def play(self) -> Job:
        missed, fetch_ended = Backoffs.missed, PendingRound.fetch_ended

        def blamed(backoffs: Backoffs, group: str, *rest: Any) -> None:
            self._faults[group] += bool(group)
            missed(backoffs, group, *rest)

        def noted(current: PendingRound, signed: Any, found: Inspected) -> None:
            self._has_failed_download |= bool(found.problem)
            fetch_ended(current, signed, found)

        self._patches = ExitStack()
        self._patches.enter_context(patch.object(PendingRound, "fetch_ended", noted))
        with self.swarm.running(), patch.object(Backoffs, "missed", blamed), self._patches:
            try:
                self._train_and_release()
            except (Failed, P2PNetError) as error:
                self.failures.append(str(error))
        if faults := self._faults.total():
            self.failures.append(f"honest volunteers are blamed {faults} times")
        return self

    def _train_and_release(self) -> None:
        swarm = self.swarm
        steps, plan = self._plan()
        if why := plan["disk_error"]:
            self.figures["refused"] = why
            return
        rounds, began = plan["rounds"], swarm.world.now
        forecast_s = rounds["download_s"] + rounds["seconds"]
        self.figures |= {"steps": steps, "forecast s": round(forecast_s)}
        network = swarm.do(swarm.submit(), forecast_s)
        try:
            swarm.do(swarm.begin_job(network, steps, steps // VALIDATIONS), forecast_s)
        except UsageError as error:
            if "--disk" not in str(error):
                raise
            self.figures["refused"] = str(error)
            return
        self._disturb(steps, rounds["round_s"], 2 * forecast_s)
        swarm.run(lambda: swarm.committed_step >= steps, 2 * forecast_s, "the job does not end")
        took = (swarm.world.now - began - self._stalled_s) / forecast_s
        self.figures |= {
            "of the forecast": round(took, 2),
            "rounds": len(swarm.steps("committed")) - 1,
        }
        if took > FORECAST_FACTOR:
            self.failures.append(f"the job takes {took:.2f} times its forecast")
        if self.figures["rounds"] < ROUNDS:
            self.failures.append("the job has too few rounds for this test")
        swarm.world.run_for(STALL_S_MAX + rounds["round_s"])
        swarm.do(self._check_log(network, steps))
        self._check_standings()
        swarm.do(releases.release(swarm.user.session, OWNER_KEY, network.info, steps, {}))

    def _plan(self) -> tuple[int, dict[str, Any]]:
        """Finds a job with enough rounds."""
        steps = 400 if frozen_bytes(self.swarm.setup.graph) else PRETRAINING_STEPS_MIN
        while True:
            plan = self.swarm.do(self.swarm.plan(steps))
            rounds = plan["rounds"]["seconds"] / plan["rounds"]["round_s"]
            if rounds >= 1.1 * ROUNDS:
                return steps, plan
            steps = 50 * math.ceil(steps / 50 * 1.15 * ROUNDS / rounds)

    def _disturb(self, steps: int, round_s: float, limit_s: float) -> None:
        """Runs most of the job, and lets things happen at random steps."""
        swarm, rng = self.swarm, self._rng
        events = [(rng.uniform(0.0, 0.9), self._stall) for _ in range(self._stalls)]
        events += [(0.5, self._join), (rng.uniform(0.2, 0.8), lambda: self._fill_disk(round_s))]
        for share, happen in sorted(events, key=lambda each: each[0]):
            swarm.run(
                lambda step=share * steps: swarm.committed_step >= step,
                limit_s,
                "the job does not end",
            )
            swarm.world.after(rng.uniform(0.0, round_s / 2), happen)

    def _join(self) -> None:
        self._late_peers = list(map(self.swarm.join, self._latecomers))

    def _stall(self) -> None:
        swarm, rng = self.swarm, self._rng
        node = rng.choice(rng.choice((swarm.trusted, list(swarm.nodes.values()))))
        seconds = rng.uniform(10.0, STALL_S_MAX)
        self._stalled_s += seconds
        swarm.stall(node.machine, seconds)
        if node is swarm.trusted[0]:  # whose computer runs the client too
            swarm.stall(swarm.user_loop.machine, seconds)

    def _fill_disk(self, round_s: float) -> None:
        """Fills it when a volunteer has an update to send.

        A commit that needs room may end the round first. So a sole trusted node's disk is filled
        again, until a download has failed.
        """
        store, seconds = self.swarm.trusted[0].store, FULL_DISK_ROUNDS * round_s
        reported, trusted = PendingRound.reported, self.swarm.community.trusted

        def fill_before_upload(current: PendingRound, peer: str, *rest: Any) -> float:
            if peer not in trusted:
                waiting.stop()
                self._stalled_s += seconds
                self.swarm.world.after(seconds, make_room, store.bytes_max)
                store.bytes_max = 0
            return reported(current, peer, *rest)

        def make_room(bytes_max: int) -> None:
            store.bytes_max = bytes_max
            if len(trusted) == 1 and not self._has_failed_download:
                waiting.start()

        waiting = patch.object(PendingRound, "reported", fill_before_upload)
        waiting.start()
        self._patches.callback(waiting.stop)

    async def _check_log(self, network: AsyncNetwork, steps: int) -> None:
        job = (await history_of(self.swarm.user.session, network.info)).job
        if job.end is None or job.end.state != "done":
            self.failures.append(f"the job is not done: {job.end}")
        due = [score.step * VALIDATIONS // steps for score in job.all_scores]
        if missing := set(range(1, VALIDATIONS + 1)).difference(due):
            self.failures.append(f"validations {sorted(missing)} are not scored")

    def _check_standings(self) -> None:
        """A volunteer has standing once it has read the log, fetched the model and trained."""
        standings = self.swarm.trusted[0].standings
        if standings.offenders():
            self.failures.append("an honest volunteer is penalized")
        for peer in self._late_peers:
            if not standings.has_standing(peer, ""):
                self.failures.append("a latecomer cannot work")
