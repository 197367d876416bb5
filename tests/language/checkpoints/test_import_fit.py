"""An import chooses a format that fits, and a refusal begins with what would work."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from gguf_models import cached, trained, written
from memory_client import InMemory
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub
from model_families import MODELS, saved
from scripted_model import published

from p2pnet import AsyncClient
from p2pnet.base.units import parse_size
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import LONGEST, host_bytes
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.language.weight_format import bytes_to_train
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.fine_tuning import FineTuning

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Its whole context needs more memory than training does."""
    path = tmp_path_factory.mktemp("model")
    published(path, hidden_size=128, intermediate_size=512, max_position_embeddings=1 << 18)
    return path


@pytest.fixture
def converted(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    vnodes, convert = [], States.__getitem__

    def noted(states: States, vnode: str) -> bytes:
        vnodes.append(vnode)
        return convert(states, vnode)

    monkeypatch.setattr(States, "__getitem__", noted)
    return vnodes


def graph_of(model: Path, weights: str, **options: Any) -> CompiledGraph:
    return network_of(open_checkpoint(model), "lm", weights=weights, **options)[0]


def files_in(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir()}


def to_train(graph: CompiledGraph) -> int:
    return bytes_to_train(graph, with_adapters(graph, Adaptation()))


@asynccontextmanager
async def one_host(directory: Path, memory_bytes: int) -> AsyncIterator[AsyncClient]:
    async with MemorySwarm(directory / str(memory_bytes), "") as swarm:
        swarm.add("a", memory_limit_bytes=memory_bytes)
        async with InMemory(swarm, swarm.directory) as client:
            client.owner = lambda: keypair_of("owner")
            yield client


def advised_bytes(refusal: object) -> int:
    found = re.match(r"`p2pnet join --memory (\S+)`", str(refusal))
    assert found, refusal
    assert str(refusal).count(". ") < 3
    return parse_size(found[1])


@pytest.mark.parametrize("weights", ["float32", "bfloat16", "int8", "int4"])
async def test_import_and_plan_take_the_best_format_that_leaves_room_to_train(
    weights: str, model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with one_host(tmp_path, to_train(graph_of(model, weights))) as client:
        plan = await plan_adapter(client.session, str(model), FineTuning(Adaptation()))
        network = await client.import_model(model, name="lm")
        assert (await network.graph()).weights == plan["training"]["weights"] == weights
        await network.adapter()
        assert (await client.import_model(model, name="lm")).info.manifest == network.info.manifest
    assert caplog.text.count(f"lm gets weights in {weights}") == (weights != "float32")


async def test_a_model_that_fits_with_its_whole_context_keeps_its_format(
    model: Path, tmp_path: Path, converted: list[str]
) -> None:
    memory_bytes = to_train(graph_of(model, "int8", context=2048))
    assert host_bytes(graph_of(model, "", context=2048), tokens=LONGEST) < memory_bytes
    async with one_host(tmp_path, memory_bytes) as client:
        network = await client.import_model(model, name="lm", context=2048)
        assert (await network.graph()).weights == "float32"
    assert len(converted) == len(set(converted)) > 0


@pytest.mark.parametrize("train", [(), ("norm",)])
async def test_without_room_to_train_it_takes_the_best_that_can_be_placed(
    train: tuple[str, ...], model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def interrupt(done: int, total: int) -> None:
        raise InterruptedError

    async with one_host(tmp_path, host_bytes(graph_of(model, "int8", train=train))) as client:
        with pytest.raises(InterruptedError):
            await client.import_model(model, name="lm", train=train, progress=interrupt)
        network = await client.import_model(model, name="lm", train=train)
        assert (await network.graph()).weights == "int8"
    assert "little room to train" in caplog.text


async def test_a_given_format_is_obeyed_or_refused_before_it_is_converted(
    model: Path, tmp_path: Path, converted: list[str]
) -> None:
    async with one_host(tmp_path, host_bytes(graph_of(model, "int8"))) as client:
        with pytest.raises(UsageError, match=r"^`weights='int8'` would fit"):
            await client.import_model(model, name="lm", weights="bfloat16")
        assert not converted
        network = await client.import_model(model, name="lm", weights="int4")
        assert (await network.graph()).weights == "int4"


@pytest.mark.parametrize("name", ["ann/lm", "ann/lm/model.gguf"])
@pytest.mark.medium
async def test_weights_are_downloaded_only_once_they_fit(
    name: str, model: Path, tmp_path: Path, mock_hub: MockHub
) -> None:
    written(gguf := tmp_path / "model.gguf", saved(tmp_path / "in", *MODELS["llama"]), trained())
    mock_hub.push("ann/lm", files_in(model) | {gguf.name: gguf.read_bytes()})
    async with one_host(tmp_path, 1 << 20) as client:
        with pytest.raises(UsageError) as refused:
            await client.import_model(name, name="lm")
    assert not {"model.gguf", "model.safetensors"} & set(cached())
    shares = []
    async with one_host(tmp_path, advised_bytes(refused.value)) as client:
        await client.import_model(
            name, name="lm", downloaded=lambda done, total: shares.append(done / total)
        )
    assert shares[-1] == 1


@pytest.mark.medium
async def test_the_memory_that_plan_and_an_adapter_advise_is_enough(
    model: Path, tmp_path: Path
) -> None:
    async with one_host(tmp_path, host_bytes(graph_of(model, "int4"))) as client:
        plan = await plan_adapter(client.session, str(model), FineTuning(Adaptation()))
        network = await client.import_model(model, name="lm")
        with pytest.raises(UsageError) as refused:
            await network.adapter()
    for memory_bytes in {advised_bytes(plan["error"]), advised_bytes(refused.value)}:
        async with one_host(tmp_path, memory_bytes) as client:
            await (await client.import_model(model, name="lm", weights="int4")).adapter()


async def test_merge_names_a_format_that_fits(model: Path, tmp_path: Path) -> None:
    async with one_host(tmp_path, 2 * host_bytes(graph_of(model, "int8"))) as client:
        network = await client.import_model(model, name="lm", weights="int8")
        with pytest.raises(UsageError, match=r"^`weights='int8'` would fit"):
            await network.merge("merged", weights="float32")
        await network.merge("merged", weights="int8")
