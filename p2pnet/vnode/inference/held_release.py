"""What a release needs besides its weights to answer while no other node is online.

That is its log, which has the graph and names the states, and its tokenizer.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from p2pnet.base.datadir import write_whole
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, P2PNetError, ResourceError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.records.datasets import open_dataset
from p2pnet.records.keyspace import dataset_key
from p2pnet.v1 import common_pb2
from p2pnet.v1.pnode_pb2 import HeldReleaseReply

logger = logging.getLogger(__name__)

RELEASE_BYTES_MAX = 60 << 20  # it must fit into one reply
SLOW_LOOKUP_S = 10.0
SHARD_TIMEOUT_S = 300.0
_FORMAT = MessageFormat(HeldReleaseReply, b"rlog", version=1, bytes_max=RELEASE_BYTES_MAX)


class HeldRelease:
    """The log and tokenizer of one release, read from `file` when they are first needed."""

    def __init__(self, swarm: Peers, file: Path | None) -> None:
        self._swarm, self._file = swarm, file
        self._held: HeldReleaseReply | None = None
        self._history: History | None = None

    async def read(self) -> HeldReleaseReply:
        """What is held; empty if nothing is."""
        if self._held is None:
            loaded = await asyncio.to_thread(self._load)
            if self._held is None:
                self._held, self._history = loaded, _verified_log(loaded)
        return self._held

    async def history(self) -> History | None:
        """The held log, if there is one."""
        await self.read()
        return self._history

    async def keep(self, history: History, tokenizer: str) -> None:
        """Holds a log, and the dataset `tokenizer` unless that is "". Raises P2PNetError."""
        before, held = await self.read(), HeldReleaseReply(entries=history.entries)
        if before.entries == held.entries:
            return
        if tokenizer and before.shards and open_dataset(before.tokenizer).dataset_id == tokenizer:
            held.MergeFrom(HeldReleaseReply(tokenizer=before.tokenizer, shards=before.shards))
        elif tokenizer:
            held.MergeFrom(await self._download(tokenizer))
        await self.replace(held)

    async def replace(self, held: HeldReleaseReply) -> None:
        """Replaces what is held; an empty value deletes the file. Raises LocalError."""
        await asyncio.to_thread(self._save, held)
        self._held, self._history = held, _verified_log(held)

    async def _download(self, dataset_id: str) -> HeldReleaseReply:
        trusted, key = self._swarm.policy().trusted, dataset_key(dataset_id)
        problem: P2PNetError = UnreachableError("no trusted node announces its tokenizer")
        for record in await self._swarm.find_records(key, timeout_s=SLOW_LOOKUP_S):
            if record.author not in trusted:
                continue
            dataset = open_dataset(common_pb2.Signed.FromString(record.body))
            if (
                dataset.dataset_id != dataset_id
                or dataset.about.size_bytes > RELEASE_BYTES_MAX // 4 * 3
            ):
                raise LocalError("its tokenizer is too large, or not the one that it names")
            try:
                shards = [
                    await self._swarm.get_blob(
                        record.author, digest, timeout_s=SHARD_TIMEOUT_S, dataset_id=dataset_id
                    )
                    for digest in dataset.about.shards
                ]
                return HeldReleaseReply(tokenizer=dataset.signed, shards=shards)
            except P2PNetError as error:
                problem = error
        raise problem

    def _load(self) -> HeldReleaseReply:
        try:
            return _FORMAT.read(self._file) or HeldReleaseReply()
        except LocalError as error:
            logger.warning("cannot read the release's log from %s: %s", self._file, error)
            return HeldReleaseReply()

    def _save(self, held: HeldReleaseReply) -> None:
        try:
            if self._file is not None and held.entries:
                write_whole(self._file, _FORMAT.seal(held))
            elif self._file is not None:
                self._file.unlink(missing_ok=True)
        except OSError as error:
            raise ResourceError(f"cannot write {self._file}: {error}") from None


def _verified_log(held: HeldReleaseReply) -> History | None:
    if not held.entries:
        return None
    try:
        history = History(parse_entry(held.entries[0]).network_id)
        for signed in held.entries:
            history.add(signed)
    except P2PNetError as error:
        logger.warning("the stored log of the community's release is invalid: %s", error)
        return None
    return None if history.genesis is None else history
