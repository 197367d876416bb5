"""Reads contributed datasets for the dashboard, and compares them with a community's other data.

`review.js` depends on these keys.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import runs_in
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.community.charters.left_out import ExampleKeys, are_versions, read_left_out
from p2pnet.dashboard.record_view import fields_json
from p2pnet.data.stored_records import Fields, holds_records
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import NotFoundError, P2PNetError, UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.language.data.sources import fetch_records
from p2pnet.language.feedback.review import ValidationIndex, duplicate_key, turns_of
from p2pnet.language.import_export import tokenizer_of
from p2pnet.log.jobs import begun
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import Statuses, original_of
from p2pnet.training.data.dataset_contents import read_samples

REVIEW_PAGE_RECORDS = 50
REVIEWED_BYTES_MAX = 64 << 20  # a larger dataset is shown, but not compared
REVIEW_DOWNLOAD_BYTES_MAX = 256 << 20  # of all the data that one is compared with


@dataclass(frozen=True, slots=True)
class _Finding:
    """A record's JSON text, and what it has in common with other data."""

    number: int
    text: str
    repeats: int | None  # the number of an equal record before it
    in_mix: str  # the name of a dataset with an equal record
    in_validation: str  # the name of validation data with its question
    is_accepted: bool  # the version that this dataset replaces has it too

    def to_json(self) -> dict[str, Any]:
        keys = ("number", "repeats", "in_mix", "in_validation", "is_accepted")
        return {"fields": fields_json(self.text), **{key: getattr(self, key) for key in keys}}


@dataclass(slots=True)
class _OtherData:
    """What a dataset is compared with. `gaps` says what is missing here, and why."""

    mix: dict[bytes, str] = field(default_factory=dict)  # a dataset's name, by `duplicate_key`
    validation: dict[str, ValidationIndex] = field(default_factory=dict)  # by name
    replaced_name: str = ""
    replaced: set[bytes] = field(default_factory=set)  # the digests of that dataset's records
    left_out: set[int] = field(default_factory=set)  # the records that were left out before
    gaps: list[str] = field(default_factory=list)

    def compare(self, texts: Iterable[str]) -> tuple[dict[str, Any], list[_Finding]]:
        """Returns a summary, and the records: first those that no governor has seen yet."""
        findings, first, removed = [], dict[bytes, int](), set(self.replaced)
        for number, text in enumerate(texts):
            turns = turns_of(text)
            key, digest = duplicate_key(turns), _digest(text)
            findings.append(
                _Finding(
                    number,
                    text,
                    repeats=first.get(key),
                    in_mix=self.mix.get(key, ""),
                    in_validation=self._validation_with(turns),
                    is_accepted=digest in self.replaced,
                )
            )
            first.setdefault(key, number)
            removed.discard(digest)
        summary = {
            "repeated": len(findings) - len(first),
            "in_mix": sum(bool(each.in_mix) for each in findings),
            "in_validation": sum(bool(each.in_validation) for each in findings),
            "validation": list(self.validation),
            "replaces": self.replaced_name,
            "new": sum(map(self._is_new, findings)),
            "left_out": sorted(self.left_out),
            "removed": len(removed),
            "gaps": self.gaps,
        }
        return summary, sorted(
            findings, key=lambda each: (not self._is_new(each), each.is_accepted)
        )

    def _is_new(self, finding: _Finding) -> bool:
        return not finding.is_accepted and finding.number not in self.left_out

    def _validation_with(self, turns: Fields) -> str:
        return next((name for name, index in self.validation.items() if index.overlaps(turns)), "")


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


class _OtherDataReader:
    """Downloads the validation data and the mix, for the review of `dataset`."""

    def __init__(
        self,
        session: Session,
        community: Community,
        held: datasets.Held,
        statuses: Statuses,
        dataset: OpenDataset,
    ) -> None:
        self._session, self._community, self._held = session, community, held
        self._statuses, self._dataset = statuses, dataset
        self._bytes_left = REVIEW_DOWNLOAD_BYTES_MAX
        self._found = _OtherData()

    async def read(self, *, only_mix: bool) -> _OtherData:
        """`only_mix` is for a member, who may not read validation data."""
        for row in () if only_mix else await with_timeout(self._session.networks()):
            try:
                await self._add_validation_of(str(row["network_id"]))
            except P2PNetError as error:
                self._found.gaps.append(f"the validation data of {row['name']} ({error})")
        mix = self._community.mix
        self._found.gaps += [f"{name} (it is offline)" for name in mix if name not in self._held]
        for other, _ in sorted(self._held.values(), key=lambda row: row[0].about.size_bytes):
            if other.dataset_id == self._dataset.dataset_id:
                continue
            name = other.about.name or other.dataset_id
            try:
                if other.dataset_id in mix:
                    await self._add_to_mix(name, other)
                elif not only_mix and self._may_be_held_out(other):
                    records = map(turns_of, await self._records(other))
                    await self._index(name, ("\n".join(it for _, it in each) for each in records))
            except P2PNetError as error:
                self._found.gaps.append(f"{name} ({error})")
        return self._found

    def _may_be_held_out(self, other: OpenDataset) -> bool:
        """Before the first job, a governor's records outside the mix are all there is to go by."""
        return (
            self._community.is_by_governor(other)
            and holds_records(other.about)
            and not other.is_from_page
            and original_of(other, self._statuses).dataset_id == other.dataset_id
            and not self._is_version(other)
        )

    def _is_version(self, other: OpenDataset) -> bool:
        statuses = self._statuses
        return are_versions(original_of(other, statuses), original_of(self._dataset, statuses))

    async def _add_validation_of(self, network_id: str) -> None:
        """Adds the validation data of a language model's last job."""
        network = await with_timeout(self._session.look_up(network_id))
        if network is None or not runs_in(self._community, network):
            return
        status = await with_timeout(self._session.status(network))
        if not status.HasField("job"):
            return
        graph, validation = from_json(status.graph), begun(status.job.begin).validation
        if not validation or not graph.tokenizer:
            return
        if validation not in self._held:
            raise NotFoundError("it is no longer stored")
        dataset, holders = self._held[validation]
        self._spend(dataset)
        x, y, _ = await datasets.download(self._session, dataset, holders)
        tokenizer, whole = await tokenizer_of(self._session, graph), samples_of(x, y)
        samples = x if whole is None else (sample.tokens for sample in whole)
        spelled = (b"".join(map(tokenizer.spell, tokens.tolist())) for tokens in samples)
        texts = (each.decode(errors="replace") for each in spelled)
        await self._index(f"the validation data of {network.name}", texts)

    async def _index(self, name: str, texts: Iterable[str]) -> None:
        index = self._found.validation[name] = await asyncio.to_thread(ValidationIndex, texts)
        if not index.is_complete:
            self._found.gaps.append(f"the end of {name} (it is too large)")

    async def _add_to_mix(self, name: str, other: OpenDataset) -> None:
        if not holds_records(other.about):
            raise UsageError("it has no conversations")
        texts = await self._records(other)
        if self._is_version(other):
            self._found.replaced_name = name
            await asyncio.to_thread(self._found.replaced.update, map(_digest, texts))
        else:
            entries = ((duplicate_key(turns_of(text)), name) for text in texts)
            await asyncio.to_thread(self._found.mix.update, entries)

    async def _records(self, dataset: OpenDataset) -> Iterator[str]:
        self._spend(dataset)
        source = await fetch_records(self._session, *self._held[dataset.dataset_id])
        return (row.text for row in source.rows())

    def _spend(self, dataset: OpenDataset) -> None:
        if dataset.about.size_bytes > self._bytes_left:
            raise UsageError("it is too large")
        self._bytes_left -= dataset.about.size_bytes


class DatasetReviewer:
    """Reviews one dataset at a time, and keeps the last result for its further pages.

    Args:
        user: the peer id of the user's key, which `session` must prove.
    """

    def __init__(self, session: Session, user: str) -> None:
        self._session, self._user = session, user
        self._lock = asyncio.Lock()
        self._dataset_id = ""
        self._summary: dict[str, Any] = {}
        self._findings: list[_Finding] = []

    async def page(self, dataset_id: str, start: int) -> dict[str, Any]:
        """Returns some records as `data read --json` does, with a `summary` if they are compared.

        Raises:
            NotFoundError: the community has no dataset with that id.
            RefusedError: this user may not read it.
        """
        session, stop = self._session, start + REVIEW_PAGE_RECORDS
        async with self._lock:
            community, held, statuses = await self._datasets()
            if self._dataset_id not in held:
                self._dataset_id, self._findings = "", []
            if dataset_id not in held:
                raise NotFoundError("this dataset has expired, or was deleted or replaced")
            if start == 0 or dataset_id != self._dataset_id:
                dataset, holders = held[dataset_id]
                about = dataset.about
                if not holds_records(about) or about.size_bytes > REVIEWED_BYTES_MAX:
                    return await read_samples(session, f"{dataset_id}[{start}:{stop}]")
                source = await fetch_records(session, dataset, holders)
                is_governor = self._user in community.governors
                reader = _OtherDataReader(session, community, held, statuses, dataset)
                others = await reader.read(only_mix=not is_governor)
                if is_governor and dataset_id not in community.mix:
                    author = original_of(dataset, statuses).author
                    keys = await asyncio.to_thread(ExampleKeys, author, source)
                    others.left_out = keys.numbers_of(await read_left_out(session, held, statuses))
                texts = (row.text for row in source.rows())
                self._summary, self._findings = await asyncio.to_thread(others.compare, texts)
                self._dataset_id = dataset_id
            return {
                "dataset_id": dataset_id,
                "unit": "record",
                "total": len(self._findings),
                "summary": self._summary,
                "shown": [each.to_json() for each in self._findings[start:stop]],
            }

    async def _datasets(self) -> tuple[Community, datasets.Held, Statuses]:
        if (community := await self._session.community()) is None:
            raise NotFoundError("this node is in no community: use `p2pnet data read`")
        held, statuses = await datasets.held_by_trusted(self._session, community)
        return await with_withdrawals(self._session, community), held, statuses
