"""LoRA adapters train as in PEFT, and can be exchanged with it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from model_families import MODELS, TOKENS, saved
from tuned_models import LR, STEPS, Tuned, batch

from p2pnet.client import submission
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import RefusedError, SpecError, UsageError
from p2pnet.graph.adapters import Adaptation, parse_adaptation, with_adapters
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import with_access
from p2pnet.language.adapters import AdapterFile, adapt
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2


@pytest.mark.more
def test_adapters_train_as_in_peft(tmp_path: Path) -> None:
    import peft  # takes seconds, and not all tests need it
    from transformers import AutoModelForCausalLM

    for name in ("llama, untied, with biases", "gpt2"):
        path = tmp_path / name
        saved(path / "model", *MODELS[name])
        tuned = Tuned(path / "model", Adaptation(4, 16, LR))
        before = dict(tuned.states)
        tuned.train(0)
        tuned.write(path / "begin")
        whole = AutoModelForCausalLM.from_pretrained(path / "model")
        model: Any = peft.PeftModel.from_pretrained(whole, path / "begin", is_trainable=True)
        optimizer = torch.optim.AdamW(
            [param for param in model.parameters() if param.requires_grad], LR
        )
        for step in range(1, STEPS + 1):
            x, y = map(torch.from_numpy, batch(step))
            optimizer.zero_grad()
            logits = model(x).logits
            torch.nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten()).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        tuned.train(STEPS)
        assert {vnode: tuned.states[vnode] for vnode in before} == before  # the base weights
        with torch.no_grad():
            wanted = model(TOKENS).logits.numpy()
            with model.disable_adapter():
                assert np.abs(wanted - model(TOKENS).logits.numpy()).max() > 0.1
        np.testing.assert_allclose(tuned.logits(), wanted, atol=2e-3, err_msg=name)
        tuned.write(path / "end")  # PEFT loads what was trained
        again: Any = peft.PeftModel.from_pretrained(
            AutoModelForCausalLM.from_pretrained(path / "model"), path / "end"
        )
        with torch.no_grad():
            np.testing.assert_allclose(tuned.logits(), again(TOKENS).logits.numpy(), atol=1e-4)


@pytest.mark.parametrize(
    ("name", "ranks"),
    [
        ("phi3", {"qkv_proj": 2, "down_proj": 4}),
        ("qwen3.5", {"in_proj_qkv": 2, "q_proj": 2}),
        ("gpt2", {"c_attn": 2}),
    ],
)
@pytest.mark.medium
def test_imported_adapter_matches_peft(name: str, ranks: dict[str, int], tmp_path: Path) -> None:
    """Also after exporting and importing it again."""
    import peft
    from transformers import AutoModelForCausalLM

    path, first, second = (tmp_path / folder for folder in ("model", "first", "second"))
    saved(path, *MODELS[name])
    how = peft.LoraConfig(
        r=2, lora_alpha=3, target_modules=[*ranks], rank_pattern=ranks, use_rslora=True,
        init_lora_weights=False, fan_in_fan_out=name == "gpt2",
    )  # fmt: skip
    model: Any = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(path), how)
    model.save_pretrained(first)
    with torch.no_grad():
        wanted = model(TOKENS).logits.numpy()
        with model.disable_adapter():
            assert np.abs(wanted - model(TOKENS).logits.numpy()).max() > 0.1
    tuned = Tuned.from_file(path, first)
    np.testing.assert_allclose(tuned.logits(), wanted, atol=1e-4)
    tuned.write(second)
    again: Any = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(path), second)
    with torch.no_grad():
        np.testing.assert_allclose(again(TOKENS).logits.numpy(), wanted, atol=1e-4)
    np.testing.assert_allclose(Tuned.from_file(path, second).logits(), wanted, atol=1e-4)


def test_invalid_adapters_are_refused(tmp_path: Path) -> None:
    saved(tmp_path / "llama", *MODELS["llama"])
    saved(tmp_path / "gpt2", *MODELS["gpt2"])
    tuned = Tuned(tmp_path / "gpt2", Adaptation(2))
    tuned.train(0)
    tuned.write(tmp_path / "adapter")
    with pytest.raises(SpecError, match="which lm-adapter does not have: is it for another"):
        Tuned.from_file(tmp_path / "llama", tmp_path / "adapter")
    settings = tmp_path / "adapter/adapter_config.json"
    settings.write_text(settings.read_text().replace('"none"', '"all"'))
    with pytest.raises(SpecError, match="adapters with bias='all' are not supported"):
        AdapterFile(tmp_path / "adapter")
    with pytest.raises(UsageError, match="gpt2 is not a readable adapter"):
        AdapterFile(tmp_path / "gpt2")


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("r=8", Adaptation()),
        ("r=4, alpha=2,lr=0.1,name=pirate", Adaptation(4, 2.0, 0.1, "pirate")),
        ("r=8,rounds=30", Adaptation(rounds=30)),
        ("check=auto,replicas=3", Adaptation(check="auto", replicas=3)),
        ("8", None), ("r=x", None), ("rank=8", None),
    ],
)  # fmt: skip
def test_adapter_option_syntax(text: str, found: Adaptation | None) -> None:
    if found is not None:
        assert parse_adaptation(text) == found
    else:
        with pytest.raises(SpecError, match="an adapter looks like r=8 or r=8,alpha=16"):
            parse_adaptation(text)


def test_adapter_is_verified_or_replicated_on_request(tmp_path: Path) -> None:
    saved(tmp_path, *MODELS["llama"])
    base, _ = network_of(open_checkpoint(tmp_path), "lm")

    def settings(text: str) -> tuple[str, int, int]:
        graph = with_adapters(base, parse_adaptation(text))
        return graph.check_mode, graph.replicas, graph.lanes

    assert settings("check=auto") == ("auto", 2, 1)
    assert settings("check=all,replicas=3") == ("all", 3, 3)
    assert settings("check=auto,rounds=5") == ("auto", 1, 1)
    for text, sentence in (
        ("check=yes", "check must be one of off, auto, all"),
        ("check=auto,replicas=1", "check needs another replica"),
        ("replicas=2,rounds=5", "every worker is already a replica"),
        ("replicas=-1", "replicas of 1 to 16, not -1"),
    ):
        with pytest.raises(SpecError, match=sentence):
            settings(text)


def test_unadaptable_networks_are_refused(tmp_path: Path) -> None:
    saved(tmp_path, *MODELS["llama"])
    graph, _ = network_of(open_checkpoint(tmp_path), "lm")
    with pytest.raises(SpecError, match="a rank r of 1 to 1024, not 0"):
        with_adapters(graph, Adaptation(0))
    adapted = with_adapters(graph, Adaptation(name="other"))
    assert from_json(adapted.to_json()) == adapted
    assert adapted.name == "other"
    separate = with_adapters(graph, Adaptation(rounds=30))
    assert (separate.rounds, separate.cut_every, separate.micro_batches) == (30, 30, 1)
    with pytest.raises(SpecError, match="other has adapters already"):
        with_adapters(adapted, Adaptation())


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.parametrize("trained", [(), ("norm",)])
@pytest.mark.more
async def test_base_weights_are_not_uploaded_again(trained: Sequence[str], tmp_path: Path) -> None:
    saved(tmp_path / "model", *MODELS["llama"])
    checkpoint = open_checkpoint(tmp_path / "model")
    graph, plan = network_of(checkpoint, "lm", train=trained)
    owner, how = keypair_of("owner"), Adaptation(2)

    async def learn(network: NetworkInfo, steps: int) -> Mapping[str, common_pb2.BlobRef]:
        run = TrainingRun(session, network)
        for step in range(1, steps + 1):
            x, y = batch(step)
            await run.step({"tokens": x}, y)
        states = (await run.finish()).states
        await run.close()
        return states

    async with MemorySwarm(tmp_path / "swarm", "abc") as swarm:
        session = MemorySession(swarm, "owner")
        states = States(graph, checkpoint, plan)
        network = await submission.submit(session, graph, owner, states, swarm["a"].peer_id)
        if trained:
            await learn(network, 2)
        else:
            with pytest.raises(RefusedError, match=r"lm cannot be trained.* --adapter r=8"):
                await learn(network, 1)
        before = await session.snapshot(network)
        with mock.patch.object(session, "put_blob", wraps=session.put_blob) as put:
            adapter = await adapt(session, owner, network, graph, how)
        assert put.call_count == 3 * len(trained)  # their states include the optimizer's
        after = await learn(adapter, 21)
        same = [vnode for vnode in states if after[vnode].digest == before[vnode].digest]
        assert sorted(same) == sorted(set(states) - set(trained))
        assert await session.snapshot(network) == before
        assert (await adapt(session, owner, network, graph, how)).network_id == adapter.network_id
        with pytest.raises(UsageError, match="lm-adapter' already, with other settings"):
            await adapt(session, owner, network, graph, Adaptation(3))


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.more
async def test_adapter_of_a_network_with_restricted_weights(tmp_path: Path) -> None:
    saved(tmp_path / "model", *MODELS["llama"])
    checkpoint = open_checkpoint(tmp_path / "model")
    whole, plan = network_of(checkpoint, "lm")
    graph, owner = with_access(whole, {"export": "owner"}), keypair_of("owner")
    async with MemorySwarm(tmp_path / "swarm", "abc") as swarm:
        session = MemorySession(swarm, "owner")
        states = States(graph, checkpoint, plan)
        network = await submission.submit(session, graph, owner, states, swarm["a"].peer_id)
        adapter = await adapt(session, owner, network, graph, Adaptation(2))
        run = TrainingRun(session, adapter)
        x, y = batch(1)
        await run.step({"tokens": x}, y)
        trained = (await run.finish()).states
        await run.close()
        for ref in trained.values():
            with pytest.raises(RefusedError, match="only the owner of lm"):
                await MemorySession(swarm).fetch(ref, "")
            assert await session.fetch(ref, "")
