"""Each key of a generation_config.json is applied as in transformers, harmless, or refused."""

from __future__ import annotations

import json
from contextlib import aclosing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from memory_client import InMemory
from memory_swarm import MemorySwarm
from scripted_model import Script, as_published, config, published, tokenizer_files

from p2pnet.data.corpora import sample_token
from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.model_files import read_text_files
from p2pnet.language.checkpoints.settings_check import check_settings
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.models import generation_keys
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.vnode.inference.sampling import Sampler, Sampling

pytestmark = pytest.mark.runs_on("virtual asyncio")

GENERATION = "generation_config.json"


def tokenizer_with(generation: dict[str, Any]) -> PretrainedTokenizer:
    return PretrainedTokenizer(tokenizer_files() | {GENERATION: json.dumps(generation)})


def test_every_key_of_transformers_is_known_and_its_default_accepted() -> None:
    from transformers import GenerationConfig

    keys = GenerationConfig().to_dict().keys() - {"_from_model_config"}
    assert keys <= generation_keys.KNOWN
    assert not generation_keys.unsupported_keys(GenerationConfig._get_default_generation_params())


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("num_beams", 4),
        ("typical_p", 0.5),
        ("min_new_tokens", 3),
        ("forced_eos_token_id", 0),
        ("bad_words_ids", [[1, 2]]),
        ("temperature", "0.7"),
        ("mirostat", 2),
    ],
)
def test_other_settings_are_refused_by_name(key: str, value: Any, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config()))
    (tmp_path / GENERATION).write_text(json.dumps({key: value, "max_new_tokens": 2048}))
    with pytest.raises(SpecError, match=rf"^{GENERATION} sets {key}=.* with --ignore {key}$"):
        check_settings(tmp_path)
    check_settings(tmp_path, [key])
    tokenizer_with({key: value}).check()  # as for an adapter of a stored model


def test_config_json_has_the_settings_if_there_is_no_generation_config(tmp_path: Path) -> None:
    chosen = {"do_sample": True, "temperature": 0.6, "suppress_tokens": [5], "eos_token_id": 2}
    (tmp_path / "config.json").write_text(json.dumps(config(**chosen, top_k=50)))
    assert json.loads(read_text_files(tmp_path)[GENERATION]) == chosen


def test_bad_words_are_suppressed_except_the_end_token() -> None:
    given = {"suppress_tokens": [9], "bad_words_ids": [[4], [2]], "eos_token_id": 2}
    assert tokenizer_with(given).suppressed == (4, 9)


@pytest.mark.parametrize("size", [8, 2000])
@pytest.mark.parametrize(("top_p", "min_p"), [(1.0, 0.2), (0.85, 0.3), (0.6, 0.1)])
def test_min_p_keeps_the_tokens_that_transformers_keeps(
    size: int, top_p: float, min_p: float
) -> None:
    from transformers import MinPLogitsWarper, TopPLogitsWarper

    logits = np.full(size, -30.0, np.float32)
    logits[[5, 1, 7, 2, 3]] = np.log([0.4, 0.3, 0.15, 0.1, 0.05])
    kept = MinPLogitsWarper(min_p)(None, TopPLogitsWarper(top_p)(None, torch.tensor(logits)[None]))
    rng = np.random.default_rng(0)
    drawn = {sample_token(logits, rng, 1.0, 0, top_p, min_p) for _ in range(200)}
    assert drawn == set(np.flatnonzero(kept[0].isfinite()))


def test_a_host_samples_with_the_same_settings() -> None:
    logits = np.log(np.array([0.5, 0.3, 0.15, 0.05], np.float32))
    proto = Sampler(Sampling(min_p=0.4, suppressed=(0, 99))).to_proto(1)
    host = Sampler.from_proto(proto, len(logits))
    assert {host.choose(logits) for _ in range(100)} == {1, 2}


async def test_a_batched_request_gets_the_logits_below_the_suppressed_ones() -> None:
    script: Any = Script({"Hi": "A"})
    tokenizer = tokenizer_with({"suppress_tokens": script.tokenizer.encode("A")})
    writer = TextGenerator(script, tokenizer, together=True)
    greedy = Sampling(tokens=1, temperature=0)
    async with aclosing(writer.text(tokenizer.encode("Hi"), greedy)) as pieces:
        assert [piece async for piece in pieces] == ["?"]


@pytest.mark.medium
async def test_an_imported_model_writes_what_transformers_writes(tmp_path: Path) -> None:
    published(path := tmp_path / "model", scale=5.0, layers=1)
    tokenizer = tokenizer_with({})
    suppressed = sorted(set(range(tokenizer.size)) - set(tokenizer.encode("abcdefghijklm")))
    (path / GENERATION).write_text(json.dumps({"suppress_tokens": suppressed}))
    prompt = torch.tensor([tokenizer.encode("Hello")])
    wanted = as_published(path).generate(prompt, max_new_tokens=8, do_sample=False)[0, 5:]
    (path / GENERATION).write_text(json.dumps({"suppress_tokens": suppressed, "num_beams": 2}))
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        with pytest.raises(SpecError, match="num_beams=2"):
            await client.import_model(path, name="lm")
        model = await client.import_model(path, name="lm", ignore=["num_beams"])
        pieces = [piece async for piece in model.generate("Hello", tokens=8, temperature=0)]
    assert tokenizer.encode("".join(pieces)) == wanted.tolist()
