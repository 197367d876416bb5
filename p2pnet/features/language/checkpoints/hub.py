"""Downloads models from the Hugging Face Hub into its standard cache."""

from __future__ import annotations

import fnmatch
import io
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from p2pnet.base.units import format_size
from p2pnet.base.waits import waiting
from p2pnet.data.hub import hub_errors, patient
from p2pnet.errors import UsageError
from p2pnet.features.language.checkpoints import model_files
from p2pnet.features.language.checkpoints.gguf import check_headers, names_of_parts
from p2pnet.features.language.checkpoints.gguf_header import Header, read_header
from p2pnet.features.language.models.config_json import CONFIG

_NAME = re.compile(r"([\w.-]+/[\w.-]+)(?:/([\w./-]+\.gguf))?(?:@([\w./-]+))?", re.ASCII)


def is_name(path: Path) -> bool:
    """Whether the path does not exist locally and looks like a model name, `owner/name`."""
    return _NAME.fullmatch(path.as_posix()) is not None and not path.exists()


@patient
def download(name: str, on_progress: Callable[[int, int], object] | None = None) -> Path:
    """Downloads a model unless it is cached; returns its directory or its GGUF file.

    Args:
        name: `owner/name` or `owner/name/file.gguf`, optionally followed by `@revision`.
        on_progress: called with the downloaded and total bytes. By default a terminal shows a bar,
            and without one a long download is reported like any wait.

    Raises:
        UsageError: the download failed.
        SpecError: the model is not supported; its weights are then not downloaded.
    """
    from huggingface_hub import snapshot_download

    with _request(name) as (repo, file, revision), _progress(name, on_progress) as progress:
        if file:
            return _download_gguf(repo, file, revision, progress)
        fetch = partial(snapshot_download, repo, revision=revision)
        path = Path(fetch(allow_patterns=[*model_files.TEXT_FILE_PATTERNS]))
        if (path / model_files.ADAPTER_CONFIG).exists() and not (path / CONFIG).exists():
            fetch(allow_patterns=["adapter_model.safetensors"])
            return path
        if not (path / CONFIG).exists():
            raise UsageError(_missing_config_advice(repo, revision))
        model_files.check_files(
            model_files.read_text_files(path)
        )  # before gigabytes are downloaded
        # Subdirectories hold the same weights in other formats.
        fetch(
            allow_patterns=sorted(model_files.listed_weights(path)) or ["*.safetensors"],
            ignore_patterns=["*/*", *(f"{name}*" for name in model_files.IGNORED_WEIGHTS)],
            tqdm_class=progress,
        )
        if not any(path.glob("*.safetensors")):
            raise UsageError(
                f"{repo} has no weights as *.safetensors, only in formats that could run code: "
                "use another model"
            )
        return path


@patient
def download_text_files(name: str) -> Path:
    """Downloads a model's config and tokenizer, and no weights; returns their directory.

    Raises:
        UsageError: the download failed.
    """
    from huggingface_hub import snapshot_download

    with _request(name) as (repo, file, revision):
        if file:
            raise UsageError(f"{name} includes weights: name the model that it was converted from")
        patterns = [*model_files.TEXT_FILE_PATTERNS]
        return Path(snapshot_download(repo, revision=revision, allow_patterns=patterns))


@patient
def describe_gguf(name: str) -> tuple[dict[str, str], str]:
    """Downloads only the headers of a GGUF model; see `check_headers`."""
    with _request(name) as (repo, file, revision):
        headers = [_download_header(repo, part, revision) for part in names_of_parts(file or "")]
        return check_headers(headers, f"{repo}/{file}")


@contextmanager
def _request(name: str) -> Iterator[tuple[str, str | None, str | None]]:
    """Yields a name's repository, file and revision, and translates errors to UsageError."""
    from huggingface_hub import errors

    match = _NAME.fullmatch(name)
    if match is None:
        raise UsageError(f"{name!r} is not a model name: write owner/name")
    repo, file, revision = match.groups()
    missing = (
        f"there is no {name} here, and no model of that name on the Hugging Face hub: give the "
        "directory of a checkpoint (with config.json and *.safetensors), or a .gguf file"
    )
    failed = f"there is no {name} here, and it could not be downloaded from the Hugging Face hub"
    with hub_errors(repo, missing, failed):
        try:
            yield repo, file, revision
        except errors.RemoteEntryNotFoundError:
            what = f"file {file}" if file else f"revision {revision}"
            raise UsageError(f"{repo} has no {what} on the Hugging Face hub") from None


@contextmanager
def _progress(
    name: str, on_progress: Callable[[int, int], object] | None
) -> Iterator[type[Any] | None]:
    """Yields the tqdm class for a download; None for the library's own bar."""
    if on_progress is not None or sys.stderr.isatty():
        yield None if on_progress is None else _progress_class(on_progress)
        return
    with waiting(f"the download of {name}") as wait:

        def report(done: int, total: int) -> None:
            wait.why = f"{format_size(done)} of {format_size(total)}"

        yield _progress_class(report)


def _progress_class(on_progress: Callable[[int, int], object]) -> type[Any]:
    """A silent tqdm class that passes the download's progress to a callback."""
    from tqdm import tqdm  # type: ignore[import-untyped]

    class Progress(tqdm):  # type: ignore[misc]
        def __init__(self, *args: Any, **options: Any) -> None:
            # older versions pass this, which only their own class accepts
            options.pop("name", None)
            super().__init__(*args, **{**options, "file": io.StringIO(), "disable": False})

        def update(self, n: float | None = 1) -> None:
            super().update(n)
            if self.unit == "B" and self.total:
                on_progress(int(self.n), int(self.total))

    return Progress


def _download_gguf(repo: str, file: str, revision: str | None, progress: type[Any] | None) -> Path:
    """Downloads a GGUF file and the other shards of its model."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    names = names_of_parts(file)
    cached = (try_to_load_from_cache(repo, name, revision=revision) for name in names)
    if not all(isinstance(path, str) for path in cached):  # before gigabytes are downloaded
        check_headers([_download_header(repo, name, revision) for name in names], f"{repo}/{file}")
    paths = [hf_hub_download(repo, name, revision=revision, tqdm_class=progress) for name in names]
    return Path(paths[0])


def _download_header(repo: str, file: str, revision: str | None) -> Header:
    """Downloads a GGUF file up to the end of its header."""
    from huggingface_hub import constants, get_session, hf_hub_url
    from huggingface_hub.utils import (  # type: ignore[attr-defined]
        build_hf_headers,
        hf_raise_for_status,
    )

    with get_session().stream(
        "GET",
        hf_hub_url(repo, file, revision=revision),
        headers=build_hf_headers(),
        follow_redirects=True,
        timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
    ) as response:
        hf_raise_for_status(response)
        chunks, buffer = response.iter_bytes(), bytearray()

        def read(count: int) -> bytes:
            while len(buffer) < count and (chunk := next(chunks, b"")):
                buffer.extend(chunk)
            found = bytes(buffer[:count])
            del buffer[:count]
            return found

        return read_header(read, f"{repo}/{file}")


def _missing_config_advice(repo: str, revision: str | None) -> str:
    """The error message for a repository without a transformers checkpoint."""
    from huggingface_hub import list_repo_files

    files = sorted(fnmatch.filter(list_repo_files(repo, revision=revision), "*.gguf"))
    if not files:
        return f"{repo} has no config.json: it is not a language model that transformers can read"
    example = next((file for file in files if "Q4_K_M" in file), files[0])
    return (
        f"{repo} has {len(files)} GGUF files: name the one that you want, such as {repo}/{example}"
    )
