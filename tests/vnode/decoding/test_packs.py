"""A pack gives each sequence the scores that it has alone: with kernels, the same bits."""

from collections import deque
from pathlib import Path

import numpy as np
import pytest
import torch
from model_families import MODELS, outputs, saved
from one_stage import host_all, part
from random_adapters import adapted_runner
from tiny_language import language_graph

from p2pnet.client.inference.packs import Packer, Query, Row
from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.stages import inference_stages_of
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.vnode.inference.session_chunks import Pack
from p2pnet.vnode.inference.sessions import Session
from p2pnet.vnode.inference.top_logits import PREDICTED, token_score

pytestmark = pytest.mark.more

LENGTHS, CHOICES = (70, 7, 140, 6, 12, 20, 63, 9, 31), [3, 50, 17]


def queries(prompt):
    """Scores a prompt's end, and then decodes: one token, and three with a choice."""
    targets = np.array([*prompt[1:], PREDICTED])
    targets[:-2] = IGNORED
    asked = [Query(np.array(prompt), targets)]
    asked += [Query.next_token([*prompt, 1]), Query.next_token([*prompt, 1, 2, 3, 4], CHOICES)]
    found = []
    for query in asked:
        found += [(query, (yield query))]
    return found


def alone(lm, query):
    caches = lm.decoder.do_new_caches(lm.graph.vnodes()[:-1])
    batch = {node: KVCacheBatch([cache]) for node, cache in caches.items()}
    (logits,) = outputs(lm, torch.from_numpy(query.tokens[None]), batch)
    scored = np.flatnonzero(query.targets != IGNORED)
    scores = [token_score(logits[at], query.targets[at], query.choices) for at in scored]
    return np.array(scores, np.float32)


@pytest.mark.parametrize("kernels", [True, False])
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.ci_cases(
    "llama-True", "gpt-oss-True", "gemma4 E2B-True", "qwen3.5-True", "ministral3-True", "gpt2-True",
    "mistral-False", "gpt-oss-False", "qwen3.5-False", "lfm2-False",
)  # fmt: skip
def test_packed_scores_are_those_of_single_texts(name: str, kernels: bool, tmp_path: Path) -> None:
    kind, settings = MODELS[name]
    saved(tmp_path, kind, {**settings, "max_position_embeddings": 512})
    lm = adapted_runner(open_checkpoint(tmp_path), "int8", kernels=kernels, context=512)
    check_packs(lm, kernels=kernels)


@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
def test_recurrent_layers_keep_their_sequences_apart(kind: str) -> None:
    nodes = [
        {"id": "in", "type": "Embedding", "config": {"num_embeddings": 96, "embedding_dim": 8}},
        {"id": "rnn", "type": kind, "config": {"input_size": 8, "hidden_size": 8}},
        {"id": "out", "type": "Linear", "config": {"in_features": 8, "out_features": 96}},
    ]
    lm, _ = host_all(language_graph(nodes=nodes, trainable=False, context=512))
    check_packs(lm, kernels=False)


def check_packs(lm, *, kernels):
    graph, random = lm.graph, np.random.default_rng(0)
    (stage,) = inference_stages_of(graph, graph.vnodes())
    rows = [Row(queries([5, 6, 7, *random.integers(0, 96, size - 3)])) for size in LENGTHS]
    packer, session, waiting = Packer(graph, shares_prefixes=True), Session(), deque(rows)
    while made := packer.pack(waiting, len(rows)):
        tokens, segments, targets = made
        assert sum(each.position + each.tokens for each in segments) <= graph.context  # as hosts do
        pack = Pack(part(stage, tokens[:, None]), session, segments, targets.tolist())
        packer.scored(lm.decoder.do_pack(stage, [graph.output], pack)[graph.output])
        if kernels:
            cached = graph.session_bytes(graph.vnodes(), pack.capacity(graph.context))
            recurrent = graph.session_bytes(graph.vnodes(), 0)
            assert session.size_bytes <= cached + recurrent * (len(segments) - 1)
    for row in rows:
        for query, scores in row.result:
            near = 0 if kernels else 1e-3
            np.testing.assert_allclose(scores, alone(lm, query), rtol=0, atol=near)
