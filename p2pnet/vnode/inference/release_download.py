"""Finds a community's model, downloads it to this disk and verifies it, without loading it."""

from __future__ import annotations

import asyncio
import hashlib
import io
import mmap

from p2pnet.base.units import format_size
from p2pnet.errors import ResourceError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import bad_request
from p2pnet.log.frozen import States, frozen_states, is_community_release
from p2pnet.log.history import History
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.log.stored_networks import has_adapters
from p2pnet.records.keyspace import name_key
from p2pnet.records.manifest import pin_of
from p2pnet.records.policy import Policy
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.garbage_collector import all_logs
from p2pnet.storage.transfers import LARGE_BYTES
from p2pnet.v1 import common_pb2, records_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork

SLOW_LOOKUP_S = 10.0


def is_pinned_release(signed: common_pb2.Signed) -> bool:
    """Whether a manifest is that of a community's release."""
    return is_community_release(records_pb2.Manifest.FromString(signed.payload))


def is_current(policy: Policy, signed: common_pb2.Signed | None) -> bool:
    """Whether a manifest is the current release's, and pins the digest that the charter has."""
    if signed is None or policy.release is None or not policy.runs_release(signed, policy.release):
        return False
    pin = pin_of(records_pb2.Manifest.FromString(signed.payload))
    return pin is not None and pin.model_digest == policy.release.model_digest


async def find_release(swarm: Peers, release: records_pb2.Release) -> History:
    """Reads the log of the current release; raises RemoteError."""
    policy, network_id = swarm.policy(), release.network_id
    for record in await swarm.find_records(name_key(release.name), timeout_s=SLOW_LOOKUP_S):
        found = record.content  # the id changes with the trusted nodes
        if isinstance(found, records_pb2.NetworkRecord) and is_current(policy, found.manifest):
            network_id = found.network_id
    history = await read_from_any(swarm, network_id, policy.trusted)
    if not is_current(policy, history.manifest):
        raise UnreachableError(f"{release.name} is not running on the trusted nodes yet")
    return history


async def find_imported_base(swarm: Peers, network_id: str) -> History | None:
    """The log of the imported model that a network adapts, if any; raises RemoteError."""
    trusted = swarm.policy().trusted
    trained = (await read_from_any(swarm, network_id, trusted)).genesis
    if trained is None or not has_adapters(trained.graph):
        return None
    digests = {ref.digest for ref in trained.states.values()}
    for other, listings in (await all_logs(swarm)).items():
        if other == network_id or any(log.closed for _, log in listings):
            continue
        history = await read_from_any(swarm, other, trusted)
        frozen = {ref.digest for ref in frozen_states(history.genesis).values()}
        is_imported = history.manifest is not None and not is_pinned_release(history.manifest)
        if is_imported and frozen and frozen <= digests:
            return history
    return None


async def download(
    blobs: BlobService, net: HostedNetwork, states: States, *, is_trusted: bool
) -> None:
    """Stores a release's states beside the other blobs, and verifies them.

    They are restricted as by `prefetch`, except on a trusted node, where other networks use them.

    Raises:
        ResourceError: the disk lacks room.
        RemoteError: they cannot be fetched, or lack the signed digest.
    """
    if not net.state_url:
        sizes = {ref.digest: ref.size_bytes for ref in states.values()}
        if (missing := sum(sizes.values()) - await blobs.local.room_bytes(sizes)) > 0:
            raise ResourceError(f"it needs {format_size(missing)} more: raise --disk, or free some")
        guard = net.guard if is_trusted else net.manifest
        for ref in states.values():
            await blobs.hold(ref, net.network_id, guard, is_public=net.guard is None)
        if not await is_on_disk(blobs, net.network_id, states):
            raise ResourceError("the disk has filled up: raise --disk, or free some space")
    await check_digest(blobs, net, states)


async def is_on_disk(blobs: BlobService, network_id: str, states: States) -> bool:
    """Whether all of a network's states are here. Those that are, are then kept for it."""
    found = [await blobs.adopt(ref, network_id) for ref in states.values()]
    return all(found)


async def check_digest(blobs: BlobService, net: HostedNetwork, states: States) -> None:
    """Refuses a release with BAD_REQUEST unless its weights have the digest that it pins.

    Clients compare that digest with the charter's.
    """
    from p2pnet.compute.stored_weights import hash_states, in_order_of_names  # needs numpy

    digest = hashlib.sha256()
    for vnodes in in_order_of_names(states):
        found = {vnode: await _read(blobs, net, states[vnode]) for vnode in vnodes}
        await asyncio.to_thread(hash_states, digest, found)
    pin = pin_of(records_pb2.Manifest.FromString(net.manifest.payload))
    if pin is None or pin.model_digest != digest.hexdigest():
        raise bad_request(
            f"the weights of {net.graph.name} lack the digest that its governors signed: "
            "do not use them, and notify the governors"
        )


async def _read(
    blobs: BlobService, net: HostedNetwork, ref: common_pb2.BlobRef
) -> bytes | mmap.mmap:
    """A large state is mapped, since no memory is reserved for it."""
    if net.state_url or ref.size_bytes <= LARGE_BYTES:
        return await blobs.fetch(ref, net.network_id, net.state_url, net.guard)
    with await blobs.open(ref, net.network_id, net.guard) as file:
        if isinstance(file, io.BytesIO):
            return file.getvalue()
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
