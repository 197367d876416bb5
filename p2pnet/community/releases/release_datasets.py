"""Deletes the datasets of a community's cancelled releases: adapters, comparisons, text files."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from p2pnet.base.keys import KeyPair, peer_id_of
from p2pnet.client import datasets
from p2pnet.client.replicated_logs import find_logs, read_replicated_logs
from p2pnet.client.session import Session
from p2pnet.community.migration.succession import latest_networks, manifest_of
from p2pnet.errors import RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.log.entries import peek
from p2pnet.log.frozen import is_community_release
from p2pnet.log.history import History
from p2pnet.records.manifest import pin_of
from p2pnet.v1.records_pb2 import Dataset

logger = logging.getLogger(__name__)


async def delete_leftovers(
    session: Session, governor: KeyPair, cancelled: Collection[str] = ()
) -> None:
    """Deletes what only cancelled releases name, also what an earlier attempt has left.

    A failure is only reported: an adapter's dataset cannot be decrypted without its release.

    Args:
        cancelled: the ids of networks whose logs may not show that yet.
    """
    try:
        await _delete_leftovers(session, governor, cancelled)
    except UnreachableError as error:
        logger.warning("releases' datasets are left until the next `p2pnet prune`: %s", error)


async def _delete_leftovers(
    session: Session, governor: KeyPair, cancelled: Collection[str]
) -> None:
    community = await session.community()
    closed = {} if community is None else await find_logs(session, closed=True)
    if community is None or not (closed or cancelled):
        return
    logs = await read_replicated_logs(session, await find_logs(session) | closed)
    gone = [log for log in logs if log.closing is not None or log.network_id in cancelled]
    kept = [log for log in latest_networks(community, logs) if log.network_id not in cancelled]
    kept_digests, kept_files = set(map(_model_digest, kept)), set(map(_text_files, kept))
    held, _ = await datasets.held_by_trusted(session, community)
    colleagues = {*community.governors} - {governor.peer_id}
    ours = {
        name: dataset.about
        for name, (dataset, _) in held.items()
        if peer_id_of(dataset.about.owner) not in colleagues
    }
    for log in gone:
        if is_community_release(manifest_of(log)) and _model_digest(log) not in kept_digests:
            try:
                for name in await _datasets_of(session, log, ours):
                    if name not in kept_files:
                        await datasets.drop(session, governor, name)
                        del ours[name]
            except (RemoteError, UsageError) as error:
                logger.warning(
                    "datasets of %s are left until the next `p2pnet prune`: %s",
                    manifest_of(log).name, error,
                )  # fmt: skip


async def _datasets_of(
    session: Session, release: History, stored: Mapping[str, Dataset]
) -> list[str]:
    """Those of a release among `stored`. Its text files come last, as they name the adapter."""
    digest, files = _model_digest(release), _text_files(release)
    compared = {name: about.comparison.model_digest for name, about in stored.items()}
    found = [name for name, start in compared.items() if start and digest.startswith(start)]
    if files in stored:
        found += [await _adapter_of(session, release), files]
    return [name for name in found if name in stored]


def _model_digest(log: History) -> str:
    pin = pin_of(manifest_of(log))
    return "" if pin is None else pin.model_digest


def _text_files(log: History) -> str:
    """The id of the dataset with a model's tokenizer and config.json; "" if it has none."""
    return str(peek(log.genesis.graph if log.genesis else b"", "tokenizer") or "")


async def _adapter_of(session: Session, release: History) -> str:
    """The id of the dataset with a merged release's adapter; "" if it has none."""
    from p2pnet.language.export.released_adapter import ReleasedAdapter
    from p2pnet.language.import_export import files_of

    assert release.genesis is not None
    adapter = ReleasedAdapter.of(await files_of(session, from_json(release.genesis.graph)))
    return "" if adapter is None else adapter.dataset
