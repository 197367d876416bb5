"""Keeps what frozen weights have answered, so that no comparison or rehearsal asks them again.

Each model has a JSON file in the user's data directory. Requests are in it only as digests, since a
community's examples can be withdrawn. The node then deletes the files.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path

from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import write_private
from p2pnet.base.source_code import installed_build
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.release_checks import signed_digest
from p2pnet.errors import ResourceError
from p2pnet.storage.cached_replies import cleared_for_ms

logger = logging.getLogger(__name__)

CACHED_MODELS_MAX = 16
CACHED_REPLIES_MAX = 2048  # of each; a comparison needs about 300, and a rehearsal up to 960
_FILE_PATTERN = "[0-9a-f]" * 64

_build = cache(installed_build)  # a process keeps its code if p2pnet is upgraded


class ReplyCache:
    """One model's results by request, least recently used first. Only with a path is it saved.

    Attributes:
        keeps_new: False while other weights answer in its model's place.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path, self.keeps_new = path, True
        self._cleared_ms = 0 if path is None else cleared_for_ms(path.parent)
        self._results = {} if path is None else _read(path)

    @classmethod
    def named(cls, folder: Path | None, *name: str) -> ReplyCache:
        """Reads a cache. Its name has all that the results depend on, besides their requests."""
        return cls(folder and folder / _digest([_build(), *name]))

    @classmethod
    def of(
        cls, folder: Path | None, network: NetworkInfo, *, is_frozen: bool = False
    ) -> ReplyCache:
        """Reads the cache of a network's comparisons. It has none if its weights may change."""
        if not (model_digest := signed_digest(network)) and not is_frozen:
            return cls()
        # The id fixes the graph and the tokenizer. And any other network could claim the digest.
        return cls.named(folder, model_digest, network.network_id)

    async def get(self, request: object, ask: Callable[[], Awaitable[list[int]]]) -> list[int]:
        """Calls `ask` unless its result is kept. `request` is all that it depends on, as JSON."""
        key = _digest(request)
        result = self._results[key] if key in self._results else await ask()
        if self.keeps_new or key in self._results:
            keep_latest(self._results, key, result, CACHED_REPLIES_MAX)
        return result

    def save(self) -> None:
        """Writes the file, and deletes the oldest others. A failure is only logged."""
        if (path := self._path) is None or cleared_for_ms(path.parent) != self._cleared_ms:
            return  # its replies may have what was withdrawn since
        content = {"results": self._results, "checksum": _digest(self._results)}
        try:
            write_private(path, json.dumps(content).encode())
            others = [other for other in path.parent.glob(_FILE_PATTERN) if other != path]
            others.sort(key=lambda other: other.stat().st_mtime_ns, reverse=True)
            for other in others[CACHED_MODELS_MAX - 1 :]:
                other.unlink(missing_ok=True)
        except (ResourceError, OSError) as error:
            logger.warning("the next command may have to ask this model again: %s", error)


def _read(path: Path) -> dict[str, list[int]]:
    try:
        content = json.loads(path.read_bytes())
        if content["checksum"] != _digest(content["results"]):
            raise ValueError("its checksum is wrong")
        return dict(content["results"])
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, LookupError, TypeError) as error:
        logger.warning("%s cannot be read, so its model is asked again: %s", path, error)
        return {}


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()
