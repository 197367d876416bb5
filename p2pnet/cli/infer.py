"""`p2pnet infer`: runs the samples of a file through a network."""

from __future__ import annotations

import csv
import glob
import io
import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.datadir import write_shared
from p2pnet.base.output_files import check_output
from p2pnet.base.text import cell, counted, listed
from p2pnet.cli.input_options import (
    apply_table_options,
    local_option,
    release_option,
    table_options,
)
from p2pnet.cli.options import (
    Command,
    CommonOptions,
    Integer,
    NewFile,
    client_options,
    overwrite_option,
    traced,
)
from p2pnet.cli.progress_bar import ProgressBar
from p2pnet.errors import UnreachableError, UsageError

if TYPE_CHECKING:
    from p2pnet.api.blocking import Network
    from p2pnet.graph.compiled import CompiledGraph
    from p2pnet.hops.tensors import Array
    from p2pnet.training.data.training_data import TrainingData

TABLES = (".csv", ".parquet")
MISSING_SHOWN = 8
_NAMED = re.compile(r"\w+=")


@click.command(cls=Command, example="infer tuned --input questions.csv --output replies.csv")
@click.argument("name")
@click.option(
    "--input", "sources", required=True, multiple=True, metavar="[NAME=]REF",
    callback=apply_table_options,
    help="The samples: a .npy file or URL with samples along the first axis, or a table, image "
    "folder or dataset, whose labels are ignored. For several inputs, repeat it with each input's "
    "name. For a language model, a table of texts.",
)  # fmt: skip
@click.option(
    "--output", required=True, type=NewFile(),
    help="The file to write: .npy (float32), or .csv or .parquet with one row per sample. For a "
    "language model's replies also .xlsx, .tsv or .jsonl.",
)  # fmt: skip
@overwrite_option
@click.option(
    "--reply-length", type=Integer(1), metavar="TOKENS", show_default="256",
    help="The most tokens in a language model's reply, unless that is a label.",
)  # fmt: skip
@local_option
@table_options
@traced
@release_option
@client_options
def infer(
    name: str,
    sources: tuple[str, ...],
    output: Path,
    overwrite: bool,
    reply_length: int | None,
    local: bool | None,
    common: CommonOptions,
) -> None:
    """Run a network on samples, or a language model on a table.

    A language model's output has the input's columns and each row's greedy reply. A model that was
    trained on a closed set of labels gives only those, with a probability. Only the input columns
    are sent, and only where `chat` would send them. The same command resumes an interrupted run,
    from OUTPUT.progress. If a row is too long, it gets no reply, and the exit code is 1.

    For other networks, a .csv or .parquet output has one row per sample, with the most likely class
    (its name, or its index if the labels were numbers) and its probability. For a network that is
    not a classifier, the columns are the outputs: y, or y0, y1, ... For images, the last column is
    the file name.

    If some samples fail, the rest are still written: the missing rows are NaN and are listed, and
    the exit code is 1. After a minute without any response, pending requests are abandoned and the
    remaining samples are tried once.

    JSON: {"shape", "seconds", "missing"}. `missing` lists {"first", "last", "reason", "vnode",
    "host"}, with inclusive indexes from 0; `vnode` and `host` may be null. A language model adds
    each one's `place` in the input, the new columns as `added`, and these numbers of rows: {"rows",
    "resumed", "empty", "too_long", "cut_off"}.
    """
    from p2pnet.client.inference.prompt_choice import store_choice
    from p2pnet.data.table_writers import WRITTEN_SUFFIXES

    as_table = output.suffix.lower() in WRITTEN_SUFFIXES
    if not as_table and output.suffix.lower() not in ("", ".npy"):
        raise _suffix_error(output)
    x = None if as_table else _read(sources)  # how a table is read depends on the network
    with common.connect() as client:
        network = client.network(name)
        if has_replies := as_table and bool(network.graph.tokenizer):
            network = client.chat_model(name, local=local)
        elif reply_length:
            raise UsageError("--reply-length is for a table of a language model's replies: omit it")
        elif local is not None:
            client.wait(store_choice(client.session, local))
            network = network.local() if local else network
        if where := network.who_answers():
            click.echo(where, err=True)
        if has_replies:
            _write_replies(network, sources, output, reply_length, common, overwrite=overwrite)
        else:
            check_output(output, overwrite=overwrite, inputs=_input_paths(sources))
            _write_outputs(network, _read(sources) if x is None else x, output, common)


def _suffix_error(output: Path) -> UsageError:
    return UsageError(
        f"{output} must end in .npy, for numpy.load, or for a table in .csv or .parquet; a "
        "language model also writes .xlsx, .tsv and .jsonl"
    )


def _write_replies(
    network: Network,
    sources: Sequence[str],
    output: Path,
    reply_length: int | None,
    common: CommonOptions,
    *,
    overwrite: bool,
) -> None:
    if len(sources) > 1:
        raise UsageError("give a language model one --input, or a pattern such as 'new/*.csv'")
    options: dict[str, Any] = {"reply_length": reply_length} if reply_length else {}
    done = 0

    def show(rows: int, total: int) -> None:
        nonlocal done
        done = rows
        bar.show(rows, total)

    try:
        with ProgressBar("rows") as bar:
            found = network.infer_table(
                sources[0], output, overwrite=overwrite, progress=show, **options
            )
    except BaseException:
        if done:
            kept = counted(done, "finished row")
            click.echo(f"{output} has {kept}; the same command continues.", err=True)
        raise
    common.print(found, _reply_lines(found, output))
    if found["too_long"]:
        rows = listed([each["place"] for each in found["missing"]], MISSING_SHOWN, "; ")
        raise UsageError(
            f"{output} lacks a reply in {counted(found['too_long'], 'row')} too long for "
            f"{network.name} or its host's memory: shorten {rows}. The same command then "
            "keeps the other replies"
        )


def _reply_lines(found: Mapping[str, Any], output: Path) -> Iterator[str]:
    resumed = f" ({found['resumed']:,} from an earlier run)" if found["resumed"] else ""
    yield (
        f"{counted(found['rows'], 'row')}{resumed} in {found['seconds']:.2f} s, written to "
        f"{output} with {' and '.join(map(repr, found['added']))}."
    )
    if found["empty"]:
        yield f"{counted(found['empty'], 'row')} had no input, and got no reply."
    if found["cut_off"]:
        yield f"The reply is cut off in {counted(found['cut_off'], 'row')}: raise --reply-length."


def _write_outputs(network: Network, x: Any, output: Path, common: CommonOptions) -> None:
    import numpy as np

    from p2pnet.client.inference.batched import Missing
    from p2pnet.data.fitting import fit_input
    from p2pnet.training.batches import inputs_by_name

    as_table = output.suffix.lower() in TABLES
    if not as_table and output.suffix.lower() not in ("", ".npy"):
        raise _suffix_error(output)
    files = getattr(x, "files", ())
    missing: list[Missing] = []
    graph = network.graph
    x = _fetch(x, network)
    if as_table:
        _check_table(graph, output)
    given = {ref: fit_input(graph, ref, array) for ref, array in inputs_by_name(graph, x).items()}
    samples = len(next(iter(given.values())))
    spec = graph.tensor(graph.output)
    result = np.full((samples, *spec.shape), np.nan, spec.dtype)
    started = time.monotonic()
    with ProgressBar("samples", samples) as bar:
        for item in network.infer(given):
            if isinstance(item, Missing):
                missing.append(item)
                bar.show(bar.done + item.last - item.first + 1, samples)
            else:
                result[item.first : item.first + len(item.output)] = item.output
                bar.show(bar.done + len(item.output), samples)
    seconds = time.monotonic() - started
    if as_table:
        columns = table_of(result, network.classes(), classifies=bool(graph.class_dim))
        if files:
            columns["file"] = list(files)
        write_table(output, columns)
    else:
        write_npy(output, result)
    lost = sum(item.last - item.first + 1 for item in missing)
    rows = [
        {"first": item.first, "last": item.last, "reason": item.reason}
        | {"vnode": item.vnode or None, "host": item.host or None}
        for item in missing
    ]
    for item in missing[:MISSING_SHOWN] if not common.as_json else ():
        click.echo(f"p2pnet: {item}", err=True)
    text = f"{samples - lost} samples in {seconds:.2f} s, written to {output}."
    common.print({"shape": list(result.shape), "seconds": seconds, "missing": rows}, text)
    if missing:
        raise UnreachableError(
            f"{lost} of {samples} samples have no output; their rows in {output} are NaN"
        )


def _read(sources: tuple[str, ...]) -> Any:
    """Opens --input: one array or a dict of them. A dataset stays a reference for now."""
    arrays = {name: _read_one(ref) for name, ref in _references(sources).items()}
    return arrays.get(None, arrays)


def _references(sources: Sequence[str]) -> dict[str | None, str]:
    """The references of --input by their names, which is None for a single one without."""
    if len(sources) == 1 and (os.path.exists(sources[0]) or not _NAMED.match(sources[0])):
        return {None: sources[0]}
    references: dict[str | None, str] = {}
    for source in sources:
        name, found, ref = source.partition("=")
        if not found or name in references:
            raise UsageError(
                f"--input {source}: with several inputs, give each once as NAME=FILE.npy"
            )
        references[name] = ref
    return references


def _input_paths(sources: Sequence[str]) -> Iterator[Path]:
    """The local files and folders that --input names."""
    from p2pnet.data.references import parse_reference
    from p2pnet.net.object_store import path_of

    for ref in _references(sources).values():
        place = parse_reference(ref).place
        path = str(path_of(place)) if place.startswith("file:") else os.path.expanduser(place)
        yield from map(Path, (path, *glob.glob(path, recursive=True)))


def _read_one(ref: str) -> Array | TrainingData:
    from p2pnet.data.arrays import ARRAY_SUFFIXES
    from p2pnet.data.downloads import URLS, downloaded, name_in
    from p2pnet.data.images import has_images
    from p2pnet.training.data.training_data import TrainingData

    suffix = name_in(ref).suffix.lower()
    is_other = suffix not in ARRAY_SUFFIXES and os.path.isfile(ref) and not has_images(ref)
    if suffix == ".npy" or is_other:
        if not ref.startswith(URLS):
            return read_npy(Path(ref))
        with downloaded(ref) as path:
            return read_npy(path)
    return TrainingData(ref, needs_labels=False)


def _fetch(x: Any, network: Network, name: str = "") -> Any:
    """Replaces dataset references by their input arrays."""
    from p2pnet.training.data.training_data import TrainingData

    if isinstance(x, dict):
        return {name: _fetch(value, network, name) for name, value in x.items()}
    return network.inputs(x, name) if isinstance(x, TrainingData) else x


def _check_table(graph: CompiledGraph, output: Path) -> None:
    """Raises UsageError, before any inference, if the outputs cannot be written as a table."""
    if len(graph.tensor(graph.output).shape) != 1:
        raise UsageError(
            f"the outputs of {graph.name} do not fit in table rows: write them to "
            f"{output.with_suffix('.npy')}"
        )


def table_of(outputs: Array, names: Sequence[str], *, classifies: bool) -> dict[str, list[Any]]:
    """The table's columns: each sample's most likely class and probability, or its outputs."""
    import numpy as np

    if not classifies:
        count = outputs.shape[1]
        return {f"y{at if count > 1 else ''}": outputs[:, at].tolist() for at in range(count)}
    classes = [*names, *(str(at) if names else at for at in range(len(names), outputs.shape[1]))]
    labels: list[Any] = []
    probabilities: list[float | None] = []
    for row in outputs.astype(np.float64):
        best = None if np.isnan(row).any() else int(row.argmax())
        labels.append(None if best is None else classes[best])
        probabilities.append(None if best is None else float(1 / np.exp(row - row[best]).sum()))
    return {"label": labels, "probability": probabilities}


def write_table(path: Path, columns: Mapping[str, Sequence[Any]]) -> None:
    """Writes a .csv or .parquet file atomically; raises ResourceError."""
    if path.suffix.lower() == ".parquet":
        import pyarrow as pa
        from pyarrow import parquet

        content = io.BytesIO()
        parquet.write_table(pa.table(dict(columns)), content)
        write_shared(path, content.getvalue())
        return
    file = io.StringIO(newline="")
    table = csv.writer(file)
    table.writerow(columns)
    cells = ([_cell(name, value) for value in column] for name, column in columns.items())
    table.writerows(zip(*cells, strict=True))
    write_shared(path, file.getvalue().encode())


def _cell(column: str, value: Any) -> Any:
    if column == "probability" and value is not None:
        return f"{value:.4f}"
    return cell(value) if isinstance(value, str) else value


def read_npy(path: Path) -> Array:
    """Reads an array from a .npy file. Pickled objects are refused.

    Raises:
        UsageError: the file is missing, or is not a .npy file with one array.
    """
    import numpy as np

    try:
        array = np.load(path, allow_pickle=False)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror or 'not a .npy file'}") from None
    except (ValueError, EOFError):
        raise UsageError(f"{path} is not a .npy file of numbers: use numpy.save") from None
    if not isinstance(array, np.ndarray):
        array.close()
        raise UsageError(f"{path} has several arrays: use a .npy file with one, samples first")
    return array


def write_npy(path: Path, array: Array) -> None:
    """Writes an array atomically; raises ResourceError."""
    import numpy as np

    file = io.BytesIO()
    np.save(file, array, allow_pickle=False)
    write_shared(path, file.getvalue())
