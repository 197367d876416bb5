"""Gemma 4 on several nodes: later layers need the input tokens and other hosts' KV caches."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from scripted_model import config, tokenizer_files
from swarm import Swarm

from p2pnet.graph.memory import host_bytes
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import network_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer

SETTINGS = {
    "num_hidden_layers": 6, "layer_types": ["sliding_attention", "full_attention"] * 3,
    "head_dim": 8, "global_head_dim": 16, "sliding_window": 5, "num_kv_shared_layers": 4,
    "hidden_size_per_layer_input": 32, "vocab_size_per_layer_input": 259,
    "final_logit_softcapping": 30.0, "eos_token_id": 258,
}  # fmt: skip


@pytest.mark.more
def test_output_matches_transformers(tmp_path: Path) -> None:
    from transformers import Gemma4ForCausalLM, Gemma4TextConfig

    torch.manual_seed(5)
    settings = config(**SETTINGS)
    del settings["model_type"]
    model: Any = Gemma4ForCausalLM(Gemma4TextConfig(**settings)).eval()
    with torch.no_grad():
        for param in model.parameters():  # so that the top tokens differ
            param.add_(0.2 * torch.randn(param.shape))
    model.save_pretrained(path := tmp_path / "model")
    for name, text in tokenizer_files().items():
        (path / name).write_text(text)
    tokenizer = PretrainedTokenizer(tokenizer_files())
    prompt = tokenizer.converse([{"role": "user", "content": "Hello"}])
    made = model.generate(torch.tensor([prompt]), max_new_tokens=20, do_sample=False)
    decoder = tokenizer.decoder()
    wanted = "".join(decoder.feed(int(token)) for token in made[0, len(prompt) :])
    wanted += decoder.finish()
    assert len(set(wanted)) > 3

    graph, _ = network_of(open_checkpoint(path), "lm")
    needed = host_bytes(graph)
    asked = ("--message", "Hello", "--temperature", "0", "--tokens", "20", "--json")
    with Swarm(tmp_path) as swarm:
        swarm.grow(3, "--memory", f"{int(needed / 2.2 / 1024)}KiB")
        node = swarm.nodes[0]
        swarm.cli("import", str(path), "--name", "lm", node=node)
        hosts = {row.host for row in node.client.network("lm").status().locations}
        assert len(hosts) == 3
        assert swarm.cli("chat", "lm", *asked, node=node).json["answer"] == wanted
