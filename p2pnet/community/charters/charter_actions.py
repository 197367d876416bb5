"""Governors' actions on a charter: proposing, signing and objecting. Sans-I/O.

A signature stays valid for ever: its withdrawal binds only the governors who have seen that, and
undoes no decision. Governors therefore only sign proposals that succeed the current list, and of
two concurrent decisions the later one wins (`p2pnet.records.charter`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, short
from p2pnet.errors import MalformedError, NotFoundError, UsageError, reraised
from p2pnet.records import charter as charters
from p2pnet.records import service as services
from p2pnet.records.charter import NO_CHANGES, Changes
from p2pnet.records.community import Community
from p2pnet.records.list_store import ListStore
from p2pnet.records.proposals import (
    board_id,
    has_lapsed,
    merge_signatures,
    open_list_or_proposal,
    version_id,
)
from p2pnet.records.service import Service, check_manifest, missing_signatures, objection_terms
from p2pnet.v1.records_pb2 import (
    Charter,
    Objection,
    Origin,
    Release,
    ServiceManifest,
    SignedService,
)

SKEW_MS_MAX = 3600 * 1000  # tolerated clock skew between governors
SHORT = 8  # length of the id prefix that users type


class Stage(StrEnum):
    """The state of a proposal."""

    OPEN = "open"
    DECIDED = "decided"
    REJECTED = "rejected"  # too many governors object
    WITHDRAWN = "withdrawn"  # by its proposer
    OVERTAKEN = "overtaken"  # another proposal was accepted first
    LAPSED = "lapsed"


_WHY_NOT = {
    Stage.DECIDED: "it is decided already",
    Stage.REJECTED: "too many governors are against it: propose something else",
    Stage.WITHDRAWN: "its proposer has withdrawn it: `p2pnet proposals` shows what is open",
    Stage.OVERTAKEN: "something else was decided since it was proposed: propose it again",
    Stage.LAPSED: "it was not decided in time: propose it again",
}


class Governed:
    """One machine's view of a charter.

    Attributes:
        lists: the lists that the machine knows.
        newest: the charter's current state, found by following its lists from the first one.
        proposals: the proposals before its current governors, newest first.
    """

    def __init__(self, lists: ListStore, charter_id: str) -> None:
        self.lists, self.charter_id = lists, charter_id
        self.newest = lists.newest(charter_id)
        self.proposals = lists.of(board_id(self.newest.found_by))

    @property
    def in_force(self) -> Sequence[Service]:
        """The current list: none before the first is signed, two if governors have equivocated."""
        return self.newest.in_force

    @property
    def current(self) -> Service:
        """The version in force; raises NotFoundError if there is none yet."""
        if self.newest.service is None:
            raise NotFoundError(
                f"the charter {self.charter_id} is not in force: enough governors must sign its "
                "first version, see `p2pnet proposals`"
            )
        return self.newest.service

    @property
    def terms(self) -> Charter:
        """The content of `current`."""
        assert self.current.charter is not None
        return self.current.charter

    @property
    def access(self) -> Mapping[str, str | list[str]]:
        """Who may use the model, in the format of `access` in a spec."""
        return charters.access_of(self.terms).shown()

    @property
    def community(self) -> Community | None:
        """The community that the current list defines, if any."""
        return Community.of(self.newest.service)

    @property
    def release(self) -> Release | None:
        """The current release, if any."""
        return None if self.newest.service is None else self.newest.service.release

    def stage_of(self, proposal: Service, now_ms: int) -> Stage:
        """The state of a proposal at the given time."""
        assert proposal.charter is not None
        if not missing_signatures(proposal):
            return Stage.DECIDED
        # Any other signer takes back only one signature, or each governor would have a veto.
        if proposal.charter.proposer in proposal.withdrawn_by:
            return Stage.WITHDRAWN
        digests = [keys.sha256(current.payload) for current in self.in_force]
        if digests and proposal.charter.previous not in digests:
            return Stage.OVERTAKEN
        if has_lapsed(proposal, now_ms):
            return Stage.LAPSED
        for _, threshold, governors in proposal.quorums:
            if sum(key not in proposal.objections for key in governors) < threshold:
                return Stage.REJECTED
        return Stage.OPEN

    def find(self, text: str) -> Service:
        """The proposal whose id starts with `text`; raises NotFoundError."""
        found = [
            proposal for proposal in self.proposals if version_id(proposal.payload).startswith(text)
        ]
        if len(found) != 1:
            what = "several proposals begin" if found else "there is no proposal that begins"
            raise NotFoundError(f"{what} with {text!r}: `p2pnet proposals` lists them")
        return found[0]

    def open_proposals(self, now_ms: int) -> list[Service]:
        """The proposals that can be signed, newest first."""
        return [each for each in self.proposals if self.stage_of(each, now_ms) is Stage.OPEN]

    def only_open(self, now_ms: int) -> Service:
        """The one open proposal; raises UsageError if there are several or none."""
        found = self.open_proposals(now_ms)
        if not found:
            raise NotFoundError("no proposal is open: `p2pnet proposals --all` lists the others")
        if len(found) > 1:
            ids = ", ".join(version_id(each.payload)[:SHORT] for each in found)
            raise UsageError(f"several proposals are open: name one of {ids} (`p2pnet proposals`)")
        return found[0]

    def check_governor(self, governor: KeyPair) -> None:
        """Raises NotFoundError if the charter has no list yet, UsageError for a non-governor."""
        if not self.in_force:
            raise NotFoundError(
                f"there is no charter {self.charter_id} yet: enough of its governors must sign its "
                "first list, see `p2pnet proposals`"
            )
        _check_governor(self.current.name, [self.current.governors], governor)

    def is_changed_by(self, changes: Changes) -> bool:
        """Whether a proposal of these changes would differ from the version in force."""
        last = self.current
        after = charters.next_manifest(last.payload, changes, proposer=last.governors[0], now_ms=0)
        return bool(charters.differences(last.payload, _checked(after)))

    def propose(
        self,
        governor: KeyPair,
        changes: Changes,
        now_ms: int,
        *,
        why: str = "",
        lapse_ms: int = charters.LAPSE_MS,
    ) -> SignedService:
        """Creates a proposal, signed by its proposer.

        Raises:
            UsageError: the proposal is invalid or changes nothing, or the key is not a governor's.
        """
        self.check_governor(governor)
        last = self.current
        manifest = charters.next_manifest(
            last.payload, changes, proposer=governor.public_key, now_ms=now_ms, why=why,
            lapse_ms=lapse_ms,
        )  # fmt: skip
        payload = _checked(manifest)
        if not charters.differences(last.payload, payload):
            raise UsageError("this changes nothing: specify at least one change")
        return self.sign(SignedService(payload=payload), governor, now_ms)

    def sign(self, signed: SignedService, governor: KeyPair, now_ms: int) -> SignedService:
        """Adds a governor's signature to a proposal. Idempotent.

        Raises:
            UsageError: this governor may not sign the proposal, or it is not open.
        """
        proposal, me = services.open_draft(signed), governor.public_key
        name = version_id(proposal.payload)[:SHORT]
        if me in proposal.withdrawn_by:
            raise UsageError(f"you have withdrawn your signature of {name}: propose it again")
        if me in proposal.signers:
            return signed
        _check_governor(proposal.name, [who for _, _, who in proposal.quorums], governor)
        if (stage := self.stage_of(proposal, now_ms)) is not Stage.OPEN:
            raise UsageError(f"{name} cannot be signed: {_WHY_NOT[stage]}")
        if proposal.version > now_ms + SKEW_MS_MAX:  # no list could replace it until that time
            raise UsageError(f"{name} cannot be signed: it is from the future; compare your clocks")
        if self.in_force and (why := why_not_successor(self.current, proposal)):
            raise UsageError(f"{name} cannot be signed: {why}")
        for other in self.proposals:
            if other.version == proposal.version and me in other.signers:
                raise UsageError(
                    f"{name} cannot be signed: you have signed another one of the same time, and "
                    "nobody could say which of the two holds; have this one proposed again"
                )
        mine = services.sign(signed.payload, governor)
        return merge_signatures(signed, SignedService(payload=signed.payload, signatures=[mine]))


def why_not_successor(last: Service, proposal: Service) -> str:
    """Why a proposal alters a community in a way that `proposals` does not show; or ""."""
    was, new = Community.of(last), Community.of(proposal)
    if was is None:
        return ""
    if new is None or new.community_id != was.community_id:
        return "it would end the community"
    if was.is_private and not new.is_private:
        return "it would make a private community public"
    if new.terms.generation - was.terms.generation not in (1, int(new.trusted != was.trusted)):
        return "it miscounts the changes of trusted nodes"
    staying = {*new.trusted, *new.governors}.intersection(was.terms.names)
    if any(new.terms.names.get(each) != was.terms.names[each] for each in staying):
        return "it renames a trusted node or a governor"
    return ""


def begin(
    name: str,
    governors: Sequence[bytes],
    threshold: int,
    founder: KeyPair,
    now_ms: int,
    *,
    why: str = "",
    changes: Changes = NO_CHANGES,
    origin: Origin | None = None,
    previous: bytes = b"",
) -> SignedService:
    """Creates a charter's first list, signed by the founder, for the other governors to sign.

    For a fork, `origin` names its source and `previous` is the digest of the list that it forks
    from. Raises UsageError if the list is invalid.
    """
    known = sorted(set(governors))
    manifest = ServiceManifest(
        name=name, version=now_ms, threshold=threshold, governors=known, owners=known,
        issued_at_ms=now_ms,
        charter=Charter(
            begun_at_ms=now_ms, previous=previous, proposer=founder.public_key, why=why,
            origin=origin, lapses_at_ms=now_ms + charters.LAPSE_MS,
        ),
    )  # fmt: skip
    charters.apply(manifest, changes)
    payload = _checked(manifest)
    return SignedService(payload=payload, signatures=[services.sign(payload, founder)])


def oppose(signed: SignedService, governor: KeyPair, why: str) -> SignedService:
    """Adds a governor's signed objection to a proposal. It withdraws that governor's signature.

    Raises:
        UsageError: the key is not a governor's, or the proposal is decided.
        MalformedError: the reason is empty or too long.
    """
    proposal = open_list_or_proposal(signed)
    _check_governor(proposal.name, [who for _, _, who in proposal.quorums], governor)
    if not missing_signatures(proposal):
        raise UsageError("it is decided already: propose something else instead")
    withdraws = governor.public_key in (*proposal.signers, *proposal.withdrawn_by)
    terms = objection_terms(proposal.payload, why, withdraws=withdraws)
    by = governor.sign(services.OBJECTION, terms)
    mine = Objection(public_key=by.public_key, why=why, signature=by.signature, withdraws=withdraws)
    others = [each for each in signed.objections if each.public_key != by.public_key]
    return merge_signatures(
        SignedService(payload=signed.payload, signatures=signed.signatures, objections=others),
        SignedService(payload=signed.payload, objections=[mine]),
    )


def _checked(manifest: ServiceManifest) -> bytes:
    with reraised(MalformedError, as_=UsageError, prefix="invalid charter"):
        check_manifest(manifest)
    return manifest.SerializeToString(deterministic=True)


def _check_governor(name: str, sets: Iterable[Sequence[bytes]], governor: KeyPair) -> None:
    if not any(governor.public_key in who for who in sets):
        raise UsageError(
            f"only its governors decide on {name}, and your key {short(governor.peer_id)} "
            "is not a governor's: `p2pnet charter show` lists them"
        )
