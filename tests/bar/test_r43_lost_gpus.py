"""R43, failures: a GPU that runs out of memory or is lost, at any call, costs no job and no reply.

Each story first runs without a fault, which counts the stand-in's calls. The seed then draws the
call that fails. The story must end as before, with neither the data nor a machine blamed.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import round_jobs
from community_rounds import community, standings
from community_rounds import train as train_rounds
from gpu_nodes import fast_float16, install_gpu, stand_in_driver
from job_swarm import FedSwarm, submitted
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from node_users import user_of
from objective_jobs import imported
from other_device import FAULTS, Fault, failing
from scale import SCALE
from small_network import batch, plain, plain_output, submit, train

from p2pnet import AsyncNetwork
from p2pnet.compute import components
from p2pnet.errors import P2PNetError
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.rounds.community.orchestrator.verification_task import UNDECIDED
from p2pnet.rounds.orchestrator.participants import Participants
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.host_shell import GPU_RELEASE_AFTER_S
from p2pnet.vnode.inference import inference_shell

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 4
STORY_S = 300.0  # in virtual time
ACCUSATIONS = ("condemned", "disputed", "referee_faulty", "referees_doubted", "unstable")

Story = Callable[[Path, Fault], Awaitable[None]]


@asynccontextmanager
async def with_gpu(swarm: MemorySwarm, name: str, fault: Fault) -> AsyncIterator[None]:
    """Gives a node the faulty card. At the end the node pauses, which frees the card's memory."""
    for node in swarm.nodes.values():
        await node.host.compute.ensure_fingerprint()
    host = swarm[name].host
    compute = install_gpu(swarm[name], is_auto=False)
    refusals = mock.patch.object(
        Participants, "refused", autospec=True, side_effect=Participants.refused
    )
    with failing(fault), refusals as refused:
        yield
        host.pause()
        host.drop_all()
        await asyncio.sleep(2 * GPU_RELEASE_AFTER_S)
    assert (compute.device == "cpu") == fault.has_struck, "the node still uses its GPU"
    assert BAD_REQUEST not in [call.args[2] for call in refused.call_args_list]
    assert [event for kind in ACCUSATIONS for event in swarm.emitted(kind)] == []
    # While the only trusted node reloads, an update may be dropped, which is no penalty.
    assert {event.get("reason", "") for event in swarm.emitted("repeated")} <= {"", UNDECIDED}


async def train_in_steps(path: Path, fault: Fault, nodes: str, check: str) -> None:
    async with MemorySwarm(path, nodes) as swarm, with_gpu(swarm, nodes[-1], fault):
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check=check)
        assert (await train(session, network, STEPS)).digest == plain(STEPS)[0]


async def only_host(path: Path, fault: Fault) -> None:
    await train_in_steps(path, fault, "a", "off")


async def pipeline_stage(path: Path, fault: Fault) -> None:
    await train_in_steps(path, fault, "ab", "off")


async def verified_replica(path: Path, fault: Fault) -> None:
    await train_in_steps(path, fault, "ab", "all")


async def rounds_of_a_swarm(path: Path, fault: Fault) -> None:
    async with FedSwarm(path, "ab") as swarm, with_gpu(swarm, "b", fault):
        await round_jobs.assert_job_succeeds(swarm, await round_jobs.start_job(swarm, check="all"))


async def train_in_a_community(path: Path, fault: Fault, name: str) -> None:
    async with community(path, volunteers="xy") as swarm, with_gpu(swarm, name, fault):
        network = await submitted(swarm, **round_jobs.ROUNDS, hosts_min=1)
        await train_rounds(network, 3)
        assert not {"probation", "quarantined"} & {*(await standings(swarm, network)).values()}


async def volunteer(path: Path, fault: Fault) -> None:
    """It takes turns as a trainer and a verifier."""
    await train_in_a_community(path, fault, "x")


async def trusted_node(path: Path, fault: Fault) -> None:
    await train_in_a_community(path, fault, "a")


async def validated_adapter(path: Path, fault: Fault) -> None:
    texts = [{"text": f"{number} is a number"} for number in range(8)]
    async with imported(path, "a", trusted="a") as (swarm, base), with_gpu(swarm, "a", fault):
        adapter = await base.adapter(2, rounds=2)
        await adapter.train(texts[:6], validation=texts[6:], batch_size=3)
        job = await adapter.job()
        assert job is not None
        assert (job["state"], bool(job["scores"])) == ("done", True)


async def adapter_in_float16(path: Path, fault: Fault) -> None:
    with fast_float16():
        await validated_adapter(path, fault)


async def reply_of(network: AsyncNetwork) -> str:
    """Each token takes a request, so that the user has some of them when the card fails."""
    with mock.patch.object(inference_shell, "GENERATION_S", 0.0):
        return "".join([piece async for piece in network.chat("Hi", tokens=6, temperature=0)])


async def chat_with_a_host(path: Path, fault: Fault) -> None:
    async with imported(path, "a", trusted="a") as (swarm, base):
        wanted = await reply_of(base)
        swarm["a"].host.drop_all()
        async with with_gpu(swarm, "a", fault):
            assert await reply_of(base) == wanted


async def chat_on_the_own_node(path: Path, fault: Fault) -> None:
    """Its prompts may go nowhere else."""
    async with imported(path, "ax", trusted="a") as (swarm, base), with_gpu(swarm, "x", fault):
        model = await user_of(swarm, "x").chat_model("tiny", local=True)
        assert await reply_of(model) == await reply_of(base)


async def inference(path: Path, fault: Fault) -> None:
    async with MemorySwarm(path, "ab") as swarm, with_gpu(swarm, "b", fault):
        network = await submitted(swarm)
        for step in range(1, 20):
            x, _ = batch(step)
            np.testing.assert_allclose(await network(x), plain_output(0, x), atol=1e-6)


STORIES: tuple[Story, ...] = (
    only_host, pipeline_stage, verified_replica, rounds_of_a_swarm, volunteer, trusted_node,
    validated_adapter, chat_with_a_host, chat_on_the_own_node, inference, adapter_in_float16,
)  # fmt: skip
_calls: dict[Story, int] = {}


@pytest.fixture(autouse=True)
def driver() -> Iterator[None]:
    with stand_in_driver():
        yield


async def calls_of(story: Story, path: Path) -> int:
    """How many calls the card gets in a story without a fault."""
    if story not in _calls:
        await story(path, healthy := Fault())
        _calls[story] = healthy.calls
    return _calls[story]


async def run_seed(path: Path, story: Story, seed: int) -> None:
    calls = await calls_of(story, path / "healthy")
    kind = list(FAULTS)[(seed + STORIES.index(story)) % len(FAULTS)]
    rng = random.Random(f"{story.__name__} {seed}")
    while True:
        fault = Fault(kind, at=rng.randrange(calls))
        try:
            async with asyncio.timeout(STORY_S):
                await story(path / f"seed {seed}, call {fault.at}", fault)
        except (P2PNetError, TimeoutError) as error:
            raise AssertionError(f"{fault} has ended the work: {error}") from error
        if fault.has_struck:
            return
        calls = fault.calls  # a process tests its kernels only in the first run


@pytest.mark.ci_cases(
    "only_host-0", "verified_replica-0", "volunteer-0", "validated_adapter-0",
    "chat_with_a_host-0", "chat_on_the_own_node-0", "inference-0", "adapter_in_float16-0",
)  # fmt: skip
@pytest.mark.parametrize("seed", range(100 if SCALE.as_written else 1))
@pytest.mark.parametrize("story", STORIES)
async def test_r43_a_gpu_fails(
    tmp_path: Path, story: Story, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    await run_seed(tmp_path, story, seed)
    assert [each.message for each in caplog.records if each.levelno >= logging.ERROR] == []
    assert sum("on the CPU until it restarts" in message for message in caplog.messages) == 1


async def test_mutant_that_keeps_using_a_lost_gpu(tmp_path: Path) -> None:
    with (
        mock.patch.object(ComputePool, "_fall_back"),
        pytest.raises(AssertionError, match="has ended the work"),
    ):
        await run_seed(tmp_path, only_host, 0)


async def test_mutant_that_blames_the_input(tmp_path: Path) -> None:
    async def run_seeds() -> None:
        for seed in range(20):  # only some of the calls are within a layer
            await run_seed(tmp_path, chat_with_a_host, seed)

    with (
        mock.patch.object(components, "gpu_failure", return_value=None),
        pytest.raises(AssertionError, match="cannot take"),
    ):
        await run_seeds()
