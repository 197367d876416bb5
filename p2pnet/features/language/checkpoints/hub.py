"""Downloads published models by name from the Hugging Face hub, into its usual cache."""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from p2pnet.errors import P2PNetError, UsageError
from p2pnet.features.language.checkpoints.gguf import check_headers, names_of_parts
from p2pnet.features.language.checkpoints.gguf_header import Header, read_header
from p2pnet.features.language.checkpoints.model_files import (
    ADAPTER_CONFIG,
    ELSEWHERE,
    SMALL,
    check_model,
    listed_weights,
)
from p2pnet.features.language.models.config_json import CONFIG

_NAME = re.compile(r"([\w.-]+/[\w.-]+)(?:/([\w./-]+\.gguf))?(?:@([\w./-]+))?", re.ASCII)


def is_name(path: Path) -> bool:
    """Whether it can be the name of a model, such as `owner/name`, and is not a path here."""
    return _NAME.fullmatch(path.as_posix()) is not None and not path.exists()


def download(name: str, told: Callable[[int, int], object] | None = None) -> Path:
    """Downloads a model unless it is here already; returns its directory, or its GGUF file.

    Args:
        name: `owner/name`, or `owner/name/file.gguf`; with `@revision`, another than the newest.
        told: called with the bytes that are here, and those of all; by default a terminal shows it.

    Raises:
        UsageError: it cannot be downloaded; says why.
        SpecError: it is not supported; then its weights are not downloaded.
    """
    from huggingface_hub import errors, snapshot_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    match = _NAME.fullmatch(name)
    if match is None:
        raise UsageError(f"{name!r} is no name of a model: write owner/name")
    repo, file, revision = match.groups()
    if not sys.stderr.isatty():
        disable_progress_bars()
    shown = None if told is None else _telling(told)
    try:
        if file:
            return _part(repo, file, revision, shown)
        path = Path(snapshot_download(repo, revision=revision, allow_patterns=[*SMALL]))
        if (path / ADAPTER_CONFIG).exists() and not (path / CONFIG).exists():
            snapshot_download(repo, revision=revision, allow_patterns=["adapter_model.safetensors"])
            return path
        if not (path / CONFIG).exists():
            raise UsageError(_without_config(repo, revision))
        check_model(path)  # before gigabytes are downloaded
        # Other directories of a repository have the same weights for other programs.
        snapshot_download(
            repo,
            revision=revision,
            allow_patterns=sorted(listed_weights(path)) or ["*.safetensors"],
            ignore_patterns=["*/*", *(f"{name}*" for name in ELSEWHERE)],
            tqdm_class=shown,
        )
        if not any(path.glob("*.safetensors")):
            raise UsageError(
                f"{repo} has no weights as *.safetensors, only in formats that could run code: "
                "use another model"
            )
        return path
    except P2PNetError:
        raise
    except errors.GatedRepoError:
        raise UsageError(
            f"{repo} is only for those who accept its terms: do so on its page of the Hugging Face "
            "hub, then log in here with `hf auth login`"
        ) from None
    except (errors.RepositoryNotFoundError, errors.HFValidationError):
        raise UsageError(
            f"there is no {name} here, and no model of that name on the Hugging Face hub: give the "
            "directory of a checkpoint (with config.json and *.safetensors), or a .gguf file"
        ) from None
    except (errors.RevisionNotFoundError, errors.RemoteEntryNotFoundError):
        missing = f"file {file}" if file else f"revision {revision}"
        raise UsageError(f"{repo} has no {missing} on the Hugging Face hub") from None
    except Exception as error:  # the errors of its HTTP library, which differs by version
        reason = str(error).strip().splitlines()[0]
        raise UsageError(
            f"there is no {name} here, and it could not be downloaded from the Hugging Face hub: "
            f"{reason}"
        ) from None


def _telling(told: Callable[[int, int], object]) -> type[Any]:
    """What the hub's library tells how far it is, as if it were a progress bar."""
    from tqdm import tqdm  # type: ignore[import-untyped]

    class Telling(tqdm):  # type: ignore[misc]
        def __init__(self, *args: Any, **options: Any) -> None:
            options.pop("name", None)  # older versions pass what only their own class takes
            super().__init__(*args, **{**options, "file": io.StringIO(), "disable": False})

        def update(self, n: float | None = 1) -> None:
            super().update(n)
            if self.unit == "B" and self.total:
                told(int(self.n), int(self.total))

    return Telling


def _part(repo: str, file: str, revision: str | None, shown: type[Any] | None) -> Path:
    """A GGUF file, with those that are the rest of the same model."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    names = names_of_parts(file)
    cached = (try_to_load_from_cache(repo, name, revision=revision) for name in names)
    if not all(isinstance(path, str) for path in cached):  # before gigabytes are downloaded
        check_headers([_header(repo, name, revision) for name in names], f"{repo}/{file}")
    first, *_ = [hf_hub_download(repo, it, revision=revision, tqdm_class=shown) for it in names]
    return Path(first)


def _header(repo: str, file: str, revision: str | None) -> Header:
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


def _without_config(repo: str, revision: str | None) -> str:
    """What to do about a repository that has no checkpoint of transformers."""
    from huggingface_hub import list_repo_files

    files = sorted(it for it in list_repo_files(repo, revision=revision) if it.endswith(".gguf"))
    if not files:
        return f"{repo} has no config.json: it is no language model that transformers can read"
    fit = next((it for it in files if "Q4_K_M" in it), files[0])
    return f"{repo} has {len(files)} GGUF files: name the one that you want, such as {repo}/{fit}"
