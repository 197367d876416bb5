"""Downloads models from the Hugging Face Hub into its standard cache."""

from __future__ import annotations

import fnmatch
import logging
import re
from collections.abc import Collection
from pathlib import Path

from p2pnet.base.tasks import check_cancelled
from p2pnet.data import hub
from p2pnet.data.hub import Listing, hub_errors, patient
from p2pnet.data.hub_cache import OnProgress, Repository
from p2pnet.data.splits import CARD
from p2pnet.errors import UsageError
from p2pnet.language.checkpoints import model_files
from p2pnet.language.checkpoints.gguf import check_headers, names_of_parts
from p2pnet.language.checkpoints.gguf_header import Header, read_header
from p2pnet.language.checkpoints.license_files import LICENSE_FILES_MAX, license_file_names
from p2pnet.language.checkpoints.model_files import ADAPTER_WEIGHTS
from p2pnet.language.checkpoints.settings_check import check_settings
from p2pnet.language.models.config_json import CONFIG

logger = logging.getLogger(__name__)

_NAME = re.compile(r"([\w.-]+/[\w.-]+)(?:/([\w./-]+\.gguf))?(?:@([\w./-]+))?", re.ASCII)


def is_name(path: Path) -> bool:
    """Whether the path does not exist locally and looks like a model name, `owner/name`."""
    return _NAME.fullmatch(path.as_posix()) is not None and not path.exists()


def download(name: str, on_progress: OnProgress | None = None, *, adapter: bool = False) -> Path:
    """Downloads a model unless it is cached; returns its directory or its GGUF file.

    Args:
        name: `owner/name` or `owner/name/file.gguf`, optionally followed by `@revision`.
        on_progress: called with the downloaded and total bytes of the weights.
        adapter: download the repository's adapter, and not a model that it has too.

    Raises:
        UsageError: the download failed.
        SpecError: the model is not supported; its weights are then not downloaded.
    """
    repo, file, revision = _parse(name)
    listing = hub.list_files(repo, revision)
    if file:
        weights = names_of_parts(file)
        paths = [repo.path(listing.commit, part) for part in weights]
        if not all(map(Path.exists, paths)):  # before gigabytes are downloaded
            _check_gguf(repo, listing.commit, file)
        path = paths[0]
    else:
        path = _download_text_files(repo, listing)
        is_adapter = adapter and model_files.ADAPTER_CONFIG in listing.sizes
        weights = [ADAPTER_WEIGHTS] if is_adapter else _weight_files(repo, listing, path)
    if missing := [part for part in weights if part not in listing.sizes]:
        raise UsageError(
            f"{repo.name} lacks {missing[0]}: if you are offline, connect to download it, and "
            "otherwise use another model"
        )
    _download_license(repo, listing)
    hub.download(repo, listing, weights, on_progress)
    repo.remember(revision, listing.commit)
    return path


def preview(name: str, ignored: Collection[str] = ()) -> tuple[dict[str, str], str] | None:
    """A model's text files and the likely format of its weights, if those are not cached yet.

    Raises the same errors as `download` and `check_settings`.
    """
    repo, file, revision = _parse(name)
    listing = hub.list_files(repo, revision)
    path = repo.path(listing.commit) if file else _download_text_files(repo, listing)
    weights = names_of_parts(file) if file else _weight_files(repo, listing, path)
    if all(repo.path(listing.commit, part).exists() for part in weights):
        return None
    if file:
        return _check_gguf(repo, listing.commit, file)
    check_settings(path, ignored)
    return model_files.describe(path)


def download_text_files(name: str) -> Path:
    """Downloads a model's config and tokenizer, and no weights; returns their directory.

    Raises:
        UsageError: the download failed.
    """
    repo, file, revision = _parse(name)
    if file:
        raise UsageError(f"{name} includes weights: name the model that it was converted from")
    listing = hub.list_files(repo, revision)
    path = _download_text_files(repo, listing)
    repo.remember(revision, listing.commit)
    return path


def describe_gguf(name: str) -> tuple[dict[str, str], str]:
    """Downloads only the headers of a GGUF model; see `check_headers`."""
    repo, file, revision = _parse(name)
    return _check_gguf(repo, revision, file)


def _parse(name: str) -> tuple[Repository, str, str]:
    """A name's repository, its file or "", and its revision or ""."""
    match = _NAME.fullmatch(name)
    if match is None:
        raise UsageError(f"{name!r} is not a model name: write owner/name")
    return Repository("model", match[1]), match[2] or "", match[3] or ""


def _download_text_files(repo: Repository, listing: Listing) -> Path:
    patterns = model_files.TEXT_FILE_PATTERNS
    names = [name for pattern in patterns for name in fnmatch.filter(listing.sizes, pattern)]
    hub.download(repo, listing, names)
    return repo.path(listing.commit)


def _download_license(repo: Repository, listing: Listing) -> None:
    """Also the card, which names it. A model that was cached without them stays usable offline."""
    texts = license_file_names(listing.sizes)[: LICENSE_FILES_MAX + 1]  # reading warns of the last
    try:
        hub.download(repo, listing, [name for name in (CARD, *texts) if name in listing.sizes])
    except UsageError as error:
        logger.warning("%s may be imported without its licence: %s", repo.name, error)


def _weight_files(repo: Repository, listing: Listing, path: Path) -> list[str]:
    """The weights that belong to the text files in `path`, if those describe a supported model."""
    if CONFIG not in listing.sizes:
        if model_files.ADAPTER_CONFIG in listing.sizes:
            return [ADAPTER_WEIGHTS]
        raise UsageError(_missing_config_advice(repo.name, listing))
    model_files.check_files(model_files.read_text_files(path))
    weights = [name for name in model_files.weight_files(path, listing.sizes) if "/" not in name]
    if not weights:
        raise UsageError(
            f"{repo.name} has no weights as *.safetensors, only in formats that could run code: "
            "use another model"
        )
    return weights


@patient
def _check_gguf(repo: Repository, revision: str, file: str) -> tuple[dict[str, str], str]:
    from huggingface_hub import errors

    with hub_errors(repo):
        try:
            headers = [_download_header(repo, part, revision) for part in names_of_parts(file)]
        except errors.RemoteEntryNotFoundError:
            raise UsageError(f"{repo.name} has no file {file} on the Hugging Face hub") from None
    return check_headers(headers, f"{repo.name}/{file}")


def _download_header(repo: Repository, file: str, revision: str) -> Header:
    """Downloads a GGUF file up to the end of its header."""
    with repo.request(revision or None, file) as response:
        chunks, buffer = response.iter_bytes(), bytearray()

        def read(count: int) -> bytes:
            while len(buffer) < count and (chunk := next(chunks, b"")):
                check_cancelled()
                buffer.extend(chunk)
            found = bytes(buffer[:count])
            del buffer[:count]
            return found

        return read_header(read, f"{repo.name}/{file}")


def _missing_config_advice(repo: str, listing: Listing) -> str:
    """The error message for a repository without a transformers checkpoint."""
    files = sorted(fnmatch.filter(listing.sizes, "*.gguf"))
    if not files:
        return f"{repo} has no config.json: it is not a language model that transformers can read"
    example = next((file for file in files if "Q4_K_M" in file), files[0])
    return (
        f"{repo} has {len(files)} GGUF files: name the one that you want, such as {repo}/{example}"
    )
