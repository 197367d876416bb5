"""Shows what a model reads of some data, and which tokens it learns."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import groupby, islice
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base.tasks import cancellable
from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.data import hub as dataset_hub
from p2pnet.data.column_selection import ALL_COLUMNS, ColumnsError
from p2pnet.data.corpora import TEXT_PREFIX, is_text
from p2pnet.data.corpus_files import Corpus, TextInMemory, corpus_of, names_text_column, open_corpus
from p2pnet.data.datasets import is_local
from p2pnet.data.fitting import holds_text, sample_limit, sequence_length
from p2pnet.data.labels import NAMELESS, Names
from p2pnet.data.mixtures import split_weight
from p2pnet.data.record_files import plain_suffix
from p2pnet.data.references import parse_reference, rows_of, share_of
from p2pnet.data.sorted_slices import warn_if_sorted_by_reply
from p2pnet.data.split_files import with_files
from p2pnet.data.stored_documents import StoredDocuments
from p2pnet.data.stored_records import holds_records
from p2pnet.data.table_rows import PARQUET
from p2pnet.data.token_samples import IGNORED, TokenSamples, samples_of, write_samples
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints import hub
from p2pnet.language.checkpoints.gguf import GgufFile
from p2pnet.language.checkpoints.model_files import read_text_files
from p2pnet.language.data import table_records
from p2pnet.language.data.preferences import has_preferences
from p2pnet.language.data.records import NEEDED_KEYS
from p2pnet.language.data.report import Place, Report
from p2pnet.language.data.samples import (
    Rules,
    Tokenized,
    cache_for,
    encode,
    tokenize,
    tokenize_corpus,
)
from p2pnet.language.data.sources import RecordSource, fetch_records, open_records
from p2pnet.language.data.table_records import has_text_inputs, open_table, with_remembered
from p2pnet.language.import_export import tokenizer_of
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.models.families import design
from p2pnet.language.objectives.rewards import CATALOGUE, parse_reward, reward_text
from p2pnet.language.text.tokenizer import PretrainedTokenizer, Tokenizer
from p2pnet.log.jobs import DPO, GRPO, OBJECTIVES
from p2pnet.training.data.sample_lengths import needed_length
from p2pnet.training.data.training_data import MEM_SCHEME, TrainingData
from p2pnet.training.quality import newest_replies

Shown = tuple[Place | None, Sequence[int] | Array, Sequence[bool] | Array | None]


async def preview(
    session: Session | None,
    model: CompiledGraph | str,
    ref: str,
    max_length: int | None,
    count: int,
    lines: Sequence[int],
    reward: str | Sequence[str] | None = None,
    objective: str | None = None,
    remembered: Names = NAMELESS,
) -> dict[str, Any]:
    """Does `AsyncClient.preview_data`. A checkpoint and local data need no `session`."""
    objective = _objective_of(objective, reward)
    if split_weight(ref)[1] is not None:
        raise UsageError(f"{ref}: a weight only repeats samples: leave it out to see them")
    graph, rules = await model_rules(session, model, max_length)
    if reward:
        rules = rules._replace(windows=False, objective=GRPO, reward=reward_text(reward))
    opened = await _open(session, share_of(ref)[0], remembered)
    source = opened if isinstance(opened, RecordSource) else None
    if source is not None:
        if not objective and await asyncio.to_thread(has_preferences, source.rows()):
            objective = DPO
        if objective == DPO:
            rules = rules._replace(windows=False, objective=DPO)
        if not (max_length or graph.is_packed or rules.windows):  # as a new adapter
            needed = await cancellable(needed_length, [source], rules, graph.context_tokens)
            rules = rules._replace(length=needed.tokens)
        (table,) = await cancellable(table_records.table_names, [source], remembered)
        rules = rules._replace(labels=table.classes)
        found = await tokenize(source, rules, await cache_for(session, source))
    elif reward:
        raise UsageError(f"{ref} has no records: --reward needs rows of prompt and answer")
    elif objective:
        raise UsageError(f"{ref} has no records: dpo needs rows of prompt, chosen and rejected")
    elif lines:
        raise UsageError(f"{ref} has no records: choose samples by [START:STOP] after its name")
    elif isinstance(opened, Corpus) and (not rules.windows or isinstance(model, str)):
        cache = await cache_for(session, opened)
        found = _plain(await tokenize_corpus(opened, rules.tokenizer, rules.length, cache))
    elif not isinstance(model, str):
        assert session is not None
        x, y = await TrainingData(ref, max_length=max_length).samples(session, graph)
        samples = samples_of(x, y) or write_samples(map(_sample_of, x, y), 1 << 32)
        return await _describe(_plain(samples), rules, None, range(len(samples)), count, ())
    else:
        raise UsageError(
            f"{ref} has no conversations or texts: give a .jsonl, .json, .parquet or .csv file "
            f"with {NEEDED_KEYS}; or text:FILE; or name a column of texts by #columns=NAME. "
            "Other data needs a network as MODEL"
        )
    rows = _selected(ref, len(found.samples))
    if source is not None:
        chosen = slice(rows.start, rows.stop)
        await asyncio.to_thread(warn_if_sorted_by_reply, source.name, found.samples, chosen)
    return await _describe(found, rules, source, rows, count, lines)


async def model_rules(
    session: Session | None, model: CompiledGraph | str, max_length: int | None
) -> tuple[CompiledGraph, Rules]:
    """Opens a network or a checkpoint, and says how it takes samples."""
    if isinstance(model, str):
        graph, tokenizer = await cancellable(_open_model, model)
    else:
        assert session is not None
        graph, tokenizer = model, await tokenizer_of(session, model)
    length = sample_limit(graph, max_length)
    return graph, Rules(tokenizer, length or sequence_length(graph), windows=not length)


async def selected_records(
    session: Session | None, ref: str, rules: Rules
) -> tuple[RecordSource, TokenSamples] | None:
    """A reference's records, and the samples that it selects; None for other data."""
    ref, _ = split_weight(ref)
    if not isinstance(source := await _open(session, share_of(ref)[0]), RecordSource):
        return None
    found = await tokenize(source, rules, await cache_for(session, source))
    rows = _selected(ref, len(found.samples))
    return source, found.samples[rows.start : rows.stop]


def _selected(ref: str, total: int) -> range:
    whole, share = share_of(ref)
    chosen = parse_reference(whole).rows or slice(None)
    if share:
        chosen = slice(*(int(end * total) for end in share))
    if total and not range(total)[chosen]:
        raise UsageError(f"{ref} selects no samples of {total}: choose another [START:STOP]")
    return range(total)[chosen]


def _objective_of(given: str | None, reward: str | Sequence[str] | None) -> str:
    """A reward implies GRPO. Raises UsageError if the two options do not fit."""
    if given and given not in OBJECTIVES:
        raise UsageError(f"an objective is dpo or grpo, not {given!r}")
    if given == GRPO and not reward:
        raise UsageError(f"grpo needs --reward: give {CATALOGUE}")
    if given == DPO and reward:
        raise UsageError("--reward needs --objective grpo")
    return GRPO if reward else given or ""


async def _open(
    session: Session | None, ref: str, remembered: Names = NAMELESS
) -> RecordSource | Corpus | None:
    """The records or documents that a reference names; None for other data."""
    name = parse_reference(ref).place.removeprefix(MEM_SCHEME)
    if is_text(ref) or is_local(ref) or session is None:
        return await cancellable(_open_files, ref, remembered)
    if dataset_hub.is_name(rows_of(ref)[0]) and not (await datasets.look_up(session, name))[0]:
        return await cancellable(_open_files, ref, remembered)
    dataset, holders = await datasets.existing(session, name)
    about, column = dataset.about, dataset.about.columns[0]
    if holds_records(about):
        return await fetch_records(session, dataset, holders)
    if holds_tokens(about) or not holds_text(column.dtype, tuple(column.shape)):
        return None
    text = await datasets.download(session, dataset, holders)
    if about.documents:
        return StoredDocuments(name, text)
    return TextInMemory(name, text.x, text.y[-1:])


def _open_files(ref: str, remembered: Names) -> RecordSource | Corpus | None:
    if is_text(ref):
        return (
            open_corpus(rows_of(ref)[0].removeprefix(TEXT_PREFIX))
            if ref.startswith(TEXT_PREFIX)
            else None
        )
    named = with_files(parse_reference(ref))
    if not remembered.reply and names_text_column(named):
        return corpus_of(named)
    with suppress(ColumnsError):
        if named.choice == ALL_COLUMNS and (source := open_records(named)):
            return with_remembered(source, remembered) if remembered.reply else source
    is_chosen = named.choice != ALL_COLUMNS or remembered.reply
    if is_chosen or plain_suffix(Path(named.place)) != PARQUET or has_text_inputs(named):
        return open_table(named, remembered)
    return None  # it may have lists of tokens


def _plain(samples: TokenSamples) -> Tokenized:
    return Tokenized(samples, [], Report().to_json() | {"records": None})


def _open_model(model: str) -> tuple[CompiledGraph, Tokenizer]:
    """The network that `import` would make of a checkpoint, and its tokenizer. Reads no weights.

    Raises:
        UsageError, SpecError: it is not the checkpoint of a supported model.
    """
    path = Path(model).expanduser()
    if hub.is_name(path):
        path = hub.download_text_files(path.as_posix())
    if not path.exists():
        raise UsageError(f"there is no {model}: give a network, or a checkpoint's directory")
    files = read_text_files(path) if path.is_dir() else GgufFile(path).files
    spec = design(parse_object(CONFIG, files[CONFIG])).spec
    return replace(load_spec({"name": "model", **spec}), name=model), PretrainedTokenizer(files)


def _sample_of(inputs: Array, targets: Array) -> tuple[Array, Array]:
    mask = targets != IGNORED
    following = np.where(mask, targets, np.roll(inputs, -1))
    return np.append(inputs[0], following), np.append(False, mask)


async def _describe(
    found: Tokenized,
    rules: Rules,
    source: RecordSource | None,
    rows: range,
    count: int,
    lines: Sequence[int],
) -> dict[str, Any]:
    """Describes the samples in `rows`, which come from the records of `source` if there is one."""
    samples = found.samples[rows.start : rows.stop]
    shown: Iterable[Shown]
    if source is None:
        shown = ((None, *sample) for sample in samples[:count])
    elif lines:
        shown = _in_lines(source, rules, lines)
    else:
        last = min(rows.stop, rows.start + count)
        shown = islice(encode(rules.encoder(source), source.rows()), rows.start, last)
    return await asyncio.to_thread(
        lambda: {
            **_totals(samples),
            "max_length": rules.length,
            "windows": rules.windows,
            "objective": rules.objective or None,
            **found.report,
            "messages": found.remarks,
            "shown": [_sample_json(rules, *sample) for sample in shown],
        }
    )


def _in_lines(source: RecordSource, rules: Rules, lines: Sequence[int]) -> Iterable[Shown]:
    rows = [row for row in source.rows() if row.place.number in lines]
    if missing := sorted({*lines} - {row.place.number for row in rows}):
        raise UsageError(f"no record of {source.name} begins in line {missing[0]}")
    yield from encode(rules.encoder(source), rows)


def _totals(samples: TokenSamples) -> dict[str, Any]:
    tokens, trained, longest = samples.totals
    lengths = samples.sizes(np.arange(len(samples)))[:, 0] if len(samples) else [0]
    least, median, most = np.percentile(lengths, [0, 50, 95], method="inverted_cdf").tolist()
    return {
        "samples": len(samples),
        "tokens": tokens,
        "trained_tokens": trained,
        "lengths": {"min": int(least), "median": int(median), "p95": int(most), "max": longest},
    }


def _sample_json(
    rules: Rules,
    place: Place | None,
    tokens: Sequence[int] | Array,
    mask: Sequence[bool] | Array | None,
) -> dict[str, Any]:
    ids = list(map(int, tokens))
    trained = [False, *([True] * (len(ids) - 1) if mask is None else map(bool, mask[1:]))]
    segments, answer = [], dict[str, Any]()
    if rules.reward:
        end = trained.index(True)
        given = bytes(ids[end:-1]).decode()
        answer = {"answer": given, "parsed": parse_reward(rules.reward).parsed(given)}
        ids, trained = ids[:end], trained[:end]
    for is_trained, group in groupby(zip(ids, trained, strict=True), lambda pair: pair[1]):
        text = b"".join(rules.tokenizer.spell(token) for token, _ in group)
        segments.append({"trained": is_trained, "text": text.decode(errors="backslashreplace")})
    file, _, line = place or (None, None, None)
    found = {"file": file, "line": line, "tokens": ids, "mask": trained, "segments": segments}
    return found | answer


async def replaced_replies(
    session: Session | None, model: CompiledGraph | str, refs: Sequence[str], max_length: int | None
) -> list[dict[str, Any]]:
    """What `with_newest_replies` replaces in a new adapter's job on this data."""
    _, rules = await model_rules(session, model, max_length)
    if not rules.tokenizer.converses:
        raise UsageError("the model has no chat template, so all replies are trained on")
    rules, parts = rules._replace(windows=False), []
    for ref in refs:
        if selected := await selected_records(session, ref, rules):
            source, tokens = selected
            parts.append(newest_replies.Part(source.name, source, tokens))
    tables = await cancellable(table_records.table_names, [part.source for part in parts])
    parts = [part for part, names in zip(parts, tables, strict=True) if not names.is_task]
    _, replaced = await cancellable(newest_replies.replace_older, parts, rules)
    return replaced
