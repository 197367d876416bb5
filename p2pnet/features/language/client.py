"""Implements the client's methods for language models: import, generation, export and adapters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pnet.client import submission
from p2pnet.client.connection import with_timeout
from p2pnet.client.extensions.language import LanguageModel
from p2pnet.client.extensions.model_import import ModelImporter
from p2pnet.client.inference.network_inference import NetworkInference
from p2pnet.client.network import AsyncNetwork
from p2pnet.client.network_handle import Connected
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.release_checks import check_digest, signed_digest
from p2pnet.client.training.trainer import NetworkTrainer
from p2pnet.client.training_version import with_usual_version
from p2pnet.client.weights import GGUF, Exported, NetworkWeights
from p2pnet.errors import UsageError
from p2pnet.features.language import import_export
from p2pnet.features.language.adapters import AdapterFile, adapt, write_adapter
from p2pnet.features.language.checkpoints.checkpoint import (
    Checkpoint,
    checkpoint_path,
    open_checkpoint,
)
from p2pnet.features.language.checkpoints.model_files import TEMPLATE, with_templates_of
from p2pnet.features.language.end_tokens import warn_of_missing_end, warn_of_untrained_end
from p2pnet.features.language.export import base_model
from p2pnet.features.language.export.frozen_network import merge_network
from p2pnet.features.language.export.released_adapter import ReleasedAdapter
from p2pnet.features.language.export.staging import check_unused
from p2pnet.features.language.export.weight_stream import WeightStream
from p2pnet.features.language.from_scratch import new_model
from p2pnet.features.language.generation import generator
from p2pnet.features.language.generation.draft_model import (
    DraftModel,
    find_draft_model,
    serve_locally,
)
from p2pnet.features.language.generation.sampling import Sampling
from p2pnet.features.language.models.families import FINE_TUNING_LR
from p2pnet.features.language.models.pretraining import pretraining_optimizer
from p2pnet.features.language.text.tokenizer import PretrainedTokenizer, Tokenizer, with_draft_model
from p2pnet.graph import community_presets as presets
from p2pnet.graph.adapters import Adaptation, adapters_of
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.draft import ROUND_STEPS
from p2pnet.graph.spec import with_access
from p2pnet.records.manifest import open_manifest


class CheckpointImporter(ModelImporter):
    """Imports safetensors and GGUF checkpoints."""

    def __init__(self, client: Connected) -> None:
        self._client = client

    async def import_model(
        self,
        path: str | Path,
        *,
        name: str,
        context: int = 0,
        weights: str = "",
        train: Sequence[str] = (),
        optimizer: Mapping[str, Any] | None = None,
        orchestrator: str = "",
        access: Mapping[str, str | Sequence[str]] | None = None,
        progress: Callable[[int, int], object] = lambda done, total: None,
        chat_template: str = "",
        draft_model: str = "",
        guesser: str = "",
        stored: Callable[[int, int], object] = lambda done, total: None,
        from_scratch: bool = False,
        tokenizer: str | Path = "",
        max_length: int | None = None,
        rounds: int | str | Mapping[str, Any] | None = None,
        seed: int = 0,
        check: str = "",
        training_version: int | None = None,
    ) -> AsyncNetwork:
        if draft_model and guesser:
            raise UsageError("guesser is an alias of draft_model: pass only one of them")
        if from_scratch:
            if train or weights not in ("", "float32"):
                raise UsageError(
                    "--from-scratch trains all weights, in float32: leave out --train and --weights"
                )
        elif tokenizer or seed:
            raise UsageError("--tokenizer and --seed are for a new model: add --from-scratch")
        elif not train and (max_length or rounds or check):
            raise UsageError(
                "--check, --max-length and --rounds are for training: add --train or "
                "--from-scratch, or give them to `p2pnet train --adapter`"
            )
        elif not train and training_version is not None:
            raise UsageError("--training-version is for training: add --train or --from-scratch")
        session, draft_model = self._client.session, draft_model or guesser
        policy = await with_timeout(session.policy())
        policy.check_submitter(self._client.owner().peer_id)
        policy.check_access(access or {})
        settings: dict[str, Any] = {}
        if rounds:
            settings["rounds"] = dict(rounds) if isinstance(rounds, Mapping) else {"steps": rounds}
        if check:
            settings["check"] = check
        if training_version is not None:
            settings["training_version"] = training_version
        if from_scratch:
            checkpoint: Checkpoint = await new_model(session, Path(path), str(tokenizer), seed)
            train, settings["seed"] = ["*"], seed
        else:
            found = await asyncio.to_thread(checkpoint_path, Path(path))
            checkpoint = await asyncio.to_thread(open_checkpoint, found)
        taken = await with_timeout(session.look_up(name))
        theirs = None if taken is None else from_json((await session.status(taken)).graph)
        optimizer = dict(optimizer or {})
        if from_scratch:
            if "type" not in optimizer:
                optimizer["type"] = await import_export.usual_optimizer(
                    session, name, theirs, training_version
                )
            optimizer = pretraining_optimizer(checkpoint.config, optimizer)
        elif optimizer.get("type", MUON) == MUON:  # others have torch's default rates
            kind = theirs.optimizer.type if theirs and theirs.trainable else "AdamW"
            optimizer = {"type": kind, "lr": FINE_TUNING_LR, **optimizer}
        if theirs is not None and max_length is None:  # earlier versions had another default
            max_length = None if theirs.is_packed else 0
        is_preset = bool(policy.trusted) and bool(train) and rounds is None
        if is_preset and (theirs is None or theirs.rounds):
            settings["rounds"] = {"steps": ROUND_STEPS if theirs is None else theirs.rounds}
        if "rounds" in settings:
            policy.check_round_check(check)
        compiled = partial(
            import_export.network_of, checkpoint, name, context, weights, train, optimizer
        )
        graph, plan = compiled(max_length, **settings)
        is_open = taken is None and max_length is None and not (from_scratch or settings)
        if is_open and await submission.needs_windows(session, graph):
            graph, plan = compiled(0)
        if train:
            graph = await import_export.with_usual_training(session, graph, theirs)
        if training_version != 1:
            graph = await with_usual_version(session, graph, theirs, is_preset=is_preset)
        states = import_export.States(graph, checkpoint, plan)
        files = checkpoint.files | ({TEMPLATE: chat_template} if chat_template else {})
        # Once it is trained, its adapters no longer fit the model that it came from.
        origin = (name, "") if train else base_model.name_of_checkpoint(found, files)
        files = base_model.without_paths(with_draft_model(files, draft_model))
        files = base_model.named(files, *origin)
        parsed = await asyncio.to_thread(PretrainedTokenizer, files)
        parsed.check()
        warn_of_missing_end(parsed)
        await asyncio.to_thread(warn_of_untrained_end, parsed, checkpoint, graph, plan)
        if draft_model:
            await with_timeout(find_draft_model(session, draft_model, parsed))
        sizes = {node.id: node.param_bytes for node in graph.nodes if node.id in states}
        uploaded: list[int] = []

        def report(vnode: str) -> None:
            uploaded.append(sizes[vnode])
            progress(len(uploaded), len(sizes))
            stored(sum(uploaded), sum(sizes.values()))

        graph = with_access(graph, access or {})
        if taken is not None and theirs is not None:
            if policy.trusted:  # its charter decides access
                theirs = with_access(theirs, graph.access.shown())
            # The graph of a new model determines its weights, which training may have changed.
            if await import_export.is_import(session, theirs, graph, files) and (
                (from_scratch and self._owns(taken))
                or await import_export.has_states(session, taken, states, report)
            ):
                return AsyncNetwork(self._client, taken, parsed)
            raise submission.name_taken(taken)
        owner = self._client.owner()
        dataset, upload = await import_export.prepare_files(session, owner, files)
        graph = replace(graph, tokenizer=dataset)
        info = await submission.submit(
            session, graph, owner, states, orchestrator, stored=report, after_upload=upload
        )
        if is_preset:
            presets.report_rounds(policy, graph, "--rounds 0")
        return AsyncNetwork(self._client, info, parsed)

    def _owns(self, network: NetworkInfo) -> bool:
        manifest = None if network.manifest is None else open_manifest(network.manifest)
        return manifest is not None and manifest.owner == self._client.owner().public_key


class NetworkLanguageModel(LanguageModel):
    """One network, used as a language model. Caches its tokenizer, generator and draft model."""

    def __init__(
        self,
        trainer: NetworkTrainer,
        inference: NetworkInference,
        weights: NetworkWeights,
        tokenizer: Tokenizer | None,
    ) -> None:
        self._network, self._steps = trainer.network, trainer.steps
        self._inference, self._weights = inference, weights
        self._tokenizer = tokenizer  # None until it is downloaded
        self._writer: generator.TextGenerator | None = None
        self._draft_model: DraftModel | None = None

    async def generate(
        self,
        prompt: str,
        *,
        tokens: int = 100,
        temperature: float = 1.0,
        top_k: int = 0,
        seed: int = 0,
    ) -> AsyncGenerator[str, None]:
        await self._steps.finish()
        writer = await self._new_writer()
        sampling = Sampling(tokens=tokens, temperature=temperature, top_k=top_k, seed=seed)
        encoded = writer.tokenizer.encode(prompt or generator.BEGINNING)
        async with aclosing(writer.text(encoded, sampling, endless=True)) as pieces:
            async for piece in pieces:
                yield piece

    async def chat(
        self,
        messages: str | Sequence[Mapping[str, Any]],
        *,
        tokens: int = 1000,
        temperature: float | None = None,
        top_p: float | None = None,
        top_k: int | None = None,
        stop: Sequence[str] = (),
        seed: int = 0,
        tools: Sequence[Mapping[str, Any]] = (),
    ) -> AsyncGenerator[str, None]:
        if isinstance(messages, str):
            messages = [{"role": "user", "content": messages}]
        writer = await self.writer()
        prompt = await asyncio.to_thread(
            writer.tokenizer.converse, messages, tools, limit=writer.context
        )
        wanted = {"temperature": temperature, "top_p": top_p, "top_k": top_k}
        given: dict[str, Any] = {key: value for key, value in wanted.items() if value is not None}
        settings = {"temperature": 0.7, **writer.tokenizer.advice, **given}
        sampling = Sampling(tokens=tokens, **settings, stops=tuple(stop), seed=seed)
        async with aclosing(writer.text(prompt, sampling, begins=True)) as pieces:
            async for piece in pieces:
                yield piece

    async def tokenizer(self) -> Tokenizer:
        if self._tokenizer is None:
            graph = await self._network.graph()
            self._tokenizer = await import_export.tokenizer_of(self._network.session, graph)
        return self._tokenizer

    async def writer(self) -> generator.TextGenerator:
        if self._writer is None:
            self._writer = await self._new_writer(together=True)
        return self._writer

    async def _new_writer(self, *, together: bool = False) -> generator.TextGenerator:
        router = await self._inference.router()
        tokenizer = await self.tokenizer()
        if self._draft_model is None and tokenizer.guesser:
            load = serve_locally(self._network.session, tokenizer.guesser, tokenizer)
            self._draft_model = DraftModel(tokenizer.guesser, load)
        return generator.TextGenerator(
            router, tokenizer, together=together, draft_model=self._draft_model
        )

    async def export_checkpoint(
        self,
        path: Path,
        step: int | None,
        merge: bool,
        weights: str,
        progress: Callable[[int, int], object],
    ) -> Exported:
        from p2pnet.features.language.export.checkpoint_writer import write_checkpoint  # loads gguf

        is_file, network = path.suffix.lower() == GGUF, self._network
        check_unused(path, is_file=is_file)  # before anything is downloaded
        graph, files = await network.graph(), await self._checkpoint_files()
        adapters = [node.id for node in adapters_of(graph).values()]
        is_merged = merge or is_file
        kept = ReleasedAdapter.of(files) if signed_digest(network.info) and not is_merged else None
        if kept or (adapters and not is_merged):
            if weights not in ("", "float32"):
                raise UsageError("an adapter is written in float32: add --merge, or omit --weights")
            if kept:
                states = await self._weights.states(step)
                found = await kept.weights(network.session, network.info, states)
                graph, files = kept.unmerged(graph, files)
            else:
                found = await self._weights.of_vnodes(adapters, step)
            await asyncio.to_thread(write_adapter, path, graph, found, files)
            return await asyncio.to_thread(Exported.of, found)
        stream = WeightStream.of(network.session, network.info, await self._weights.states(step))
        verify = partial(check_digest, network.info)
        return await write_checkpoint(path, graph, stream, files, weights, verify, progress)

    async def submit_merged(
        self, name: str, step: int | None, weights: str, progress: Callable[[int, int], object]
    ) -> NetworkInfo:
        await self._steps.finish()
        network = self._network
        return await merge_network(
            network.session, network.owner(), network.info, name, step, weights, progress
        )

    async def submit_adapter(
        self, settings: Adaptation, path: str | Path, chat_template: str = ""
    ) -> NetworkInfo:
        await self._steps.finish()
        network, graph, file, files = self._network, await self._network.graph(), None, {}
        if path or chat_template:
            files = own = await self._checkpoint_files()
            if path:
                file = await asyncio.to_thread(AdapterFile, Path(path))
                settings = replace(settings, rank=file.rank, alpha=file.alpha)
                own = await asyncio.to_thread(with_templates_of, files, Path(path))
            own = files | {TEMPLATE: chat_template} if chat_template else own
            if own != files:
                graph = replace(graph, tokenizer=await self._store_files(own))

        def states(adapted: CompiledGraph) -> Mapping[str, bytes]:
            return {} if file is None else file.states(adapted, files)

        return await adapt(network.session, network.owner(), network.info, graph, settings, states)

    async def _store_files(self, files: Mapping[str, str]) -> str:
        """Checks and stores text files with another chat template. Returns their dataset's id."""
        session, owner = self._network.session, self._network.owner()
        (await with_timeout(session.policy())).check_submitter(owner.peer_id)
        parsed = await asyncio.to_thread(PretrainedTokenizer, files)
        parsed.check()
        warn_of_missing_end(parsed)
        dataset, upload = await import_export.prepare_files(session, owner, files)
        if upload is not None:
            await upload()
        return dataset

    async def _checkpoint_files(self) -> dict[str, str]:
        """Downloads the config and tokenizer files; raises UsageError unless it was imported."""
        graph = await self._network.graph()
        files = await import_export.files_of(self._network.session, graph)
        import_export.check_imported(graph, files)
        return files
