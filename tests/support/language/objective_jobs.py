"""A tiny chat model with random weights, and an in-memory swarm that trains objectives on it."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from job_swarm import FedSwarm
from memory_client import MemorySession
from memory_wire import keypair_of
from safetensors.numpy import save_file
from scripted_model import config, tokenizer_files

from p2pnet import AsyncClient, AsyncNetwork
from p2pnet.training import jobs, runs
from p2pnet.v1.log_pb2 import JobBegin

# About one in five random replies begins with a letter.
GRPO: dict[str, Any] = {
    "objective": "grpo", "reward": "pattern:^[A-Za-z]", "reply_length": 2, "batch_size": 2
}  # fmt: skip


def write_model(path: Path) -> Path:
    """A Llama of one layer, with a byte-level tokenizer."""
    settings = config(num_hidden_layers=1, architectures=["LlamaForCausalLM"])
    layers = {
        "self_attn.q_proj": (32, 32), "self_attn.k_proj": (16, 32), "self_attn.v_proj": (16, 32),
        "self_attn.o_proj": (32, 32), "mlp.gate_proj": (48, 32), "mlp.up_proj": (48, 32),
        "mlp.down_proj": (32, 48),
    }  # fmt: skip
    shapes = {f"layers.0.{name}": shape for name, shape in layers.items()}
    shapes["embed_tokens"] = (settings["vocab_size"], 32)
    random = np.random.default_rng(0)
    weights = {name: 0.2 * random.standard_normal(s, np.float32) for name, s in shapes.items()}
    for norm in ("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"):
        weights[norm] = np.ones(32, np.float32)
    path.mkdir(parents=True)
    tensors = {f"model.{name}.weight": array for name, array in weights.items()}
    save_file(tensors, path / "model.safetensors", {"format": "pt"})
    files = {**tokenizer_files(), "config.json": json.dumps(settings)}
    tokenizer = json.loads(files["tokenizer.json"])
    bpe = tokenizer["model"]  # GGUF needs a merge; UTF-8 never has the byte that it replaces
    bpe["vocab"]["~~"], bpe["merges"] = bpe["vocab"].pop("\xff"), [["~", "~"]]
    for name, text in {**files, "tokenizer.json": json.dumps(tokenizer)}.items():
        (path / name).write_text(text)
    return path


def pairs(numbers: range) -> list[dict[str, Any]]:
    """Preferences for "yes"."""
    answers = {"chosen": " yes", "rejected": " no", "chat_template": False}
    return [{"prompt": f"{n}?", **answers} for n in numbers]


def prompts(numbers: range) -> list[dict[str, Any]]:
    """Rows for `GRPO`, whose reward reads no answer."""
    return [{"prompt": f"{n}?", "answer": ""} for n in numbers]


@contextmanager
def earlier_rewards(version_line: str) -> Iterator[None]:
    """Meanwhile, a job's reward is signed and remembered as releases up to 0.6 did it."""
    sign_job, job_digest = jobs.sign_job, runs._job_digest

    def as_earlier(begin: JobBegin) -> JobBegin:
        earlier = deepcopy(begin)
        earlier.objective.earlier_reward = version_line + begin.objective.reward
        earlier.objective.ClearField("reward")
        return earlier

    def sign(*args: Any, **statement: Any) -> Any:
        if "begin" in statement:
            statement["begin"] = as_earlier(statement["begin"])
        return sign_job(*args, **statement)

    with (
        mock.patch.object(jobs, "sign_job", sign),
        mock.patch.object(runs, "_job_digest", lambda s, t, _: job_digest(s, as_earlier(t), None)),
    ):
        yield


class Owner(AsyncClient):
    """The real client, on an in-memory swarm, as its community's governor."""

    def __init__(self, swarm: FedSwarm) -> None:
        super().__init__(data_dir=swarm.directory / "owner")
        self._session = MemorySession(swarm, "owner")

    def owner(self) -> Any:
        return keypair_of("owner")


@asynccontextmanager
async def imported(
    path: Path, nodes: str = "a", *, trusted: str = ""
) -> AsyncIterator[tuple[FedSwarm, AsyncNetwork]]:
    """A swarm with the model; with `trusted`, a community."""
    async with FedSwarm(path / "swarm", nodes) as swarm:
        if trusted:
            swarm.found(trusted)
        yield swarm, await Owner(swarm).import_model(write_model(path / "model"), name="tiny")


async def last_score(network: AsyncNetwork) -> dict[str, Any]:
    """The last validation of a network's job."""
    job = await network.job()
    assert job is not None
    return dict(job["scores"][-1])
