"""The source of a policy that restricts a node to the networks of one service.

The node hosts only what the service's newest manifest lists, and nothing until it has found a
manifest in the DHT. The newest manifest is kept on disk.
"""

from __future__ import annotations

import json
import logging
import random
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from p2pnet.community.policies.charter_hints import CharterHints
from p2pnet.community.policies.service_file import Pin, read_pin
from p2pnet.errors import RemoteError, UsageError, reraised
from p2pnet.gossip.statements import Capabilities
from p2pnet.net.rpc.methods import Caller, served
from p2pnet.node.context import NodeContext
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.node.policy_source import FIND_LIST_S, MakeSource, PolicySource, refresh_list
from p2pnet.node.roles import Role, Roles, Services
from p2pnet.records.community import Community
from p2pnet.records.credentials import RevokedBy, revocations_id
from p2pnet.records.keyspace import service_key
from p2pnet.records.policy import Policy, SwarmPolicy
from p2pnet.records.proposals import board_id, id_of, open_list_or_proposal
from p2pnet.records.service import Service, ServiceTracker, Verdict, to_json
from p2pnet.v1 import control_pb2, records_pb2

logger = logging.getLogger(__name__)

LIST_REFRESH_S = 60.0  # plus up to 50 % jitter
VOLUNTEER_REFRESH_S_MAX = 3600.0  # volunteers learn of decisions by hints, so their polls back off
LIST_RETRY_S = 2.0  # until a manifest is found
PAST_AT_ONCE = 16
# How soon a community's host or volunteer notices a list that was stored here, or a delayed hint.
LIST_POLL_S, VOLUNTEER_WATCH_S = 0.5, 5.0


class ServiceFollower(PolicySource):
    """Follows a service's manifest, and accepts only its networks.

    Runs on trio, except for `policy` and `describe`, which are thread-safe.
    """

    def __init__(self, pin: Pin, dht: NodeDht, events: EventBus, rng: random.Random) -> None:
        """Starts from the manifest on disk.

        Raises:
            LocalError: the saved manifest is unreadable. It is not deleted.
        """
        self._dht, self._lists, self._events, self._rng = dht, dht.lists, events, rng
        self._newest = ServiceTracker(pin.service_id)
        self._hints, self._hinted = CharterHints(), trio.Event()
        self._pause_s = LIST_REFRESH_S
        self._is_refresh_due = False
        self._conflicts: set[int] = set()  # versions whose conflict has been reported
        if error := self._lists.unreadable.get(pin.service_id):
            raise error
        if pin.signed is not None:
            self._lists.known.add(pin.signed)
        self.reload()

    def policy(self) -> Policy:
        service = self._newest.service
        if service is None or (community := Community.of(service)) is None:
            return SwarmPolicy(self._newest.serves)
        return replace(community, revoked=RevokedBy(service.governors, self._lists.known.owners))

    def member_seen(self, peer_id: str, capabilities: Capabilities) -> None:
        if (community := self.policy()).charter is None:
            return
        is_newer = capabilities.charter_version > community.charter.version
        if is_newer and capabilities.community == community.community_id:
            self._hints.heard(is_trusted=peer_id in community.trusted)
            self._hinted.set()

    def describe(self) -> dict[str, Any]:
        """Returns the service as `p2pnet service show --json` prints it."""
        if self._newest.service is None:
            return {"id": self._newest.service_id, "version": 0}
        return to_json(self._newest.service) | {"id": self._newest.service_id}

    async def run(self) -> None:
        """Polls for newer manifests and republishes the newest one, until cancelled."""
        if self._newest.service is None:
            self._warn_of_waiting()
        while True:
            await self.refresh()
            with trio.move_on_after(self.next_pause_s()):
                await self._wait_for_hint()

    def next_pause_s(self) -> float:
        """How long to wait after a poll, unless there is a hint."""
        if self._newest.service is None:
            return LIST_RETRY_S
        pause_s = self._pause_s if self._dht.is_volunteer() else LIST_REFRESH_S
        self._pause_s = min(2 * pause_s, VOLUNTEER_REFRESH_S_MAX)
        return pause_s * self._rng.uniform(1, 1.5)

    async def _wait_for_hint(self) -> None:
        """A community's decisions, such as distrusting a node, must not wait for the next poll."""
        while self.policy().community_id:
            with trio.move_on_after(VOLUNTEER_WATCH_S if self._dht.is_volunteer() else LIST_POLL_S):
                await self._hinted.wait()
            self._hinted = trio.Event()
            if self.follow_hints(trio.current_time()):
                return
        await trio.sleep_forever()

    def follow_hints(self, now: float) -> bool:
        """Adopts a newer list that was stored here; returns whether to look for one now."""
        self.adopt_stored()
        if self._is_refresh_due:
            self._is_refresh_due = False
            return True
        if is_due := self._hints.take_due(now):
            self._pause_s = LIST_REFRESH_S
        return is_due

    def adopt_stored(self) -> None:
        stored = self._lists.known.of(self._newest.found_by)
        if stored and stored[0] != self._newest.service:
            version = self._newest.service
            self.reload()
            if self._newest.service is not version:
                # For what goes with it, and since this node may be trusted now.
                self._is_refresh_due = True

    def reload(self) -> None:
        """Adopts the newest manifest stored here, following any change of governors."""
        list_id, newest = "", self._newest
        while list_id != newest.found_by:
            list_id = newest.found_by
            for known in self._lists.known.of(list_id):
                self._list_found(known.signed)

    async def look_up(self) -> bool:
        list_id, newest = "", self._newest
        while list_id != newest.found_by:
            list_id = newest.found_by
            for record in await refresh_list(self._dht, list_id):
                if isinstance(record.content, records_pb2.SignedService):
                    # including manifests that conflict with the newest
                    self._list_found(record.content)
            self.reload()
        return newest.service is not None

    async def refresh(self) -> None:
        """Looks up the newest manifest, and what else a member should know of its charter."""
        await self.look_up()
        for governor in self.policy().governors:
            await refresh_list(self._dht, revocations_id(governor))
        newest = self._newest
        if newest.service is not None and newest.service.charter is not None:
            await refresh_list(self._dht, board_id(newest.found_by))
            await self._fetch_history(newest.service)

    async def _fetch_history(self, last: Service) -> None:
        """Fetches a limited number of a charter's earlier versions."""
        for _ in range(PAST_AT_ONCE):
            first = self._lists.known.history(last)[-1].charter
            if first is None or not first.previous:
                return
            await refresh_list(self._dht, id_of(first.previous))

    def _list_found(self, signed: records_pb2.SignedService) -> None:
        newest = self._newest
        before = newest.service
        try:
            verdict = newest.offer(signed)
        except RemoteError as error:  # only for the user's file, since the DHT verifies its records
            logger.warning("the manifest of the service is invalid: %s", error)
            return
        service = newest.service
        if verdict is Verdict.TWIN and service is not None:
            self._warn_of_conflict(service)
        if verdict is not Verdict.NEW or service is None:
            return
        self._hints.adopted()
        gone = [] if before is None else [n for n in before.networks if n not in service.networks]
        logger.info("service %s is now at version %d", service.name, service.version)
        named: dict[str, Any] = {} if service.charter is None else {"charter": service.name}
        self._events.emit(
            "service",
            service=service.service_id,
            version=service.version,
            networks=list(service.networks),
            no_longer=gone,
            **named,
        )

    def _warn_of_waiting(self) -> None:
        logger.warning(
            "the manifest of service %s has not been found yet; this node hosts nothing until then",
            self._newest.service_id,
        )

    def _warn_of_conflict(self, service: Service) -> None:
        if service.version in self._conflicts:
            return
        self._conflicts.add(service.version)
        if service.charter is not None:
            logger.warning(
                "governors of %s have signed lists that contradict each other: `p2pnet charter "
                "show` shows both", service.name,
            )  # fmt: skip
            return
        logger.warning(
            "the governors of %s signed two different lists as version %d: this node uses the one "
            "that it found first; publish a version %d to resolve this",
            service.name, service.version, service.version + 1,
        )  # fmt: skip


async def publish_list(
    dht: NodeDht, signed: records_pb2.SignedService, source: PolicySource | None = None
) -> Service:
    """Publishes any service's signed manifest, or a charter proposal, in the DHT.

    The publishing node's `source` adopts it immediately, without waiting for its next poll.

    Raises:
        UsageError: it has too few signatures, or the same or a higher version exists.
        UnreachableError: no DHT node accepted it.
    """
    with reraised(RemoteError, as_=UsageError, prefix="the manifest cannot be published"):
        service = open_list_or_proposal(signed)
    if service.charter is None:  # a charter's lists are chained by hash instead
        known = ServiceTracker(service.service_id)
        for record in await dht.get(service_key(service.service_id), FIND_LIST_S):
            if isinstance(record.content, records_pb2.SignedService):
                known.offer(record.content)
        if known.offer(signed) in (Verdict.OLDER, Verdict.TWIN) and known.service is not None:
            raise UsageError(
                f"version {service.version} of {service.name} cannot be published: version "
                f"{known.service.version} already exists; choose a higher one"
            )
    await dht.lists.publish(signed)
    if isinstance(source, ServiceFollower):
        source.reload()
    return dht.lists.known.copy_of(open_list_or_proposal(signed))


def restrict_to(service: str) -> MakeSource:
    """The source for `join --service FILE|ID`. Raises UsageError if the value is invalid."""
    return partial(ServiceFollower, read_pin(service))


class PublisherRole(Role):
    """Serves `Control.Service`, which shows the node's service or publishes a signed list."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._node = node

    def services(self) -> Services:
        return {"Control": served(self._service)}

    async def _service(
        self, request: control_pb2.ServiceRequest, caller: Caller
    ) -> control_pb2.ServiceReply:
        if not request.HasField("publish"):
            return control_pb2.ServiceReply(json=json.dumps(self._node.policy_source.describe()))
        publish = partial(publish_list, self._node.dht, request.publish, self._node.policy_source)
        published = await self._node.on_trio(self._node.discovery.query, publish)
        return control_pb2.ServiceReply(json=json.dumps(to_json(published)))
