"""Stores datasets on peers (their holders), looks them up, and downloads them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of, sha256, short
from p2pnet.base.progress_shell import timeouts_paused
from p2pnet.base.tasks import ask_each, call_each, cancellable
from p2pnet.base.waits import working
from p2pnet.client.connection import no_trusted_error, online_trusted, raise_refusal
from p2pnet.client.machine_names import name_in_community
from p2pnet.client.replicated_logs import QUERIED_MAX
from p2pnet.client.session import Session
from p2pnet.data import token_shards
from p2pnet.data.arrays import Samples
from p2pnet.data.dataset_json import descriptor_json
from p2pnet.data.labels import NAMELESS, Names
from p2pnet.data.references import sources_of
from p2pnet.data.shards import assemble, encode_shards, part_samples
from p2pnet.data.token_samples import samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import (
    MalformedError,
    NotFoundError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
    reraised,
)
from p2pnet.hops.refusals import NO_ACCESS, NOT_GRANTED
from p2pnet.hops.tensors import Array
from p2pnet.records.datasets import (
    PART_BYTES_MAX,
    PARTS_MAX,
    OpenDataset,
    open_dataset,
    sign_dataset,
    sign_drop,
)
from p2pnet.records.keyspace import dataset_key, dataset_name_key
from p2pnet.records.manifest import is_network_id
from p2pnet.records.policy import Policy
from p2pnet.storage.dataset_service import COPIES, KEEP_TIMEOUT_S, nearest
from p2pnet.storage.transfers import transfer_s
from p2pnet.v1 import common_pb2, data_pb2, records_pb2
from p2pnet.v1.data_pb2 import DatasetStatus

logger = logging.getLogger(__name__)

UPLOAD_TIMEOUT_S = 300.0  # without progress
LIST_DATASETS_S = 5.0
DROP_TIMEOUT_S = 15.0  # a holder first reads the networks' logs
NAMELESS_KEPT_MS = 30 * 24 * 3600 * 1000  # and then as long as a job uses it
CANDIDATES_SHOWN = 8

Held = dict[str, tuple[OpenDataset, list[str]]]
"""Datasets by id, each with its holders."""

Facts = records_pb2.Dataset | str
"""What a dataset's samples do not show: a partial descriptor, or only its source's reference."""


async def register(
    session: Session,
    owner: KeyPair,
    name: str,
    x: Array,
    y: Array,
    facts: Facts,
    names: Names = NAMELESS,
) -> OpenDataset:
    """Signs samples and targets as a dataset, and stores it on peers. `name` may be empty.

    The facts of tokenized samples must name their tokenizer.

    Raises:
        UsageError: the name is taken, or the data is too large.
        UnreachableError: no peer can store it.
    """
    await check_name_free(session, owner, name)
    samples, author_name = Samples(x, y, names), await name_in_community(session) if name else ""
    dataset = await sign(owner, name, samples, facts, author_name)
    await upload(session, dataset, samples)
    return dataset


async def register_copy(
    session: Session, owner: KeyPair, name: str, dataset: OpenDataset, holders: Sequence[str]
) -> OpenDataset:
    """Stores a dataset again, under another name. Raises as `download` and `register`."""
    x, y, names = await download(session, dataset, holders)
    return await register(session, owner, name, x, y, dataset.about, names)


async def check_name_free(session: Session, owner: KeyPair, name: str) -> None:
    """Raises UsageError if a dataset has that name. In a community, strangers reserve no names."""
    if not name:
        return
    policy = await session.policy()
    found = (await _claiming(session, policy, name)).values()
    if any(each.about.owner == owner.public_key or policy.accepts(each) for each, _ in found):
        raise UsageError(f"a dataset named {name!r} exists already: use another name")


async def sign(
    owner: KeyPair, name: str, samples: Samples, facts: Facts, author_name: str = ""
) -> OpenDataset:
    """Signs a dataset's description, which fixes its id. Raises UsageError if it is too large."""
    with working("dividing the data into shards"):
        about = await cancellable(_describe, samples, facts)
    about.name, about.author_name, about.created_at_ms = name, author_name, wall_ms()
    about.expires_at_ms = 0 if name else about.created_at_ms + NAMELESS_KEPT_MS
    with reraised(MalformedError, as_=UsageError):
        return sign_dataset(owner, about)


async def upload(session: Session, dataset: OpenDataset, samples: Samples) -> None:
    """Stores a signed dataset on the peers nearest to its id, or on a community's trusted nodes.

    Raises:
        UsageError: it exceeds the community's limit for a member.
        UnreachableError: no peer can store it.
    """
    if not (policy := await session.policy()).serves_strangers:
        return await _upload_to_trusted(session, policy, dataset, samples)
    candidates = nearest(dataset.dataset_id, await session.hosting())
    holders: list[str] = []
    why: RemoteError | None = None
    for peer_id in candidates[: 2 * COPIES]:
        try:
            if not holders:  # the others fetch it from the first
                await _send_shards(session, peer_id, dataset, samples)
            elif not policy.is_private:
                allow = data_pb2.StoreDatasetRequest(dataset=dataset.signed, new_holder=peer_id)
                raise_refusal(await session.call(holders[0], allow, timeout_s=KEEP_TIMEOUT_S))
            await _ask_to_hold(session, peer_id, dataset, holders)
            holders.append(peer_id)
        except RemoteError as error:
            logger.info("peer %s does not store the data: %s", short(peer_id), error)
            why = error
        if len(holders) == COPIES:
            break
    if not holders:
        raise UnreachableError(f"no peer can store the data: {why or 'no hosting peer is online'}")
    return None


async def _upload_to_trusted(
    session: Session, policy: Policy, dataset: OpenDataset, samples: Samples
) -> None:
    """Uploads to one trusted node. The others fetch it from there: now, or when they are back."""
    online = nearest(dataset.dataset_id, await online_trusted(session, policy))
    why: RemoteError = no_trusted_error(policy)
    for peer_id in online:
        try:
            await _send_shards(session, peer_id, dataset, samples)
            await _ask_to_hold(session, peer_id, dataset, ())
        except RemoteError as error:
            if isinstance(error, RefusedError) and error.code == NO_ACCESS:
                raise UsageError(str(error)) from None
            why = UnreachableError(f"no trusted node can store the data: {error}")
        else:
            await ask_each(
                online, partial(_ask_to_hold, session, dataset=dataset, holders=[peer_id])
            )
            return
    raise why


async def keep_for_proposal(
    session: Session, policy: Policy, dataset: OpenDataset, until_ms: int
) -> None:
    """As a governor, has the trusted nodes keep a dataset while a proposal to list it is open."""
    request = data_pb2.StoreDatasetRequest(dataset=dataset.signed, proposed_until_ms=until_ms)
    online = await online_trusted(session, policy)
    replies = await call_each(session, online, request, KEEP_TIMEOUT_S)
    if all(reply.HasField("refusal") for reply in replies.values()):
        raise UnreachableError(f"no online trusted node has the dataset {dataset.dataset_id}")


def _describe(samples: Samples, facts: Facts) -> records_pb2.Dataset:
    """Completes the facts with the fields that follow from the samples."""
    if isinstance(facts, str):
        facts = records_pb2.Dataset(sources=sources_of(facts))
    if (tokens := samples_of(samples.x, samples.y)) is None:
        shards = _describe_arrays(samples)
    elif facts.tokens.tokenizer:
        shards = token_shards.describe(tokens)
    else:
        raise UsageError("tokenized samples are stored for a model: name it, with model=")
    about = deepcopy(facts)
    del about.shards[:], about.columns[:]  # the facts may be an earlier descriptor
    about.MergeFrom(shards)
    return about


def _describe_arrays(samples: Samples) -> records_pb2.Dataset:
    x, y, names = samples
    in_shard = part_samples(x, y, PARTS_MAX, PART_BYTES_MAX)
    shards = [(sha256(shard), len(shard)) for shard in encode_shards(x, y, in_shard, names)]
    return records_pb2.Dataset(
        samples=len(x),
        shard_samples=in_shard,
        shards=[digest for digest, _ in shards],
        size_bytes=sum(size for _, size in shards),
        columns=[
            records_pb2.Column(dtype=str(side.dtype), shape=side.shape[1:]) for side in (x, y)
        ],
    )


async def _send_shards(
    session: Session, peer_id: str, dataset: OpenDataset, samples: Samples
) -> None:
    if (tokens := samples_of(samples.x, samples.y)) is not None:
        shards = token_shards.encode_shards(tokens, len(dataset.about.shards))
    else:
        shards = encode_shards(samples.x, samples.y, dataset.about.shard_samples, samples.names)
    with working("uploading the data's shards") as work:
        for number, digest in enumerate(dataset.about.shards):
            work.count(number, len(dataset.about.shards))
            shard = await asyncio.to_thread(next, shards)
            await session.put_shard(peer_id, dataset.signed, shard, digest)


async def ask_to_copy(
    session: Session,
    peer_id: str,
    dataset: OpenDataset,
    holders: Sequence[str],
    *,
    is_contribution: bool = False,
    network_id: str = "",
) -> data_pb2.StoreDatasetReply:
    """Has a peer keep a dataset, and waits while it fetches the shards from `holders`."""
    request = data_pb2.StoreDatasetRequest(
        dataset=dataset.signed,
        holders=holders,
        is_contribution=is_contribution,
        network_id=network_id,
    )
    # Only the peer sees the progress, and refuses if a shard stalls.
    timeout_s = KEEP_TIMEOUT_S + (transfer_s(dataset.about.size_bytes) if holders else 0.0)
    with timeouts_paused():
        return await session.call(peer_id, request, timeout_s=timeout_s)


async def _ask_to_hold(
    session: Session, peer_id: str, dataset: OpenDataset, holders: Sequence[str]
) -> None:
    raise_refusal(await ask_to_copy(session, peer_id, dataset, holders))


async def find(session: Session, name: str) -> OpenDataset | None:
    """Returns the dataset with that name or id, or None if no peer stores one.

    Raises:
        UsageError: several datasets have that name.
    """
    return (await look_up(session, name))[0]


async def holders_of(session: Session, dataset: OpenDataset) -> list[str]:
    """Returns the peers that announce that they hold a dataset."""
    return (await look_up(session, dataset.dataset_id))[1]


async def look_up(session: Session, name: str) -> tuple[OpenDataset | None, list[str]]:
    """Returns the result of `find` and the dataset's announced holders. Raises as `find`.

    A member's dataset never shadows one that its community has accepted.
    """
    policy = await session.policy()
    found = await _claiming(session, policy, name)
    accepted = [row for row in found.values() if policy.accepts(row[0])]
    rows = accepted or list(found.values())
    if len(rows) > 1:
        shown = sorted(
            f"{dataset.dataset_id} from {short(peer_id_of(dataset.about.owner))}"
            for dataset, _ in rows
        )
        more = f", and {len(shown) - CANDIDATES_SHOWN} more" if shown[CANDIDATES_SHOWN:] else ""
        raise UsageError(
            f"several datasets are named {name!r}: use an id, one of "
            f"{', '.join(shown[:CANDIDATES_SHOWN])}{more}"
        )
    return rows[0] if rows else (None, [])


async def _claiming(session: Session, policy: Policy, name: str) -> Held:
    """The datasets that a name or id may mean. Raises as `held_by_trusted`."""
    if (policy.serves_strangers or is_network_id(name)) and (
        found := await all_named(session, name)
    ):
        return found
    return (await held_by_trusted(session, policy, name))[0]


async def find_own(session: Session, owner: KeyPair, name: str) -> OpenDataset | None:
    """Returns this user's dataset with that name or id, whoever else uses the name."""
    found = (await all_named(session, name)).values()
    return next((each for each, _ in found if each.about.owner == owner.public_key), None)


async def held_by_trusted(
    session: Session, policy: Policy, name: str = ""
) -> tuple[Held, dict[str, data_pb2.DatasetStatus]]:
    """Returns a community's datasets, all or by name or id, and their statuses by id.

    Raises:
        UnreachableError: no trusted node answers. A swarm has none, and the result is empty.
    """
    online = await online_trusted(session, policy)
    held, statuses = await held_for_community(session, online, name)
    if statuses is None and not policy.serves_strangers:
        raise no_trusted_error(policy, online)
    return held, statuses or {}


async def held_for_community(
    session: Session, peers: Sequence[str], name: str = ""
) -> tuple[Held, dict[str, data_pb2.DatasetStatus] | None]:
    """Like `held_by_trusted`, for nodes that are or were trusted; no statuses if none answers."""
    replies = await _list(session, peers, name)
    statuses = {each.dataset_id: each for reply in replies.values() for each in reply.statuses}
    found = {key: row for key, row in _held_in(replies).items() if key in statuses}
    return found, statuses if replies else None


async def all_named(session: Session, name: str) -> Held:
    """Returns all datasets with that name or id, by id, each with its announced holders.

    It needs no trusted node, so an empty result does not show that there is none.
    """
    policy = await session.policy()
    online = await online_trusted(session, policy)
    if held := (await held_for_community(session, online, name))[0]:
        return held
    found = _by_id(await _records(session, name))
    if not found and policy.serves_strangers:  # the DHT may have lost them, or not have them yet
        return {key: row for key, row in (await kept(session)).items() if row[0].is_named(name)}
    if found and not policy.serves_strangers:  # a record outlasts its withdrawn dataset by minutes
        request = data_pb2.ListDatasetsRequest(name=name, known=found)
        replies = await call_each(session, online, request, LIST_DATASETS_S)
        for entry in (each for reply in replies.values() for each in reply.withdrawals):
            if entry.withdrawn_at_ms:
                found.pop(entry.dataset_id, None)
    return found


async def existing(session: Session, name: str) -> tuple[OpenDataset, list[str]]:
    """Like `look_up`, but raises NotFoundError if no peer stores the dataset."""
    dataset, holders = await look_up(session, name)
    if dataset is None:
        raise NotFoundError(
            f"{name!r} is not training data: use digits:train, digits:test, a text (text:FILE, "
            "python-reference:train, python-reference:test), a file such as data.npz, a URL, or a "
            "dataset from `p2pnet data list`"
        )
    return dataset, holders


async def tokens_per_sample(session: Session, name: str) -> float:
    """Returns the mean length of a dataset's tokenized samples; 0 for other or missing data."""
    with suppress(RemoteError):  # it is only for progress reports
        if (dataset := name and await find(session, name)) and holds_tokens(dataset.about):
            return dataset.about.tokens.count / dataset.about.samples
    return 0.0


async def _records(session: Session, name: str) -> list[tuple[OpenDataset, str]]:
    """Returns the DHT records under a name or id, each as a dataset and one holder."""
    key = dataset_key(name) if is_network_id(name) else dataset_name_key(name)
    found = []
    for held in await session.dht_records(key):
        body = records_pb2.Record.FromString(held.record.payload).body
        dataset = open_dataset(common_pb2.Signed.FromString(body))
        found.append((dataset, peer_id_of(held.record.public_key)))
    return found


async def fetch_near(session: Session, name: str, here: str, network_id: str) -> Samples:
    """Downloads a dataset by name or id, after asking the nearby peer `here` to become a holder.

    This keeps a job's data on its feeder's machine, also across restarts. `network_id` is the
    job's. Raises as `existing` and `download`.
    """
    dataset, holders = await existing(session, name)
    try:
        raise_refusal(await ask_to_copy(session, here, dataset, holders, network_id=network_id))
        holders = [here]
    except RemoteError as error:  # it has no space, or stores nothing for others
        logger.info("peer %s does not store the data: %s", short(here), error)
    return await download(session, dataset, holders, network_id=network_id)


async def fetch_rows(session: Session, name: str, rows: slice) -> tuple[Samples, slice]:
    """Downloads the shards that contain some rows. Returns them, and the rows' slice in them.

    Raises:
        UsageError: the dataset has none of these rows. See also `fetch_near`.
    """
    dataset, holders = await existing(session, name)
    samples, in_part = int(dataset.about.samples), int(dataset.about.shard_samples)
    start, stop, _ = rows.indices(samples)
    if stop <= start:
        raise UsageError(f"{name} has {samples} samples, and none from {start} to {stop}")
    if holds_tokens(dataset.about):  # consecutive samples are in different shards
        return await download(session, dataset, holders), slice(start, stop)
    first = start // in_part
    data = await download(session, dataset, holders, range(first, -(-stop // in_part)))
    return data, slice(start - first * in_part, stop - first * in_part)


async def download(
    session: Session,
    dataset: OpenDataset,
    holders: Sequence[str],
    shards: range | None = None,
    *,
    network_id: str = "",
) -> Samples:
    """Downloads some shards of a dataset, by default all, from its holders.

    A job's feeder passes its `network_id`.

    Raises:
        RefusedError: this user may not read it (code NO_ACCESS).
        UnreachableError: a shard cannot be fetched now.
        ResourceError: there is not enough space on this disk.
    """

    async def fetch_shard(number: int) -> bytes:
        digest, first = dataset.about.shards[number], number % len(holders)
        wait.why = f"at shard {number - wanted.start + 1} of {len(wanted)}"
        why: RemoteError | None = None
        denied: RefusedError | None = None
        for holder in (*holders[first:], *holders[:first]):
            try:
                return await get(holder, digest, timeout_s=UPLOAD_TIMEOUT_S)
            except RemoteError as error:
                why = error
                if isinstance(error, RefusedError) and error.code == NO_ACCESS:
                    denied = error
        failed = f"none of {len(holders)} peers sends a shard of the dataset: {why}"
        raise denied or UnreachableError(failed)

    get = partial(session.get_blob, dataset_id=dataset.dataset_id, network_id=network_id)
    wanted = shards or range(len(dataset.about.shards))
    with working("downloading a dataset") as wait:
        return await assemble(dataset.about, wanted, fetch_shard)


async def kept(session: Session) -> Held:
    """Returns all stored datasets by id, with their holders. Asks up to QUERIED_MAX members."""
    return await held_by(session, (await session.hosting())[:QUERIED_MAX])


async def held_by(session: Session, peers: Sequence[str]) -> Held:
    """Returns the datasets that these peers store."""
    return _held_in(await _list(session, peers))


async def _list(
    session: Session, peers: Sequence[str], name: str = ""
) -> dict[str, data_pb2.ListDatasetsReply]:
    return await call_each(session, peers, data_pb2.ListDatasetsRequest(name=name), LIST_DATASETS_S)


def _held_in(replies: Mapping[str, data_pb2.ListDatasetsReply]) -> Held:
    copies = []
    for peer_id, reply in replies.items():
        for signed in reply.datasets:
            with suppress(RemoteError):
                copies.append((open_dataset(signed), peer_id))
    return _by_id(copies)


def _by_id(copies: Sequence[tuple[OpenDataset, str]]) -> Held:
    found: Held = {}
    for dataset, holder in copies:
        holders = found.setdefault(dataset.dataset_id, (dataset, []))[1]
        if holder not in holders:
            holders.append(holder)
    return found


async def drop(session: Session, owner: KeyPair, name: str) -> OpenDataset:
    """Asks all holders to delete a dataset. Its owner may, and a community's governors.

    Raises:
        NotFoundError: no peer stores it.
        UsageError: somebody else registered it, or a community, network or job needs it.
        UnreachableError: none of its holders can be reached.
    """
    if (await session.policy()).serves_strangers:
        dataset, holders = await existing(session, name)
        if dataset.about.owner != owner.public_key:
            raise UsageError(
                f"{name} was registered with another key than that of this data directory"
            )
        holders += (await kept(session)).get(dataset.dataset_id, (dataset, []))[1]
    else:
        own = await find_own(session, owner, name)
        dataset, holders = await existing(session, own.dataset_id if own else name)
    about, rejection = dataset.about, None
    if about.owner != owner.public_key and not dataset.is_internal:
        rejection = records_pb2.Rejection(
            author=about.owner,
            name=about.name,
            rejected_at_ms=wall_ms(),
            are_chat_examples=about.records.are_chat_examples,
        )
    signed = sign_drop(owner, dataset.dataset_id, rejection=rejection)
    request = data_pb2.DropDatasetRequest(drop=signed)
    dropped = 0
    for peer_id in dict.fromkeys(holders):
        try:
            raise_refusal(await session.call(peer_id, request, timeout_s=DROP_TIMEOUT_S))
            dropped += 1
        except RemoteError as error:
            if isinstance(error, RefusedError) and error.code == NOT_GRANTED:
                raise UsageError(f"{name} cannot be dropped: {error}") from None
            logger.info("peer %s did not drop the dataset: %s", short(peer_id), error)
    if not dropped:
        raise UnreachableError(f"none of the peers that store {name} can be reached")
    return dataset


def content_json(samples: Samples, facts: Facts) -> dict[str, Any]:
    """Describes local data with the keys of `dataset_json`."""
    return descriptor_json(_describe(samples, facts))


async def stored_datasets(session: Session) -> tuple[Held, Mapping[str, DatasetStatus]]:
    """All datasets, and in a community their statuses."""
    policy = await session.policy()
    if policy.serves_strangers:
        return await kept(session), {}
    return await held_by_trusted(session, policy)
