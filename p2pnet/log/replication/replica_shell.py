"""The shell of `LogReplica`: a gRPC service that persists its state before each reply."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from google.protobuf.message import Message

from p2pnet.base import clock
from p2pnet.base.datadir import finished_files
from p2pnet.base.keys import KeyPair
from p2pnet.base.versioned_files import unusable
from p2pnet.errors import LocalError, RefusedError, file_errors
from p2pnet.hops.refusals import NO_ACCESS, NOT_IN_SERVICE
from p2pnet.log.entries import first_claim, parse_entry
from p2pnet.log.history import History, open_manifest_of
from p2pnet.log.replication.replica import Forget, LogReplica, Persist, Reply, Requested
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.platforms import files
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.records.readers import may_read_network, who_reads_network
from p2pnet.v1 import ReplyT, common_pb2, log_pb2

_SLOT_BYTES_MAX = 8 << 20


class LogReplicaService:
    """The service `LogReplica`. Lives on the gRPC thread and handles one request at a time.

    Files: `<dir>/<network id>/<slot>`, each written atomically and synced.

    Attributes:
        policy: returns the node's current policy.
    """

    def __init__(
        self, key: KeyPair, directory: Path, emit: Callable[..., None] | None = None
    ) -> None:
        """Loads the stored state. `emit` receives an event for each learned entry.

        Raises:
            LocalError: names a damaged file; nothing is deleted.
        """
        self.policy: Callable[[], Policy] = lambda: SWARM_POLICY
        self._me, self._directory = key.peer_id, directory
        self._emit = emit
        records = _read_all(directory)
        try:
            self._core = LogReplica.load(key, records)
        except LocalError as error:
            advice = (
                f"restore that network's folder in {directory} from a backup, or move it away, "
                "which loses the network unless another machine has its log"
            )
            raise unusable(directory, error, f"{error}; {advice}") from None
        self._write(self._core.leftovers)
        self._one_at_a_time = asyncio.Lock()
        self._unwritten: list[Persist | Forget] = []  # left over if the disk was full, for example

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC methods."""
        calls = self._prepare, self._accept, self._learn, self._read_log, self._list_logs
        return {"LogReplica": served(*calls)}

    def histories(self) -> list[History]:
        """Every log stored here, sorted by network id; read-only."""
        return self._core.histories()

    def history(self, network_id: str) -> History | None:
        """One of `histories`, or None."""
        return self._core.history(network_id)

    async def _prepare(
        self, request: log_pb2.PrepareRequest, caller: Caller
    ) -> log_pb2.PrepareReply:
        self._check_may_vote(request.network_id, lambda: request.manifest)
        return await self._answer(request, caller.peer_id, log_pb2.PrepareReply)

    async def _accept(self, request: log_pb2.AcceptRequest, caller: Caller) -> log_pb2.AcceptReply:
        self._check_may_vote(
            request.network_id, lambda: first_claim(parse_entry(request.entry)).manifest
        )
        return await self._answer(request, caller.peer_id, log_pb2.AcceptReply)

    def _check_may_vote(self, network_id: str, given: Callable[[], common_pb2.Signed]) -> None:
        """A replica votes only on the networks that the policy admits, and only until they end.

        `given` returns the request's manifest, which counts while nothing is decided.
        """
        history = self._core.history(network_id)
        if (manifest := None if history is None else history.manifest) is None:
            if not (manifest := given()).payload:
                return  # this replica is behind: the core asks for the log, and promises nothing
            open_manifest_of(network_id, manifest)
        if why := self.policy().why_ended(manifest):
            raise RefusedError(why, code=NOT_IN_SERVICE)

    async def _learn(self, request: log_pb2.LearnRequest, caller: Caller) -> log_pb2.LearnReply:
        writer = self._former_writer(request, caller) or caller.peer_id
        return await self._answer(request, writer, log_pb2.LearnReply)

    def _former_writer(self, request: log_pb2.LearnRequest, caller: Caller) -> str:
        """For whom a governor passes on the log of a network on former trusted nodes; or ""."""
        policy, history = self.policy(), self._core.history(request.network_id)
        if not (request.entries and any(peer in policy.governors for peer in caller.peer_ids)):
            return ""
        signed = history and history.manifest
        signed = signed or first_claim(parse_entry(request.entries[0])).manifest
        manifest = open_manifest_of(request.network_id, signed)
        is_ours = manifest.community == policy.community_id
        is_former = is_ours and manifest.generation < policy.generation
        return manifest.orchestrators[0] if is_former else ""

    async def _read_log(
        self, request: log_pb2.ReadLogRequest, caller: Caller
    ) -> log_pb2.ReadLogReply:
        if not self._may_read(request.network_id, caller):
            raise RefusedError(who_reads_network(self.policy()), code=NO_ACCESS)
        return await self._answer(request, caller.peer_id, log_pb2.ReadLogReply)

    async def _list_logs(
        self, request: log_pb2.ListLogsRequest, caller: Caller
    ) -> log_pb2.ListLogsReply:
        reply = await self._answer(request, caller.peer_id, log_pb2.ListLogsReply)
        readable = (log for log in reply.logs if self._may_read(log.network_id, caller))
        return log_pb2.ListLogsReply(logs=readable)

    def _may_read(self, network_id: str, caller: Caller) -> bool:
        history = self._core.history(network_id)
        if history is None or history.parsed_manifest is None or self._me in caller.peer_ids:
            return True
        return may_read_network(self.policy(), history.parsed_manifest, caller.peer_ids)

    async def _answer(self, request: Message, caller: str, kind: type[ReplyT]) -> ReplyT:
        event = Requested(caller, request, clock.wall_ms())
        # A cancelled caller must not release the lock while a thread is still writing.
        reply = await asyncio.shield(asyncio.ensure_future(self._one_answer(event)))
        assert isinstance(reply, kind)
        return reply

    async def _one_answer(self, event: Requested) -> object:
        async with self._one_at_a_time:
            await self._persist()  # never reply while the core is ahead of the disk
            effects = self._core.handle(event, clock.now())
            kept = [effect for effect in effects if isinstance(effect, Persist | Forget)]
            self._unwritten = kept
            await self._persist()
            if isinstance(event.request, log_pb2.LearnRequest) and self._emit is not None:
                for effect in kept:
                    if isinstance(effect, Persist):
                        self._emit("log_learned", network_id=effect.network_id, slot=effect.slot)
            return next(effect.message for effect in effects if isinstance(effect, Reply))

    async def _persist(self) -> None:
        if self._unwritten:
            with file_errors("this log replica cannot write"):
                await asyncio.to_thread(self._write, self._unwritten)
            self._unwritten = []

    def _write(self, kept: Sequence[Persist | Forget]) -> None:
        """Writes effects in order, so that a crash leaves a prefix of them. Safe to retry.

        This relies on journaling file systems creating names in order. Otherwise `_read_all` and
        `LogReplica.load` would report a missing record.
        """
        for number, effect in enumerate(kept):
            folder = self._directory / effect.network_id
            if isinstance(effect, Forget):
                self._forget(folder, effect)
                continue
            new = not folder.is_dir()
            if new and effect.slot > 1 and not effect.begins:  # the earlier slots were deleted
                raise FileNotFoundError(errno.ENOENT, f"{folder} is gone")
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary = folder / f".{effect.slot}"
            with temporary.open("wb") as file:
                file.write(effect.data)
                file.flush()
                files.sync_file(file.fileno())
            files.replace(temporary, folder / str(effect.slot))
            following = kept[number + 1] if number + 1 < len(kept) else None
            if not isinstance(following, Persist) or following.network_id != effect.network_id:
                files.sync_folder(folder)  # makes the new names durable
            if new:
                files.sync_folder(self._directory)

    def _forget(self, folder: Path, effect: Forget) -> None:
        if not folder.is_dir():
            return
        slots = [int(file.name) for file in folder.iterdir() if file.name.isdigit()]
        going = [slot for slot in slots if effect.covers(folder.name, slot)]
        for slot in sorted(going, reverse=not effect.before):
            files.delete(folder / str(slot))
        if len(going) == len(slots):  # otherwise slot 0 holds the `Tombstone`, which stays
            folder.rmdir()


def _read_all(directory: Path) -> dict[tuple[str, int], bytes]:
    records: dict[tuple[str, int], bytes] = {}
    for folder in finished_files(directory):
        for file in finished_files(folder):
            if not file.name.isdigit() or file.stat().st_size > _SLOT_BYTES_MAX:
                raise LocalError(f"{file} does not belong there: move it out of that folder")
            records[folder.name, int(file.name)] = file.read_bytes()
    return records
