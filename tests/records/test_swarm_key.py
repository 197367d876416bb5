"""A private swarm admits the holders of its link, and the members that it knew before links."""

from __future__ import annotations

import pytest
import trio

from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.link import SwarmLink, parse_any_link, parse_link, redacted
from p2pnet.errors import MalformedError
from p2pnet.records import swarm_key
from p2pnet.records.invitations import sign_proof
from p2pnet.records.swarm_key import (
    LinkHolders,
    after_link,
    agreed,
    link_id_of,
    swarm_id_of,
    with_secret,
    without_link,
)
from p2pnet.v1.invitations_pb2 import PrivateMembership
from p2pnet.v1.swarm_pb2 import SwarmKey

ANN, BOB, EVE = (KeyPair.from_seed(bytes([n]) * 32).peer_id for n in range(3))
KEY = SwarmKey(swarm_id=swarm_id_of("1" * 32), secret="1" * 32, created_at_ms=10)
OTHER = SwarmKey(swarm_id=swarm_id_of("2" * 32), secret="2" * 32, created_at_ms=20)
NEW_SECRET = "3" * 32


def link(secret: str, generation: int = 0) -> SwarmKey:
    return SwarmKey(swarm_id=KEY.swarm_id, secret=secret, generation=generation)


def knowing(key: SwarmKey, *members: str) -> SwarmKey:
    stored = SwarmKey(known_members=members)
    stored.MergeFrom(key)
    return stored


def greet(node: LinkHolders, peer_id: str, key: SwarmKey | None) -> str:
    shown = b"" if key is None else LinkHolders(peer_id, key).own_membership()
    return trio.run(node.check_membership, peer_id, shown)


@pytest.mark.parametrize(
    ("key", "why"),
    [
        (KEY, ""),
        (None, swarm_key.NEEDS_LINK),
        (OTHER, swarm_key.OTHER_SWARM),
        (with_secret(KEY, NEW_SECRET), swarm_key.LINK_REPLACED),
    ],
    ids=["holder", "no link", "other swarm", "replaced"],
)
def test_only_holders_of_the_link_are_admitted(key: SwarmKey | None, why: str) -> None:
    ann = LinkHolders(ANN, KEY)
    assert not ann.admits(BOB)
    assert greet(ann, BOB, key) == why
    assert ann.admits(BOB) == (why == "")


def test_what_a_node_shows_is_useless_to_others() -> None:
    ann, shown = LinkHolders(ANN, KEY), LinkHolders(BOB, KEY).own_membership()
    assert KEY.secret.encode() not in shown
    assert trio.run(ann.check_membership, EVE, shown) == swarm_key.NEEDS_LINK
    assert not ann.admits(EVE)


def test_a_new_link_shuts_out_everybody_who_lacks_it() -> None:
    ann = LinkHolders(ANN, knowing(KEY, EVE))
    assert greet(ann, BOB, KEY) == greet(ann, EVE, OTHER) == ""
    former = ann.keypair.peer_id  # which gRPC callers prove
    assert ann.admits(former)
    ann.use(with_secret(ann.key, NEW_SECRET))
    assert not any(map(ann.admits, (BOB, EVE, former)))
    assert greet(ann, EVE, OTHER) == swarm_key.OTHER_SWARM
    assert greet(ann, BOB, after_link(KEY, link(NEW_SECRET, 1), [ANN])) == ""


def test_a_member_that_has_left_for_a_public_swarm_is_forgotten() -> None:
    ann = LinkHolders(ANN, KEY)
    greet(ann, BOB, KEY)
    greet(ann, BOB, None)
    assert not ann.admits(BOB)


def test_a_known_member_needs_no_link_but_must_be_private_itself() -> None:
    ann = LinkHolders(ANN, knowing(KEY, BOB))
    assert greet(ann, BOB, None) == swarm_key.NEEDS_UPDATE
    seated = PrivateMembership(community="c" * 32, proof=sign_proof(OTHER.secret, BOB))
    assert trio.run(ann.check_membership, BOB, seated.SerializeToString())
    assert greet(ann, BOB, OTHER) == ""
    assert ann.has_other_link(BOB)
    ann.note_agreed(BOB, KEY)
    assert ann.admits(BOB)
    assert not ann.has_other_link(BOB)


def test_known_members_agree_on_the_older_link() -> None:
    ours, theirs = knowing(KEY, BOB), knowing(OTHER, ANN, EVE)
    assert agreed(ours, theirs) == ours
    assert agreed(theirs, ours) == knowing(KEY, ANN, EVE)


def test_a_replaced_link_does_not_come_back() -> None:
    replaced = with_secret(KEY, NEW_SECRET)
    assert after_link(replaced, KEY, [BOB]) == replaced
    newcomer = SwarmKey(swarm_id=KEY.swarm_id, secret=NEW_SECRET)  # never had the first link
    assert after_link(newcomer, KEY, [BOB]) == newcomer


@pytest.mark.parametrize(
    ("own", "given", "is_taken"),
    [(2, 1, False), (1, 0, False), (1, 2, True), (0, 1, True), (1, 1, True), (0, 0, True)],
)
def test_links_have_an_order(own: int, given: int, is_taken: bool) -> None:
    """A replacement of generation 0 was made by p2pnet 0.7."""
    ours, theirs = link(NEW_SECRET, own), link("4" * 32, given)
    after, expected = after_link(ours, theirs, [BOB]), theirs if is_taken else ours
    assert (after.secret, after.generation) == (expected.secret, expected.generation)


def learning(peer_id: str, key: SwarmKey) -> LinkHolders:
    """A node that gives up its link when that is superseded, as `PrivateSwarm` does."""
    node = LinkHolders(peer_id, key)
    node.superseded = lambda new: node.use(without_link(node.key, "9" * 32, new))
    return node


@pytest.mark.parametrize("is_kept", [True, False])
@pytest.mark.parametrize("missed", [1, swarm_key.EARLIER_PROOFS_MAX])
def test_a_member_that_learns_of_a_new_link_admits_only_its_holders(
    is_kept: bool, missed: int
) -> None:
    new, bob = KEY, learning(BOB, KEY)
    for number in range(missed):
        new = with_secret(new, f"{number:032x}", [ANN, BOB] if is_kept else [ANN])
    former = bob.keypair.peer_id
    assert greet(bob, EVE, KEY) == greet(bob, ANN, new) == ""
    assert not any(map(bob.admits, (EVE, former)))
    assert [bob.shuts_out(peer) for peer in (ANN, BOB, EVE)] == [False, False, True]
    assert greet(bob, EVE, with_secret(KEY, "4" * 32, [BOB])) == swarm_key.LINK_REPLACED

    ann = LinkHolders(ANN, new)
    assert greet(ann, BOB, bob.key) == ("" if is_kept else swarm_key.LINK_REPLACED)
    assert greet(ann, EVE, KEY) == swarm_key.LINK_REPLACED
    assert (ann.must_be_told(BOB), ann.must_be_told(EVE)) == (is_kept, False)


def test_a_member_without_the_new_link_passes_on_that_there_is_one() -> None:
    bob = learning(BOB, KEY)
    greet(bob, EVE, without_link(KEY, "8" * 32, link_id_of(NEW_SECRET)))
    assert bob.key.successor == link_id_of(NEW_SECRET)
    assert after_link(bob.key, KEY, [EVE]) == bob.key
    assert not after_link(bob.key, link(NEW_SECRET, 1), [ANN]).successor


@pytest.mark.parametrize(
    "theirs",
    [link("4" * 32, 5), with_secret(KEY, "4" * 32), SwarmKey(
        swarm_id=KEY.swarm_id, secret="4" * 32, replaced=[NEW_SECRET]
    )],
    ids=["never had it", "had an earlier one", "went back under 0.7"],
)  # fmt: skip
def test_only_a_later_holder_of_a_link_can_end_it(theirs: SwarmKey) -> None:
    key = with_secret(KEY, NEW_SECRET)
    ann = learning(ANN, key)
    assert greet(ann, EVE, theirs) == swarm_key.LINK_REPLACED
    assert ann.key == key


def test_a_link_that_replaces_another_is_not_passed_on_to_known_members() -> None:
    bob = LinkHolders(BOB, after_link(knowing(OTHER, ANN, EVE), link(NEW_SECRET, 1), [ANN]))
    assert greet(bob, ANN, with_secret(KEY, NEW_SECRET)) == ""
    assert greet(bob, EVE, KEY) == swarm_key.LINK_REPLACED


def test_a_link_of_another_swarm_counts_only_if_it_names_a_known_member() -> None:
    ours = knowing(KEY, BOB)
    assert after_link(ours, OTHER, [EVE]) is None
    changed = after_link(ours, OTHER, [BOB])
    assert (changed.secret, changed.known_members) == (OTHER.secret, [BOB])


@pytest.mark.parametrize(("generation", "version"), [(0, "0.7"), (12, "0.8")])
def test_a_link_shows_its_secret_only_when_it_is_written(generation: int, version: str) -> None:
    link = SwarmLink(KEY.swarm_id, (f"/ip4/192.0.2.7/tcp/4001/p2p/{ANN}",), KEY.secret, generation)
    assert f"/needs-{version}-or-newer/" in link.written()
    assert parse_any_link(link.written()) == link
    assert KEY.secret not in f"{link} {link!r} {redacted(link.written())}"
    with pytest.raises(MalformedError, match="link of a swarm"):
        parse_link(link.written())
    with pytest.raises(MalformedError, match="truncated or mistyped"):
        parse_any_link(link.written().replace("111", "112"))


@pytest.mark.parametrize(
    "why",
    [swarm_key.NEEDS_LINK, swarm_key.NEEDS_UPDATE, swarm_key.OTHER_SWARM, swarm_key.LINK_REPLACED],
)
def test_a_refusal_fits_into_the_handshake(why: str) -> None:
    assert len(why) <= 200
