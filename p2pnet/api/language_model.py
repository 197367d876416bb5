"""The methods of `AsyncNetwork` for language models: generation, export and adapters.

Every client loads this module, so its methods import `p2pnet.language` only when they are called.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

from p2pnet.api.network_inference import NetworkInference
from p2pnet.api.network_weights import NetworkWeights
from p2pnet.base.keys import sha256
from p2pnet.client.connection import with_timeout
from p2pnet.client.exported_files import GGUF, Exported
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.log_reading import is_committed_once
from p2pnet.client.network_handle import Connected
from p2pnet.client.networks import NetworkInfo, NetworkRef
from p2pnet.client.release_checks import check_digest, signed_digest
from p2pnet.client.results import Comparison, InferredTable, Reply
from p2pnet.data.references import with_choice
from p2pnet.errors import NotFoundError, RemoteError, UsageError
from p2pnet.graph.adapters import Adaptation, adapters_of, parse_target_modules
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.export.staging import check_unused
from p2pnet.language.export.weight_stream import WeightStream
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.language.weight_format import suggesting_format
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.training.quality.reply_cache import ReplyCache
from p2pnet.training.tasks.input_rows import questions_in
from p2pnet.vnode.inference.sampling import Sampling

if TYPE_CHECKING:
    from p2pnet.client.inference.routing import InferenceRouter
    from p2pnet.data.labels import Names
    from p2pnet.data.token_samples import TokenSamples
    from p2pnet.language.generation.draft_model import DraftModel
    from p2pnet.language.generation.generator import TextGenerator
    from p2pnet.language.text.tokenizer import Tokenizer
    from p2pnet.training.quality.chat_model import ChatModel
    from p2pnet.training.tasks.task_model import TaskModel

logger = logging.getLogger(__name__)

ROW_REPLY_TOKENS = 256


class LanguageModel(NetworkInference, NetworkWeights):
    """One network, used as a language model. Caches its tokenizer, generator and draft model."""

    def __init__(
        self, client: Connected, info: NetworkInfo, tokenizer: Tokenizer | None = None
    ) -> None:
        super().__init__(client, info)
        self._tokenizer = tokenizer  # downloaded at first use, unless an import already has it
        self._generator: TextGenerator | None = None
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
        """Continues a prompt for up to `tokens` tokens, and yields the text as it is generated.

        The same weights, prompt and seed give the same text. When the text outgrows the model's
        context, its second half becomes the new context. A network that was trained from scratch
        here uses UTF-8 bytes as tokens.

        Args:
            temperature: 0 for greedy decoding, 1 to sample from the model's own distribution.
            top_k: sample only from the k most likely tokens; 0 for no limit.

        Raises:
            UsageError: the network is not a language model.
        """
        from p2pnet.language.generation.generator import BEGINNING

        await self._steps.finish()
        writer = await self._new_generator()
        sampling = Sampling(tokens=tokens, temperature=temperature, top_k=top_k, seed=seed)
        encoded = writer.tokenizer.encode(prompt or BEGINNING)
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
        on_finish: Callable[[str], object] | None = None,
    ) -> AsyncGenerator[str, None]:
        """Yields the model's reply in a conversation as it is generated.

        Args:
            messages: one user message, or the conversation so far:
                `[{"role": "user", "content": "Hello"}, ...]`.
            tokens: the maximum length of the reply.
            temperature, top_p, top_k: sampling parameters. They default to the checkpoint's
                generation_config.json, or else to 0.7, 1 and 0 (no limit).
            stop: strings that end the reply.
            seed: the random seed for sampling.
            tools: functions that the model may call, in the format of OpenAI's API.
            on_finish: gets the finish reason: "stop", or "length" if the reply was cut off.

        Raises:
            UsageError: the network has no chat template, or the conversation is too long.
        """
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
        async with aclosing(writer.write(prompt, sampling, begins=True)) as pieces:
            async for piece in pieces:
                if piece.text:
                    yield piece.text
                if piece.end and on_finish is not None:
                    on_finish(piece.end)

    async def replies(
        self,
        rows: Iterable[Any],
        *,
        columns: str | Sequence[str] = (),
        label: str = "",
        reply_length: int = ROW_REPLY_TOKENS,
    ) -> AsyncGenerator[Reply, None]:
        """Yields the greedy reply to each row, in order: {"text", "probability", "problem"}.

        A model that was trained on a closed set of labels gives only those.

        Args:
            rows: texts, dicts, a DataFrame or a Hugging Face dataset.
            columns: the inputs; by default those that the model was trained on.
            label: the reply's column, which chooses among a model's tasks if the inputs do not.
            reply_length: the most tokens in a reply that is not a label.

        Raises:
            UsageError: the rows lack those columns.
            RemoteError: the hosts do not answer.
        """
        model = await self._task_model(reply_length)
        wanted = [columns] if isinstance(columns, str) else columns
        questions, table = questions_in(rows, wanted, label, model.names)
        async with aclosing(model.replies(questions, reply_length, table.classes)) as replies:
            async for reply in replies:
                yield reply

    async def infer_table(
        self,
        source: str | Path,
        output: str | Path,
        *,
        columns: str | Sequence[str] = (),
        label: str = "",
        reply_length: int = ROW_REPLY_TOKENS,
        overwrite: bool = False,
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> InferredTable:
        """Writes a table's rows with their `replies`. Returns what `p2pnet infer --json` prints.

        The same call resumes an interrupted run.

        Args:
            source: a file, pattern or URL, or a dataset on the hub as `hf://datasets/OWNER/NAME`.
            output: a .csv, .tsv, .xlsx, .jsonl or .parquet file.
            overwrite: replace `output` if it exists, unless it is an input.
            progress: called with the number of rows done, and their total.

        Raises:
            UsageError: the table cannot be read, or the output exists, or was begun with other
                weights or settings.
            ResourceError: the output cannot be written.
            RemoteError: the hosts do not answer.
        """
        from p2pnet.training.tasks.table_inference import infer_table

        ref = with_choice(str(source), label, [columns] if isinstance(columns, str) else columns)
        model = await self._task_model(reply_length)
        weights = await self._journal_weights(Path(output), model.step)
        return await infer_table(
            model, weights, ref, Path(output), reply_length, progress, overwrite=overwrite
        )

    async def _journal_weights(self, output: Path, step: int) -> dict[str, Any]:
        """Names the weights in an output's journal: as 0.7.0 has, if that is unambiguous."""
        from p2pnet.training.tasks.journal import commit_named_by

        network_id = self.info.network_id
        is_named = await asyncio.to_thread(commit_named_by, output) == (network_id, step)
        if is_named and (not step or await is_committed_once(self._network.session, self.info)):
            return {"network": network_id, "step": step}
        return {"weights": await self._weights_digest()}

    async def _weights_digest(self) -> str:
        """Identifies the last commit's weights without a download. A step may be trained twice."""
        digests = [self.info.network_id.encode()]  # which suffices for a frozen network
        if (await self.graph()).trainable:
            states = (await self.status()).states
            digests += [states[vnode].digest for vnode in sorted(states)]
        return sha256(b"".join(digests)).hex()

    async def _task_model(self, reply_length: int) -> TaskModel:
        from p2pnet.training.tasks.task_model import TaskModel

        if not (graph := await self.graph()).tokenizer:
            raise UsageError(f"{self.name} is not an imported language model: call infer instead")
        # Even a member's own copy needs a trusted node, which has the columns and the labels.
        await with_timeout(Recipients(self._network.session, self.info.manifest).check_any_is_up())
        router, names = await self._router(), await self._data.names()
        step = await self._last_step() if graph.trainable else 0
        model = TaskModel(router, await self.tokenizer(), names, step)
        await model.check(reply_length)
        return model

    async def _score_whole_replies(
        self,
        router: InferenceRouter,
        names: Names,
        step: int,
        samples: TokenSamples,
        verbatim: Mapping[int, bool],
        mistakes: int,
    ) -> dict[str, Any]:
        from p2pnet.training.tasks.reply_evaluation import score_whole_replies
        from p2pnet.training.tasks.task_model import TaskModel

        model = TaskModel(router, await self.tokenizer(), names, step)
        return await score_whole_replies(model, samples, verbatim, mistakes)

    async def _last_step(self) -> int:
        """Returns the step of the last commit, and warns if more may follow."""
        await self._steps.finish()
        status = await self.status()
        if status.state == "training":
            logger.warning("%s is in training, so its weights may change meanwhile", self.name)
        return int(status.committed_step)

    async def compare(self, against: NetworkRef) -> Comparison:
        """Compares this model's replies with another's, as `p2pnet evaluate --against --json`.

        Raises:
            UsageError: one of them has no chat template.
            RemoteError: their hosts do not answer.
        """
        find = self._network.session.find
        other = await with_timeout(find(against)) if isinstance(against, str) else against.info
        return cast("Comparison", await self._compare(type(self)(self._client, other)))

    async def _compare(self, other: LanguageModel, earlier: Sequence[str] = ()) -> dict[str, Any]:
        """`earlier` has more datasets whose examples `other` was taught, the oldest first."""
        from p2pnet.training.quality.comparison import compare_replies
        from p2pnet.training.quality.job_examples import examples_in

        session = self._network.session
        (old, before), (new, taught) = await other._chat_model(), await self._chat_model()
        known = await examples_in(session, new.chat, [*earlier, *before], old.chat)
        return await compare_replies(old, new, known, await examples_in(session, new.chat, taught))

    async def _chat_model(self) -> tuple[ChatModel, list[str]]:
        """Returns the model for a comparison, and the datasets that it was trained on."""
        from p2pnet.training.quality.chat_model import ChatModel
        from p2pnet.training.quality.job_examples import datasets_taught

        if (chat := ChatFormat.of(await self.tokenizer())) is None:
            raise UsageError(
                f"{self.name} has no chat template that marks turns, so its replies cannot be "
                "compared: evaluate it on held-out data"
            )
        step = await self._last_step()
        release = self.info.release
        trained = (self.info.network_id, step) if release is None else (release.of, release.step)
        taught = await datasets_taught(self._network.session, *trained)
        folder = self._network.session.reply_cache
        is_frozen = not (await self.graph()).trainable
        replies = await asyncio.to_thread(ReplyCache.of, folder, self.info, is_frozen=is_frozen)
        return ChatModel(await self._evaluation_router(), chat, step, replies), taught

    async def tokenizer(self) -> Tokenizer:
        """Returns the network's tokenizer; raises NotFoundError if no peer has its files."""
        from p2pnet.language import import_export

        if self._original is not None:
            return await self._original.tokenizer()
        if self._tokenizer is None:
            graph = await self.graph()
            self._tokenizer = await import_export.tokenizer_of(self._network.session, graph)
        return self._tokenizer

    async def writer(self) -> TextGenerator:
        """Returns the generator behind `chat`, which reuses KV caches for shared prefixes."""
        if self._generator is None:
            self._generator = await self._new_generator(together=True)
        return self._generator

    async def _new_generator(self, *, together: bool = False) -> TextGenerator:
        from p2pnet.language.generation.draft_model import DraftModel, serve_locally
        from p2pnet.language.generation.generator import TextGenerator

        router = await self._router()
        tokenizer = await self.tokenizer()
        if self._draft_model is None and tokenizer.draft_model:
            load = serve_locally(self._network.session, tokenizer.draft_model, tokenizer)
            self._draft_model = DraftModel(tokenizer.draft_model, load)
        return TextGenerator(router, tokenizer, together=together, draft_model=self._draft_model)

    async def _export_checkpoint(
        self,
        path: Path,
        step: int | None,
        merge: bool,
        weights: str,
        progress: Callable[[int, int], object],
        *,
        overwrite: bool,
    ) -> Exported:
        """Writes what transformers, peft or llama.cpp can load; see `AsyncNetwork.export`."""
        from p2pnet.community.releases.card_writer import write_card
        from p2pnet.language.adapters import write_adapter
        from p2pnet.language.export.checkpoint_writer import write_checkpoint
        from p2pnet.language.export.provenance import Provenance
        from p2pnet.language.export.released_adapter import ReleasedAdapter

        is_file, network = path.suffix.lower() == GGUF, self._network
        check_unused(path, is_file=is_file, overwrite=overwrite)  # before anything is downloaded
        graph, files = await network.graph(), await self._checkpoint_files()
        adapters = [node.id for node in adapters_of(graph).values()]
        is_merged = merge or is_file
        kept = ReleasedAdapter.of(files) if signed_digest(network.info) and not is_merged else None
        if kept or (adapters and not is_merged):
            if weights not in ("", "float32"):
                raise UsageError("an adapter is written in float32: add --merge, or omit --weights")
            step, states = await self._step_and_states(step)
            if kept:
                found = await kept.weights(network.session, network.info, states)
                graph, files = kept.unmerged(graph, files)
            else:
                found = await self._weights_of(adapters, states)
            await asyncio.to_thread(write_adapter, path, graph, found, files)
            written = await asyncio.to_thread(Exported.of, found)
        else:
            step, states = await self._step_and_states(step)
            stream = WeightStream.of(network.session, network.info, states)
            verify = partial(check_digest, network.info)
            written = await write_checkpoint(
                path, graph, stream, files, weights, verify, progress, overwrite=overwrite
            )
        if not is_file:
            await write_card(path, network.session, network.info, step, files, written.model_digest)
        Provenance.of(files).report_conditions()
        return written

    async def _export_license(self, path: Path, *, overwrite: bool) -> None:
        """Writes an imported model's licence beside a file that has only its weights."""
        from p2pnet.language.export.provenance import Provenance

        try:
            provenance = Provenance.of(await self._checkpoint_files())
        except (RemoteError, NotFoundError) as error:
            logger.warning("%s is written without the model's licence: %s", path, error)
        except UsageError:
            return  # it has only the tokenizer of an imported model
        else:
            await asyncio.to_thread(provenance.write_license_beside, path, overwrite=overwrite)
            provenance.report_conditions()

    async def merge(
        self,
        name: str,
        step: int | None = None,
        *,
        weights: str = "",
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> Self:
        """Creates a frozen network from a commit, with an adapter merged into the weights.

        It runs at the speed of an imported model, can get an `adapter` again, and has the same
        access restrictions. This network stays unchanged.

        Args:
            step: the step of an earlier commit; by default the latest commit.
            weights: "float32", "bfloat16", "int8" or "int4". By default as in this network, but
                "int8" for the "int4" matrices that its adapter changes.
            progress: called with the number of VNodes that are merged and stored, and their total.

        Raises:
            UsageError: the name is taken, or the swarm is too small.
            ForgedError: the network is a release, and its weights differ from the signed ones.
        """
        from p2pnet.language.export.frozen_network import merge_network

        await self._steps.finish()
        network = self._network
        async with suggesting_format(network.session):
            info = await merge_network(
                network.session, network.owner(), network.info, name, step, weights, progress
            )
        return type(self)(self._client, info, self._tokenizer)

    async def adapter(
        self,
        rank: int = 8,
        *,
        alpha: float = 0.0,
        lr: float | None = None,
        name: str = "",
        rounds: int | str | None = None,
        path: str | Path = "",
        max_length: int | None = None,
        check: str = "",
        replicas: int = 0,
        chat_template: str = "",
        optimizer: str = "",
        target_modules: str | Sequence[str] = (),
    ) -> Self:
        """Creates a network that fine-tunes this one with LoRA. This one stays unchanged.

        The new network has the same weights, frozen, plus low-rank adapters. It can be trained, run
        and exported like any other. If it already exists, it is returned.

        Args:
            rank: the adapters' rank. A higher rank can learn more.
            alpha: the adapters' output is scaled by alpha / rank; by default twice the rank.
            lr: the learning rate; by default that of an existing network, or else 0.0002, and up to
                0.001 for a small language model in rounds.
            name: by default this network's name plus `-adapter`.
            rounds: train in rounds (DiLoCo) of this many local steps, or `auto`, for slow links; by
                default as this network does, and in a community `auto` unless this is 0.
            path: an adapter's directory, written by `export` or peft, to start from. It also
                determines rank and alpha, and by default the target modules. Its tokenizer and
                generation config, if it has any, replace this network's.
            max_length: the most tokens in a sample, for a language model; by default its context,
                up to 2,048. Hosts reserve memory for that many.
            check: `auto` or `all` to have other hosts recompute steps, as in a spec.
            replicas: how many hosts have each layer, and share each step; with `check`, 2 by
                default. Both settings are otherwise those of this network, except that `check` is
                `all` in a public swarm if this network has none.
            chat_template: a Jinja template; by default the one in `path`, or else this network's.
            optimizer: `AdamW`, the default for a new network, or `Muon`.
            target_modules: the modules to adapt, by PEFT's names, such as `["q_proj", "v_proj"]`.
                By default those of an existing network, or else `all-linear`: all linear layers
                except routers, experts and the head.

        Raises:
            SpecError: the network has no layers to adapt, or a setting is invalid.
            UsageError: a different network has that name, or the swarm is too small.
        """
        from p2pnet.language.adapter_tokenizer import with_tokenizer_of
        from p2pnet.language.adapters import AdapterFile, adapt
        from p2pnet.language.checkpoints.model_files import TEMPLATE

        targets = parse_target_modules(target_modules)
        settings = Adaptation(
            rank, alpha, lr, name, rounds, max_length, check, replicas, optimizer, targets
        )
        await self._steps.finish()
        network, graph, file, files = self._network, await self.graph(), None, {}
        if path or chat_template:
            files = own = await self._checkpoint_files()
            if path:
                file = await asyncio.to_thread(AdapterFile, Path(path))
                targets = targets or file.target_modules(graph, files)
                settings = replace(
                    settings, rank=file.rank, alpha=file.alpha, target_modules=targets
                )
                own = await asyncio.to_thread(with_tokenizer_of, files, Path(path))
            own = own | {TEMPLATE: chat_template} if chat_template else own
            if own != files:
                graph = replace(graph, tokenizer=await self._store_files(own))

        def states(adapted: CompiledGraph) -> Mapping[str, bytes]:
            return {} if file is None else file.states(adapted, files)

        info = await adapt(network.session, network.owner(), network.info, graph, settings, states)
        return type(self)(self._client, info, None if path or chat_template else self._tokenizer)

    async def _store_files(self, files: Mapping[str, str]) -> str:
        """Checks and stores an adapter's own text files. Returns their dataset's id."""
        from p2pnet.language import import_export
        from p2pnet.language.end_tokens import warn_of_missing_end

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
        from p2pnet.language import import_export

        graph = await self.graph()
        files = await import_export.files_of(self._network.session, graph)
        import_export.check_imported(graph, files)
        return files
