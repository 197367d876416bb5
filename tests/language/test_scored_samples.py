"""Language models are evaluated on whole samples, and their logits stay on the hosts."""

import numpy as np
import pytest
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from model_families import MODELS, saved

from p2pnet.base.tasks import all_of
from p2pnet.client import submission
from p2pnet.client.inference.pack_sender import PackSender
from p2pnet.client.inference.routing import EvictedError, InferenceRouter, TokenChunk
from p2pnet.errors import RefusedError, UsageError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.generation.label_decoding import LabelTrie
from p2pnet.language.import_export import States, network_of
from p2pnet.records.manifest import Terms
from p2pnet.training.evaluation import ErrorMetrics, evaluate
from p2pnet.v1 import vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

LENGTHS = 300, 5, 0, 129, 128  # a chunk has 128 tokens


def samples():
    """The longest sample's first chunk has no target."""
    x, y = np.random.default_rng(0).integers(3, 90, (2, len(LENGTHS), max(LENGTHS)))
    for row, length in enumerate(LENGTHS):
        y[row, : length // 2] = y[row, length:] = -100
    return x, y


async def hosted(swarm, path, family, *, adapter=False):
    kind, settings = MODELS[family]
    model = saved(path, kind, {**settings, "max_position_embeddings": 300})
    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm")
    states = States(graph, checkpoint, plan)
    graph = with_adapters(graph, Adaptation(2)) if adapter else graph
    session, terms = MemorySession(swarm), Terms(hosts_min=2)
    network = await submission.submit(session, graph, keypair_of("owner"), states, "", terms)
    return model, session, InferenceRouter(session, network, graph)


def expected(model, x, y):
    with torch.no_grad():
        logits = model(torch.from_numpy(x)).logits.flatten(0, 1)
    targets = torch.from_numpy(y).flatten()
    loss = torch.nn.functional.cross_entropy(logits, targets).item()
    return pytest.approx(loss, abs=1e-4), (logits.argmax(1) == targets).sum(), (y >= 0).sum()


@pytest.mark.parametrize(("family", "adapter"), [("llama", False), ("gemma4 E2B", True)])
@pytest.mark.more
async def test_loss_equals_transformers_and_no_logits_are_sent(tmp_path, family, adapter):
    x, y = samples()
    async with MemorySwarm(tmp_path / "swarm", "ab") as swarm:
        model, _, router = await hosted(swarm, tmp_path / "model", family, adapter=adapter)
        try_once, sizes, done = router.try_once, [], []

        async def measured(*given, **options):
            output = await try_once(*given, **options)
            sizes.append(output.size)
            return output

        router.try_once, errors = measured, ErrorMetrics(router.graph)
        score = await evaluate(router, x, y, 0, errors, lambda count, total: done.append(count))
    assert (score.loss, score.correct, score.answers) == expected(model, x, y)
    assert np.sum(errors.figures(score)["confusion"]) == score.answers
    assert max(sizes) <= 2 * 128
    assert done == [0, 1, 2, 4, 5]


async def test_a_lost_session_gives_the_same_loss(tmp_path):
    x, y = samples()
    async with MemorySwarm(tmp_path / "swarm", "ab") as swarm:
        model, session, router = await hosted(swarm, tmp_path / "model", "llama")
        hop, lost = session.hop, []

        async def lose(host, request, *rest, **options):
            is_forward = isinstance(request, vnode_pb2.ForwardRequest)
            if is_forward and request.segments[0].position == 256 and not lost:
                lost.append(request.session)
                request.session = b"unknown"
            return await hop(host, request, *rest, **options)

        session.hop = lose
        score = await evaluate(router, x, y, 0)
    assert lost
    assert (score.loss, score.correct, score.answers) == expected(model, x, y)


async def test_invalid_samples_are_refused(tmp_path):
    async with MemorySwarm(tmp_path / "swarm", "ab") as swarm:
        _, _, router = await hosted(swarm, tmp_path / "model", "llama")
        ones = np.ones((1, 301), np.int64)
        with pytest.raises(UsageError, match="sample 0 has 301 tokens, but the context of lm is"):
            await evaluate(router, ones, ones, 0)
        with pytest.raises(UsageError, match="every target is -100"):
            await evaluate(router, ones, -100 * ones, 0)


@pytest.mark.parametrize(
    ("tokens", "segments", "targets", "error", "why"),
    [
        (2, [], (1, 1), RefusedError, "a pack for lm has up to 128 tokens"),
        (2, [{"tokens": 2}], (1,), RefusedError, "a pack for"),
        (3, [{"tokens": 2}], (1, 1), RefusedError, "a pack for"),
        (2, [{"tokens": 2}, {}], (1, 1), RefusedError, "a pack for"),
        (33, [{"tokens": 1}] * 33, (1,) * 33, RefusedError, "a pack for"),
        (2, [{"tokens": 1, "position": 150}] * 2, (1, 1), RefusedError, "a pack for"),
        (2, [{"tokens": 2}], (1, 96), RefusedError, "do not fit the tokens"),
        (2, [{"tokens": 2}], (1, -2), RefusedError, "do not fit the tokens"),
        (1, [{"tokens": 1, "choices": [96]}], (-1,), RefusedError, "do not fit the tokens"),
        (1, [{"tokens": 1, "position": 3}], (-1,), EvictedError, "evicted before token 3"),
        (1, [{"tokens": 1, "position": 1, "source": 1}], (-1,), EvictedError, "evicted"),
    ],
)
@pytest.mark.medium
async def test_invalid_packs_are_refused(tmp_path, tokens, segments, targets, error, why):
    async def send(tokens, segments, targets):
        segments = tuple(vnode_pb2.Segment(**each) for each in segments)
        chunk = TokenChunk(b"session", 0, segments=segments, targets=targets)
        await router.try_once({"tokens": np.ones((tokens, 1), np.int64)}, chunk)

    async with MemorySwarm(tmp_path / "swarm", "ab") as swarm:
        _, _, router = await hosted(swarm, tmp_path / "model", "llama")
        await send(2, [{"tokens": 2}], (1, 1))
        with pytest.raises(EvictedError):  # a chunk cannot read the caches of packs
            await router.try_once({"tokens": np.ones((1, 1), np.int64)}, TokenChunk(b"session", 1))
        with pytest.raises(error, match=why):
            await send(tokens, segments, targets)


@pytest.mark.medium
async def test_two_hosts_choose_transformers_labels_for_many_rows_at_once(tmp_path):
    labels = LabelTrie({"a": [1, 2, 0], "b": [1, 3, 4, 0], "c": [1, 3, 5, 0], "d": [6, 0]})
    random = np.random.default_rng(0)
    prompts = [[7, 8, *random.integers(3, 90, 3 + row % 9).tolist()] for row in range(60)]

    def greedy(prompt):
        rest, probability = labels, 1.0
        while choices := list(rest.branches):
            with torch.no_grad():
                logits = model(torch.tensor([prompt + rest.prefix])).logits[0, -1, choices]
            rest = rest.branches[choices[logits.argmax()]]
            probability *= logits.softmax(0).max().item()
        return rest.label, pytest.approx(probability, abs=1e-4)

    async with MemorySwarm(tmp_path / "swarm", "ab") as swarm:
        model, session, router = await hosted(swarm, tmp_path / "model", "llama")
        hop, packs = session.hop, []

        async def counted(host, request, *rest, **options):
            if isinstance(request, vnode_pb2.ForwardRequest):
                packs.append(request)
            return await hop(host, request, *rest, **options)

        session.hop, sender = counted, PackSender(router, 0)
        found = await all_of(sender.run(labels.choose(prompt, 300)) for prompt in prompts)
    assert found == [*map(greedy, prompts)]
    assert len({label for label, _ in found}) > 2
    assert len(packs) <= 10
    assert all(pack.background for pack in packs)
