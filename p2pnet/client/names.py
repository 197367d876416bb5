"""The names of a network's classes and input columns.

The first data that a network is trained on fixes them for every later file, run and machine. Peers
store them as a small dataset named after the network. The owner's latest version takes precedence,
followed by those of other permitted trainers, oldest first.
"""

from __future__ import annotations

import logging

import numpy as np

from p2pnet.base.keys import KeyPair, peer_id_of
from p2pnet.client import datasets
from p2pnet.client.networks import access_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.data.arrays import Samples
from p2pnet.data.labels import Names, numbering
from p2pnet.data.learned_tables import after_training
from p2pnet.errors import P2PNetError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.records.access import TRAIN, Access
from p2pnet.records.datasets import OpenDataset
from p2pnet.v1.records_pb2 import Dataset, Source

VERSIONS_MAX = 16  # the most versions that `forget` deletes

logger = logging.getLogger(__name__)


async def find(
    session: Session, network: NetworkInfo, graph: CompiledGraph, access: Access | None = None
) -> Names:
    """Looks up a network's class and column names. Without `access`, its orchestrator is asked.

    Raises:
        UnreachableError: the peers that store them cannot be reached.
    """
    found = await datasets.all_named(session, _name(network.network_id))
    newest: dict[bytes, tuple[OpenDataset, list[str]]] = {}
    for dataset, holders in found.values():
        known_at = _made_at(newest.get(dataset.about.owner))
        if known_at < dataset.about.created_at_ms:
            newest[dataset.about.owner] = dataset, holders
    owner = b"" if network.manifest is None else network.manifest.public_key
    if not graph.trainable:  # a release, for example: only its owner's names count
        newest = {key: row for key, row in newest.items() if key == owner}
    if any(author != owner for author in newest):
        access = access or access_of(await session.status(network), graph)
        newest = {
            author: row
            for author, row in newest.items()
            if access.allows(peer_id_of(author), TRAIN, owner)
        }
    known = Names()
    for author in sorted(newest, key=lambda key: (key != owner, _made_at(newest[key]), key)):
        if not (known.classes and known.columns):
            known = _merged(known, (await datasets.download(session, *newest[author])).names)
    return known


def _made_at(row: tuple[OpenDataset, list[str]] | None) -> int:
    return -1 if row is None else int(row[0].about.created_at_ms)


async def settle(
    session: Session, network: NetworkInfo, graph: CompiledGraph, key: KeyPair, names: Names
) -> Names:
    """Returns the names to use when training on data with `names`, and stores them if new.

    Until the first step is trained, new data may replace the names. Raises like `find`.
    """
    known = await find(session, network, graph)
    fits = all(name in known.classes for name in names.classes)
    if fits and sorted(names.columns) in ([], sorted(known.columns)):
        return known
    status = await session.status(network)
    is_new = not status.step and status.state != "training"
    wanted = names if is_new else _merged(known, names)
    if wanted == known:
        return known
    if wanted.classes != known.classes:
        before = "" if is_new else ", although it was trained without names before"
        logger.warning("the classes of %s are %s%s", graph.name, numbering(wanted.classes), before)
    try:
        await keep(session, network.network_id, key, wanted)
    except UnreachableError as error:
        logger.warning("later files need the same labels and columns, in this order: %s", error)
    return wanted


async def remember_table(
    session: Session, network: NetworkInfo, key: KeyPair, known: Names, table: Names
) -> None:
    """Stores a language model's latest tables. It keeps those that it has been trained on."""
    if known.reply and (await session.status(network)).step:
        table = after_training(known, table)
    if table != known:
        try:
            await keep(session, network.network_id, key, table)
        except UnreachableError as error:
            logger.warning("later commands need --columns and --label again: %s", error)


def for_held_out(network: str, known: Names, names: Names) -> Names:
    """Returns the names to use for validation or test data. This never changes the network.

    Raises:
        UsageError: the data has a single class, whose index is unknown.
    """
    if names.classes and not known.classes:
        if len(names.classes) == 1:
            raise UsageError(
                f"{network} knows its classes by number only, so {names.classes[0]!r} may be any "
                "of them: write the labels as numbers"
            )
        logger.warning(
            "%s knows its classes by number only: the labels are taken as %s",
            network, numbering(names.classes),
        )  # fmt: skip
    return _merged(known, names)


def _merged(known: Names, more: Names) -> Names:
    if known.reply or more.reply:
        return known if known.reply else more
    return Names(known.classes or more.classes, known.columns or more.columns)


async def keep(session: Session, network_id: str, key: KeyPair, names: Names) -> None:
    """Stores a network's names on peers. Raises like `datasets.register`."""
    y = np.arange(max(1, len(names.classes)))
    samples = Samples(0 * y, y, names)  # not `register`: earlier datasets may have the same name
    facts = Dataset(names_of=network_id, sources=[Source(reference="names")])
    dataset = await datasets.sign(key, _name(network_id), samples, facts)
    await datasets.upload(session, dataset, samples)


async def forget(session: Session, network_id: str, key: KeyPair) -> None:
    """Deletes the names that this user stored for a cancelled network.

    The DHT lists only each holder's newest version, so older ones appear as newer ones are deleted.
    """
    try:
        for _ in range(VERSIONS_MAX):
            found = await datasets.all_named(session, _name(network_id))
            ours = [
                found_id
                for found_id, (known, _) in found.items()
                if known.about.owner == key.public_key
            ]
            for dataset_id in ours:
                await datasets.drop(session, key, dataset_id)
            if not ours:
                break
    except P2PNetError as error:
        logger.info("the names of network %s could not be deleted: %s", network_id, error)


def _name(network_id: str) -> str:
    return f"names-of-{network_id}"
