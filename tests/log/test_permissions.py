"""Who is authorized to do what, for each source of permission."""

from __future__ import annotations

from dataclasses import replace

import pytest
from log_helpers import OWNER, key

from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError, RefusedError
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.new_entries import new_access
from p2pnet.log.permissions import FEED, Permissions
from p2pnet.log.tickets import UNTIL_MS_MAX, new_ticket
from p2pnet.net.rpc.methods import Caller
from p2pnet.records.access import EXPORT, INFER, TRAIN, USES, Access

NETWORK = "0" * 32
ACTIONS = [TRAIN, FEED, INFER, EXPORT]
USER, STRANGER, ORCHESTRATOR = (key(number).peer_id for number in (1, 2, 3))
PRIVATE = Access("owner", "owner", "owner")


def permissions(access: Access = PRIVATE, why_frozen: str = "") -> Permissions:
    return Permissions(NETWORK, OWNER.public_key, "digits", access, why_frozen)


def ticket(
    *uses: str, signer: KeyPair = OWNER, network_id: str = NETWORK, until_ms: int = UNTIL_MS_MAX
) -> bytes:
    return new_ticket(signer, network_id, USER, uses or USES, until_ms, 5).SerializeToString()


def caller(*peer_ids: str, shows: bytes | None = None) -> Caller:
    return Caller(peer_ids[0], 1.0, also=peer_ids[1:], tickets=() if shows is None else (shows,))


def allowed(network: Permissions, who: Caller) -> list[str]:
    actions = []
    for action in ACTIONS:
        try:
            network.authorize(who, action, exempt=(ORCHESTRATOR,))
        except RefusedError as error:
            if error.code != NO_ACCESS:
                raise
        else:
            actions.append(action)
    return actions


CASES: dict[str, tuple[Access, Caller, list[str]]] = {
    "public": (Access(), caller(STRANGER), ACTIONS),
    "stranger": (PRIVATE, caller(STRANGER), []),
    "unauthenticated": (PRIVATE, caller(""), []),
    "owner": (PRIVATE, caller(OWNER.peer_id), ACTIONS),
    "owner's program": (PRIVATE, caller(STRANGER, OWNER.peer_id), ACTIONS),
    "orchestrator": (PRIVATE, caller(ORCHESTRATOR), ACTIONS),
    "governor": (replace(PRIVATE, governors=(USER,)), caller(USER), ACTIONS),
    "listed trainer": (replace(PRIVATE, train=USER), caller(USER), [TRAIN, FEED]),
    "listed exporter": (replace(PRIVATE, export=USER), caller(USER), [EXPORT]),
    "unlisted": (Access(USER, USER, USER), caller(STRANGER), []),
    "ticket": (PRIVATE, caller(USER, shows=ticket(INFER)), [INFER]),
    "another's ticket": (PRIVATE, caller(STRANGER, shows=ticket()), []),
    "self-signed ticket": (PRIVATE, caller(USER, shows=ticket(signer=key(1))), []),
    "ticket for another network": (PRIVATE, caller(USER, shows=ticket(network_id="1" * 32)), []),
    "expired ticket": (PRIVATE, caller(USER, shows=ticket(until_ms=1)), []),
    "revoked ticket": (PRIVATE.without_tickets(USER, 5), caller(USER, shows=ticket()), []),
    "reissued ticket": (PRIVATE.without_tickets(USER, 4), caller(USER, shows=ticket()), ACTIONS),
    "listed datasets": (Access(datasets=("d",)), caller(OWNER.peer_id), [TRAIN, INFER, EXPORT]),
    "orchestrator feeds a job": (Access(datasets=("d",)), caller(ORCHESTRATOR), ACTIONS),
}


@pytest.mark.parametrize("case", CASES)
def test_caller_gets_exactly_its_permissions(case: str) -> None:
    access, who, expected = CASES[case]
    assert allowed(permissions(access), who) == expected


@pytest.mark.parametrize("case", CASES)
def test_nobody_trains_a_frozen_network(case: str) -> None:
    access, who, expected = CASES[case]
    read_only = [action for action in expected if action in (INFER, EXPORT)]
    assert allowed(permissions(access, "it is frozen"), who) == read_only


def test_program_acts_under_the_key_that_has_the_permission() -> None:
    assert permissions(Access()).authorize(caller(STRANGER, USER), TRAIN) == USER
    assert permissions().authorize(caller(OWNER.peer_id, USER), TRAIN) == OWNER.peer_id
    assert permissions().authorize(caller(STRANGER, USER, shows=ticket()), TRAIN) == USER


def test_only_newer_terms_of_the_owner_apply() -> None:
    closed = permissions(Access()).updated(new_access(OWNER, NETWORK, PRIVATE, 20))

    assert closed.access == PRIVATE
    assert closed.updated(new_access(OWNER, NETWORK, Access(), 10)).access == PRIVATE
    assert closed.updated(new_access(OWNER, NETWORK, Access(), 30)).access == Access()
    with pytest.raises(ForgedError):
        closed.updated(new_access(key(1), NETWORK, Access(), 30))
