"""`AsyncClient.import_model` (docs/language/import.md).

Every client loads this module, so it imports `p2pnet.language` only when it is called.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.base.tasks import cancellable
from p2pnet.client import submission
from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import Connected
from p2pnet.client.networks import NetworkInfo, NetworkRef, network_name
from p2pnet.errors import UsageError
from p2pnet.graph import community_presets as presets
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import ROUND_STEPS
from p2pnet.graph.swarm_defaults import default_access, default_check
from p2pnet.language.export import base_model
from p2pnet.language.models.architecture import Design
from p2pnet.language.text.tokenizer import PretrainedTokenizer, with_draft_model
from p2pnet.language.weight_format import suggesting_format
from p2pnet.records.manifest import open_manifest


class ModelImporter(Connected):
    """Imports safetensors and GGUF checkpoints."""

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
        draft_model: NetworkRef = "",
        stored: Callable[[int, int], object] = lambda done, total: None,
        from_scratch: bool = False,
        tokenizer: NetworkRef | Path = "",
        max_length: int | None = None,
        rounds: int | str | Mapping[str, Any] | None = None,
        seed: int = 0,
        check: str = "",
        downloaded: Callable[[int, int], object] | None = None,
        ignore: Sequence[str] = (),
    ) -> AsyncNetwork:
        """Creates a network from a published language model, and waits until it is placed.

        Weights are read and uploaded one VNode at a time. If the import is interrupted, repeat the
        call: weights that peers already have are skipped, and a finished network is returned.

        Args:
            path: a checkpoint directory as transformers saves it, a GGUF file, or a model on the
                Hugging Face hub ("owner/name"). With `from_scratch` also a lone config.json.
            context: the context length in tokens; 0 for the model's own.
            weights: `float32`, `bfloat16`, `int8` or `int4`. Quantized weights need less memory and
                time, and are less accurate. By default the checkpoint's format, or if memory is
                short, the best one that leaves room to train.
            train: the nodes to fine-tune, such as `layers.29` and `norm`. The others are frozen.
            optimizer: for the nodes in `train`; by default AdamW with a learning rate of 0.0001.
                With `from_scratch` it is Muon, and settings of Muon or AdamW replace pre-training's
                defaults one by one. Without a `type`, the default one stays.
            orchestrator, access: as for `submit`.
            progress: called with the number of VNodes uploaded so far, and the total.
            chat_template: a Jinja template that replaces the model's own.
            draft_model: the name of a smaller network with the same tokenizer, for speculative
                decoding. The caller's node runs it, and hosts verify several tokens per pass.
            stored: called with the bytes of weights uploaded so far, and the total.
            from_scratch: read only the config, and train all weights from random values.
            tokenizer: with `from_scratch`, the model whose tokenizer and chat template are used: a
                directory, a model on the hub or an imported network. By default that at `path`.
            max_length: the most tokens in a training sample; by default the context, up to 2,048.
            rounds: train in rounds (DiLoCo) of this many inner steps, or `auto`; or a spec's
                `rounds`. In a community the default is `auto`, and 0 trains without rounds.
            seed: of the random weights.
            check: `off`, `auto` or `all`: what other peers verify of the training, as in a spec.
            downloaded: called with the bytes of weights downloaded so far, and the total.
            ignore: keys of config.json or generation_config.json that p2pnet cannot apply, and
                would refuse; `adapter_config.json` for an adapter in the model's directory.

        Raises:
            SpecError: the model is not supported. This is raised before anything is uploaded.
            UsageError: the files cannot be read, the name is taken, or the swarm is too small.
                Memory is checked before any weights are downloaded.
        """
        from p2pnet.graph.spec import with_access
        from p2pnet.language import import_export, import_fit
        from p2pnet.language.checkpoints.checkpoint import (
            Checkpoint,
            Preview,
            checkpoint_path,
            open_checkpoint,
            preview_checkpoint,
        )
        from p2pnet.language.checkpoints.model_files import TEMPLATE
        from p2pnet.language.checkpoints.settings_check import check_settings
        from p2pnet.language.end_tokens import warn_of_missing_end, warn_of_untrained_end
        from p2pnet.language.export.provenance import Provenance
        from p2pnet.language.from_scratch import new_model
        from p2pnet.language.generation.draft_model import find_draft_model
        from p2pnet.language.models.families import FINE_TUNING_LR
        from p2pnet.language.models.pretraining import pretraining_optimizer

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
        session = self.session
        if not isinstance(draft_model, str):
            draft_model = draft_model.info.name  # it is stored, and ids change with trusted nodes
        tokenizer = str(tokenizer) if isinstance(tokenizer, Path) else network_name(tokenizer)
        policy = await with_timeout(session.policy())
        policy.check_submitter(self.owner().peer_id)
        policy.check_access(access or {})
        settings: dict[str, Any] = {}
        if rounds:
            settings["rounds"] = dict(rounds) if isinstance(rounds, Mapping) else {"steps": rounds}
        if from_scratch:
            checkpoint: Checkpoint = await new_model(session, Path(path), tokenizer, seed, ignore)
            train, settings["seed"] = ["*"], seed
            provenance = Provenance()
        taken = await with_timeout(session.look_up(name))
        theirs = None if taken is None else from_json((await session.status(taken)).graph)
        if train and (check := check or default_check(policy, theirs)):
            settings["check"] = check
        optimizer = dict(optimizer or {})
        if from_scratch:
            optimizer.setdefault("type", MUON if theirs is None else theirs.optimizer.type)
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
        if theirs is not None and not from_scratch:  # memory may have decided its format
            weights = weights or theirs.weights

        def compiled(model: Checkpoint | Preview, **changes: Any) -> tuple[CompiledGraph, Design]:
            options = settings | {"weights": weights, "max_length": max_length, "warns": False}
            return import_export.network_of(
                model, name, context, train=train, optimizer=optimizer, **options | changes
            )

        if not from_scratch:
            preview = None if taken else await cancellable(preview_checkpoint, Path(path), ignore)
            if preview is not None:
                graph, _ = compiled(preview)
                likely = weights or (await import_fit.format_for(session, graph)).weights
                await import_fit.check_room(session, compiled(preview, weights=likely)[0])
            found = await cancellable(checkpoint_path, Path(path), downloaded)
            checkpoint = await asyncio.to_thread(open_checkpoint, found)
            if found.is_dir():
                await asyncio.to_thread(check_settings, found, ignore)
            provenance = await asyncio.to_thread(Provenance.of_checkpoint, found)
        graph, plan = compiled(checkpoint, warns=True)
        if not (weights or from_scratch):
            choice = await import_fit.format_for(session, graph)
            import_fit.report_choice(graph, choice)
            graph, plan = compiled(checkpoint, weights=choice.weights)
        if train:
            graph = import_export.with_usual_training(graph, theirs)
        if is_preset:
            graph = presets.with_planned_steps(graph, theirs)
        states = import_export.States(graph, checkpoint, plan)
        files = checkpoint.files | ({TEMPLATE: chat_template} if chat_template else {})
        # Once it is trained, its adapters no longer fit the model that it came from.
        origin = (name, "") if train else base_model.name_of_checkpoint(found)
        files = base_model.without_paths(with_draft_model(files, draft_model))
        files = base_model.named(provenance.added_to(files), *origin)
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

        graph = with_access(graph, {**default_access(policy, theirs), **(access or {})})
        if taken is not None and theirs is not None:
            if policy.trusted:  # its charter decides access
                theirs = with_access(theirs, graph.access.shown())
            # The graph of a new model determines its weights, which training may have changed.
            if await import_export.is_import(session, theirs, graph, files) and (
                (from_scratch and self._owns(taken))
                or await import_export.has_states(session, taken, states, report)
            ):
                return AsyncNetwork(self, taken, parsed)
            raise submission.name_taken(taken)
        owner = self.owner()
        dataset, upload = await import_export.prepare_files(session, owner, files)
        graph = replace(graph, tokenizer=dataset)
        unread = {vnode: partial(asyncio.to_thread, states.__getitem__, vnode) for vnode in states}
        async with nullcontext() if from_scratch else suggesting_format(session):
            info = await submission.submit(
                session, graph, owner, unread, orchestrator, stored=report, after_upload=upload
            )
        if is_preset:
            presets.report_rounds(policy, graph, "--rounds 0")
        provenance.report_conditions()
        return AsyncNetwork(self, info, parsed)

    def _owns(self, network: NetworkInfo) -> bool:
        manifest = None if network.manifest is None else open_manifest(network.manifest)
        return manifest is not None and manifest.owner == self.owner().public_key
