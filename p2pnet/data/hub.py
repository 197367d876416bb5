"""Lists and downloads the Hugging Face hub's datasets and models, and explains its errors."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial, wraps
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar
from urllib.parse import unquote

from p2pnet.base.current_work import StatusLine
from p2pnet.base.datadir import write_shared
from p2pnet.base.installation import program_command
from p2pnet.base.redaction import redacted
from p2pnet.base.tasks import check_cancelled
from p2pnet.base.units import format_size
from p2pnet.base.waits import waiting, working
from p2pnet.data.downloads import DOWNLOAD_BYTES_MAX, DOWNLOAD_TIMEOUT_S
from p2pnet.data.hub_cache import OnProgress, Repository, fetch
from p2pnet.data.retries import with_retries
from p2pnet.errors import NotFoundError, P2PNetError, ResourceError, UsageError

P = ParamSpec("P")
T = TypeVar("T")

log = logging.getLogger(__name__)

PREFIX = "hf://datasets/"
HUB_FILES_MAX = 200_000
RATE_LIMIT_WAIT_S = 300  # the hub counts requests in windows of five minutes
_REPO = r"(\w[\w.-]*/\w[\w.-]*)"
_REVISION = r"(refs/convert/[\w-]+|refs/pr/\d+|[^/#]+)"
_NAME = re.compile(rf"{_REPO}(?:@{_REVISION})?", re.ASCII)
_URI = re.compile(rf"{PREFIX}{_NAME.pattern}(?:/([^#]*))?", re.ASCII)
_PAGE = re.compile(
    rf"https://(?:huggingface\.co|hf\.co)/datasets/{_REPO}"
    rf"(?:/(?:tree|blob)/{_REVISION}(?:/([^#?]*))?)?/?",
    re.ASCII,
)


class Location(NamedTuple):
    """A dataset, its revision or "", and a file, folder or pattern in it or ""."""

    repo: str
    revision: str
    path: str


class Listing(NamedTuple):
    """The commit that a revision stands for, and its files' sizes by their paths."""

    commit: str
    sizes: dict[str, int]


def is_name(place: str) -> bool:
    """Whether `place` looks like `owner/name`, and not like a local file, even a mistyped one."""
    match = _NAME.fullmatch(place)
    if match is None or os.path.isdir(place.partition("/")[0]):
        return False
    return re.search(r"\.([a-z]+|mp3|h5)\Z", match[1], re.IGNORECASE) is None


def location_of(place: str) -> Location | None:
    """Parses `owner/name`, an hf:// URI, or a dataset's page; None for any other place."""
    match = _URI.fullmatch(PREFIX + place if is_name(place) else place)
    if page := _PAGE.fullmatch(place):
        return Location(page[1], unquote(page[2] or ""), unquote(page[3] or "").strip("/"))
    if match is None and place.startswith("hf://"):
        raise UsageError(
            f"{place} is not a dataset's address: write {PREFIX}OWNER/NAME[@REVISION][/FILES], "
            "and after # only config=, split= and columns="
        )
    return match and Location(match[1], unquote(match[2] or ""), (match[3] or "").strip("/"))


# Errors


def _login() -> str:
    return f"`{program_command('hf', 'auth', 'login')}`"


class _UnreachableError(UsageError):
    """The hub did not answer. `wait_s` is how long it asks us to wait, if it limits our rate."""

    wait_s: float | None = None


@contextmanager
def hub_errors(repo: Repository) -> Iterator[None]:
    """Converts the library's errors to UsageError."""
    from huggingface_hub import errors

    try:
        yield
    except P2PNetError:
        raise
    except errors.GatedRepoError:
        raise UsageError(
            f"{repo.name} is gated: accept its terms on its page of the Hugging Face "
            f"hub, then log in on this machine with {_login()}"
        ) from None
    except (errors.RepositoryNotFoundError, errors.HFValidationError):
        raise NotFoundError(
            f"there is no {repo.name} here, and no {repo.kind} of that name on the Hugging Face "
            f"hub: check the name, and for a private one log in with {_login()}"
        ) from None
    except errors.RevisionNotFoundError:
        raise UsageError(
            f"{repo.name} has no such revision on the Hugging Face hub: give a branch, tag or "
            "commit"
        ) from None
    except Exception as error:  # the HTTP library, and so its error types, vary by version
        raise _explained(repo.name, error) from None


def _explained(repo: str, error: BaseException) -> UsageError:
    """The library wraps most failures in advice to check the connection, so look at the cause."""
    failed = f"there is no {repo} here, and it could not be downloaded from the Hugging Face hub"
    while getattr(error, "response", None) is None and error.__cause__ is not None:
        error = error.__cause__
    response: Any = getattr(error, "response", None)
    if response is None:
        lines = str(error).strip().splitlines() or [type(error).__name__]
        return _UnreachableError(f"{failed}: {redacted(lines[0])}")
    status, headers = response.status_code, response.headers
    said = redacted(headers.get("X-Error-Message", ""))[:300].rstrip(".")
    answer = f"{status} {said or response.reason_phrase}"
    if status in (401, 403):
        return UsageError(
            f"the Hugging Face hub denies access to {repo} ({answer}): give your token access to "
            f"it, or log in with another one by {_login()}"
        )
    if status != 429:
        kind = _UnreachableError if status >= 500 else UsageError
        return kind(f"{failed}: the hub says {answer}")
    found = _UnreachableError(
        f"the Hugging Face hub limits your requests ({answer}): try again in a few minutes, or log "
        f"in with {_login()} for a higher limit"
    )
    asked = f"{headers.get('RateLimit', '')};t={headers.get('Retry-After', '')};t=10"
    found.wait_s = float(re.findall(r"\bt=(\d+)", asked)[0])
    return found


def patient(request: Callable[P, T]) -> Callable[P, T]:
    """Repeats a function that uses `hub_errors` if the hub's rate limit asks for a short wait."""

    @wraps(request)
    def repeat(*args: P.args, **options: P.kwargs) -> T:
        return with_retries(partial(request, *args, **options), _asked_wait_s, on_retry=_warn)

    return repeat


def _asked_wait_s(error: Exception) -> float | None:
    wait_s = error.wait_s if isinstance(error, _UnreachableError) else None
    return wait_s if wait_s is not None and wait_s <= RATE_LIMIT_WAIT_S else None


def _warn(_: Exception, wait_s: float) -> None:
    log.warning("the Hugging Face hub limits your requests: trying again in %d s", wait_s)


# Listings


def list_files(repo: Repository, revision: str = "", path: str = "") -> Listing:
    """Lists a repository, or the folder that `path` begins with. Raises UsageError.

    The listing is kept, because the cache alone cannot tell whether it has all files of a split.
    """
    from huggingface_hub import constants

    folder = re.split(r"[*?\[]", path)[0].rpartition("/")[0]
    name = repo.name if repo.kind == "dataset" else f"models/{repo.name}"
    key = json.dumps([constants.ENDPOINT, name, revision, folder]).encode()
    kept = Path(constants.HF_ASSETS_CACHE, "p2pnet", hashlib.sha256(key).hexdigest())
    known = None
    with suppress(OSError, ValueError, TypeError):
        known = Listing(*json.loads(kept.read_bytes()))
    try:
        found = _list_files(repo, revision, folder, known)
    except UsageError as error:
        # As in transformers, a cached model stays usable also without access to it.
        if repo.kind == "model" and (commit := repo.cached_commit(revision)):
            return known if known and known.commit == commit else _cached_files(repo, commit)
        if known is None or not isinstance(error, _UnreachableError):
            raise
        log.warning("the Hugging Face hub cannot be reached: reading %s from its cache", repo.name)
        return known
    with suppress(OSError, ResourceError):  # it is only needed offline
        kept.parent.mkdir(parents=True, exist_ok=True)
        write_shared(kept, json.dumps(found).encode())
    return found


def _cached_files(repo: Repository, commit: str) -> Listing:
    """Lists what another program has downloaded."""
    root = repo.path(commit)
    paths = filter(Path.is_file, root.rglob("*"))
    sizes = {path.relative_to(root).as_posix(): path.stat().st_size for path in paths}
    return Listing(commit, sizes)


@patient
def _list_files(repo: Repository, revision: str, folder: str, known: Listing | None) -> Listing:
    from huggingface_hub import HfApi, errors
    from huggingface_hub.hf_api import RepoFile

    api, sizes = HfApi(), {}
    with hub_errors(repo), waiting(f"the Hugging Face hub to list {repo.name}"):
        options: dict[str, Any] = {"revision": revision or None, "timeout": DOWNLOAD_TIMEOUT_S}
        if repo.kind == "dataset":
            options["expand"] = ["sha"]  # without the names of its many files
        about = api.repo_info(repo.name, repo_type=repo.kind, **options)
        if known is not None and known.commit == about.sha:
            return known
        tree = api.list_repo_tree(
            repo.name, folder or None, recursive=True, revision=about.sha, repo_type=repo.kind
        )
        with suppress(errors.RemoteEntryNotFoundError):  # there is no such folder
            for entry in islice((it for it in tree if isinstance(it, RepoFile)), HUB_FILES_MAX + 1):
                check_cancelled()
                sizes[entry.path] = entry.size
    if len(sizes) > HUB_FILES_MAX:
        raise UsageError(
            f"{repo.name} has over {HUB_FILES_MAX:,} files: name some, as in "
            f"'{PREFIX}{repo.name}/FOLDER/*'"
        )
    return Listing(str(about.sha), sizes)


# Downloads


@patient
def download(
    repo: Repository, listing: Listing, names: Sequence[str], on_progress: OnProgress | None = None
) -> list[Path]:
    """Downloads the files that are not cached, and returns all paths. Raises UsageError.

    Args:
        on_progress: by default a terminal shows a bar, and without one a long download is
            reported like any wait.
    """
    paths = {name: repo.path(listing.commit, name) for name in names}
    with hub_errors(repo):
        missing = {name: listing.sizes[name] for name in names if not paths[name].exists()}
        if missing:
            if repo.kind == "dataset":
                _check_dataset_size(repo, missing)
            with nullcontext(on_progress) if on_progress else _shown_progress(repo) as report:
                fetch(repo, listing.commit, missing, report)
    return [paths[name] for name in names]


def _check_dataset_size(repo: Repository, sizes: Mapping[str, int]) -> None:
    cache = repo.folder.parent
    free_bytes = shutil.disk_usage(next(filter(Path.exists, (cache, *cache.parents)))).free
    size_bytes = sum(sizes.values())
    if size_bytes > DOWNLOAD_BYTES_MAX:
        limit = f"the limit is {format_size(DOWNLOAD_BYTES_MAX)}"
    elif size_bytes - repo.partial_bytes() > free_bytes:
        limit = f"{cache} has {format_size(free_bytes)} free"
    else:
        return
    raise UsageError(
        f"these files of {repo.name} have {format_size(size_bytes)}, but {limit}: choose a "
        f"smaller config, or some files, such as '{PREFIX}{repo.name}/{next(iter(sizes))}'"
    )


@contextmanager
def _shown_progress(repo: Repository) -> Iterator[OnProgress]:
    from huggingface_hub.utils.tqdm import tqdm

    def draw(done: int, total: int) -> None:
        bar.total = total
        bar.update(done - bar.n)

    def report(done: int, total: int) -> None:
        work.why = f"{format_size(done)} of {format_size(total)}"
        work.share = done / max(1, total)

    if sys.stderr.isatty() and not StatusLine.is_on:
        with tqdm(desc=repo.name, unit="B", unit_scale=True, leave=False) as bar:  # type: ignore[no-untyped-call]
            yield draw
    else:
        with working(f"downloading {repo.name}") as work:
            yield report
