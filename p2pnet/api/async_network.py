"""`AsyncNetwork`, the client's handle of one network. `Network` is its blocking version."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Self

from p2pnet.api.host_standing import HostStanding
from p2pnet.api.language_model import LanguageModel
from p2pnet.api.network_inference import NetworkInference
from p2pnet.api.network_trainer import NetworkTrainer
from p2pnet.api.network_weights import NetworkWeights
from p2pnet.api.trio_portal import also_for_trio
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.base.output_files import check_output
from p2pnet.client.connection import with_timeout
from p2pnet.client.exported_files import FILE_SUFFIXES, GGUF, Exported, signature_path
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import (
    adapted_modules,
    adapted_modules_text,
    adapter_name,
    adapters_of,
    has_experts,
)
from p2pnet.training.continuation import (
    adapter_to_continue,
    check_resumable,
    interrupted_continuation,
    wait_for_name,
)
from p2pnet.training.data.community_data import mix_references
from p2pnet.training.data.intake import Data, recognize, whole_dataset, with_batch_size
from p2pnet.training.data.strangers import check_may_send
from p2pnet.training.fine_tuning import (
    USUAL_ADAPTER,
    BaseModel,
    FineTuning,
    require_recipe,
    resolve,
    starting_model,
)

# The options of `train` and of `begin_job` that are no part of a job's terms.
logger = logging.getLogger(__name__)

_ATTACHED_OPTIONS = "on_step", "on_epoch", "on_notice", "callbacks", "log", "progress"
_DETACHED_OPTIONS = ("after",)


@also_for_trio()
class AsyncNetwork(LanguageModel, HostStanding, NetworkTrainer, NetworkInference, NetworkWeights):
    """A network in the swarm. Get one from `AsyncClient.submit` or `AsyncClient.network`."""

    @property
    def _thread(self) -> AsyncioThread | None:
        return getattr(self._client, "_thread", None)

    async def fine_tune(
        self,
        /,
        data: Data | None = None,
        *,
        name: str = "",
        adapter: str | None = None,
        max_length: int | None = None,
        columns: str | Sequence[str] = (),
        label: str = "",
        task: bool | None = None,
        detach: bool = False,
        **options: Any,
    ) -> Self:
        """Trains with the defaults of `p2pnet train`, and returns the trained network.

        An imported model gets a LoRA adapter, whose settings suit the data. Conversations are
        repeated until they are learned, with rehearsal so that the model keeps what it knew. The
        same call resumes an interrupted run, or else continues to train that adapter. If those
        weights have learned data that was withdrawn, a new adapter starts from the base model.

        If a community's mix has only a few new examples, a new adapter continues that of the
        current release. With `resume=False` it starts from the base model all the same, and
        replaces such an adapter whose training was interrupted.

        Args:
            data: one or several references as for `--data`, a list of records, or a Hugging Face
                dataset. In a community, the default is its training mix.
            name: the adapter's; by default this network's name plus `-adapter`.
            adapter: as for `--adapter`, such as "r=16,lr=0.0005"; "" trains this network itself.
                The default is "r=8", unless this network is trainable and no `name` is given.
            max_length: the most tokens in a sample.
            columns, label: the columns of a table that are the input and the reply. The adapter
                remembers them. If the replies are labels, numbers or fields, it learns a task:
                without rehearsal, so that it no longer chats.
            task: True to learn that table as a task, False as facts. It is needed where the table
                could be either.
            detach: return once the job has begun. It continues without this program; see `job`.
            options: those of `train`, or with `detach` those of `begin_job`. `epochs` and
                `rehearsal` are "auto" by default.

        Raises:
            SpecError, UsageError: the settings or the data are invalid, or the swarm is too small.
                An adapter that trains as a pipeline needs `epochs` for conversations or a task.
            RemoteError: the job has failed, for example since it has not learned its facts.
        """
        tuned, data, options = await self._prepare_fine_tuning(
            data, name=name, adapter=adapter, max_length=max_length, columns=columns, label=label,
            task=task, detach=detach, **options,
        )  # fmt: skip
        await (tuned.begin_job if detach else tuned.train)(data, **options)
        return tuned

    async def _prepare_fine_tuning(
        self,
        data: Data | None,
        *,
        name: str = "",
        adapter: str | None = None,
        max_length: int | None = None,
        columns: str | Sequence[str] = (),
        label: str = "",
        task: bool | None = None,
        detach: bool = False,
        **options: Any,
    ) -> tuple[Self, Data, dict[str, Any]]:
        """Returns the network to train, and the arguments of its `train` or `begin_job`."""
        session = self._network.session
        resumes = options.pop("resume", True)
        how = {} if detach else {"resume": resumes}
        for key in _DETACHED_OPTIONS if detach else _ATTACHED_OPTIONS:
            if key in options:
                how[key] = options.pop(key)
        read = partial(recognize, columns=columns, label=label, task=task, max_length=max_length)
        if (validation := options.get("validation")) is not None:
            validation = await read(validation, self._data, held_out=True)
        if adapter is None:
            adapter = "" if (await self.graph()).trainable and not name else USUAL_ADAPTER
        options["validation"] = validation
        request = FineTuning.parse(adapter, name, max_length, **with_batch_size(options, data))
        if data is None and not (columns or label) and task is None:
            data = await with_timeout(mix_references(session))
        tuned = self
        source = await whole_dataset(await read(data, self._data), "fine_tune", self._data)
        await check_may_send(session, source)  # before an adapter is created
        if request.adaptation is not None:
            start = await with_timeout(starting_model(session, self.info))
            base = self if start is self.info else type(self)(self._client, start)
            model = await with_timeout(BaseModel.of(session, start))
            settings = await resolve(session, model, request, source)
            name = adapter_name(model.graph, settings)
            if interrupted := await interrupted_continuation(session, name):
                earlier, log = interrupted
                if resumes:
                    await check_resumable(session, log, source)
                else:
                    logger.warning("the interrupted %s starts again, from %s", name, start.name)
                    await type(self)(self._client, earlier).cancel("it starts again")
                    await wait_for_name(session, name)
                    settings = await resolve(session, model, request, source)
            last = resumes and await adapter_to_continue(session, model, settings, request, source)
            if last:
                made = await last.submit(session, self._network.owner(), start, model, settings)
                tuned = type(self)(self._client, made)
            else:
                tuned = await base.adapter(**asdict(settings))
            graph = await tuned.graph()
            modules, is_mixture = adapted_modules(graph, model.paths), has_experts(graph)
            logger.warning("%s", adapted_modules_text(graph.name, modules, is_mixture=is_mixture))
        graph = await tuned.graph()
        if adapters_of(graph) and not (graph.rounds or request.has_epochs):
            await require_recipe(session, graph, request, await tuned._data.open(source))
        return tuned, source, request.options_for(graph) | how

    async def export(
        self,
        directory: str | Path,
        step: int | None = None,
        *,
        sign: str | Path = "",
        merge: bool = False,
        weights: str = "",
        overwrite: bool = False,
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> Exported:
        """Writes the weights to disk, as `p2pnet export` does. Returns them, keyed like `weights`.

        A file has the keys of `state_dict`, unless the model was imported.

        The returned dict also has the attributes `tensors` and `model_digest`. A checkpoint is
        never in memory whole: the dict has memory-mapped arrays, or none for GGUF and bfloat16.

        Args:
            directory: a weights file (.safetensors, .npz or .pt), an ONNX model (.onnx), a GGUF
                file (.gguf), or a directory. An imported model becomes a directory that
                transformers loads. An adapter becomes one with only its own weights, for peft.
            step: the step of an earlier commit; by default the latest commit.
            sign: a PEM file with the private release key, if the network was found by its charter.
            merge: write an adapter merged into its base model, as is always done for GGUF.
            weights: "float32" (a directory's default) or "bfloat16"; for GGUF also "int8" or
                "int4", and by default as in `merge`.
            overwrite: replace the file if it exists. A directory must be new or empty all the same.
            progress: called with the number of a checkpoint's written tensors, and their total.

        Raises:
            UsageError: a directory is not empty, the file exists, the network was not imported,
                or the format cannot represent it. For ONNX, a package may be missing.
            ForgedError: the network is a release, and its weights differ from the signed ones.
        """
        from p2pnet.community.releases.release_keys import signer as release_signer

        path, signer = Path(directory), None
        if not await asyncio.to_thread(path.is_dir):
            keys = [Path(sign)] if sign else []
            for file in (path, signature_path(path)) if sign else (path,):
                check_output(file, overwrite=overwrite, inputs=keys)
        if sign:
            if not self.info.charter:
                raise UsageError("only a release is signed: name the model by its charter's id")
            session, charter_id = self._client.session, self.info.charter.partition("@")[0]
            signer = await with_timeout(release_signer(session, charter_id, Path(sign)))
        suffix = path.suffix.lower()
        has_tokenizer = bool((await self.graph()).tokenizer)
        is_checkpoint = has_tokenizer and suffix not in FILE_SUFFIXES
        if is_checkpoint or suffix == GGUF or await asyncio.to_thread(path.is_dir):
            written = await self._export_checkpoint(
                path, step, merge, weights, progress, overwrite=overwrite
            )
        elif merge or weights:
            raise UsageError(
                "--merge and --weights need an imported model, and a directory or .gguf file: for "
                f"other files, make a network with `p2pnet merge {self.name}`, and export that"
            )
        else:
            written = await self._export_file(path, step)
            if has_tokenizer:
                await self._export_license(path, overwrite=overwrite)
        if signer is not None:
            await asyncio.to_thread(signer, path)
        return written
