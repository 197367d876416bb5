"""An author's or a governor's signed statement that takes data back. Sans-I/O.

It names every dataset that has the text, with the numbers of the examples, and so reveals nothing
of the text. It has all that a trusted node needs to carry it out, also one that has lost it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, parse_canonical, peer_id_of
from p2pnet.errors import MalformedError
from p2pnet.records.datasets import OpenDataset, open_dataset
from p2pnet.records.manifest import check_network_id
from p2pnet.records.withdrawals import remainders_of
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.data_pb2 import Withdrawal, WithdrawalStatement, WithdrawnData

WITHDRAWAL_BYTES_MAX = 4 << 20
COPIES_MAX = 128  # the newest ones


@dataclass(frozen=True, slots=True)
class Removal:
    """What a statement takes out of one dataset.

    Attributes:
        dataset: None if it had expired.
        examples: the numbers of those that go, if there is a `remainder`; otherwise all go.
    """

    dataset_id: str
    dataset: OpenDataset | None = None
    examples: frozenset[int] = frozenset()
    remainder: OpenDataset | None = None

    @property
    def remainder_id(self) -> str:
        return self.remainder.dataset_id if self.remainder else ""

    def is_done(self, entry: Withdrawal | None) -> bool:
        """Whether a trusted node with this entry for the dataset has carried it out."""
        if entry is None or not entry.withdrawn_at_ms or entry.is_rival:
            return False
        return not entry.remainder or self.remainder_id in remainders_of(entry)


@dataclass(frozen=True, slots=True)
class Statement:
    """A verified `WithdrawalStatement`. `removals` are by dataset id."""

    signer: str
    community_id: str
    signed_at_ms: int
    removals: Mapping[str, Removal]
    copies: Sequence[OpenDataset]
    signed: Signed


def sign_statement(
    signer: KeyPair,
    community_id: str,
    now_ms: int,
    removals: Iterable[Removal],
    copies: Sequence[OpenDataset] = (),
) -> Statement:
    """Raises MalformedError if it is too large."""
    content = WithdrawalStatement(community=community_id, signed_at_ms=now_ms)
    content.copies.extend(each.signed for each in copies[-COPIES_MAX:])
    for each in removals:
        content.data.add(
            dataset_id=each.dataset_id,
            dataset=each.dataset.signed if each.dataset else None,
            examples=sorted(each.examples),
            remainder=each.remainder.signed if each.remainder else None,
        )
    payload = content.SerializeToString(deterministic=True)
    return open_statement(signer.sign(keys.WITHDRAWAL, payload))


def open_statement(signed: Signed) -> Statement:
    """Parses and verifies a statement. Raises ForgedError or MalformedError."""
    content = parse_canonical(WithdrawalStatement, signed.payload, WITHDRAWAL_BYTES_MAX)
    keys.verify(keys.WITHDRAWAL, signed)
    removals = {each.dataset_id: _open_removal(each, signed.public_key) for each in content.data}
    if not removals or content.signed_at_ms <= 0:
        raise MalformedError("a withdrawal names no dataset, or has no time")
    signer = peer_id_of(signed.public_key)
    copies = [open_dataset(each) for each in content.copies[-COPIES_MAX:]]
    return Statement(signer, content.community, content.signed_at_ms, removals, copies, signed)


def _open_removal(data: WithdrawnData, signer: bytes) -> Removal:
    check_network_id(name := data.dataset_id)
    dataset = open_dataset(data.dataset) if data.HasField("dataset") else None
    if dataset is not None and dataset.dataset_id != name:
        raise MalformedError("a withdrawal describes another dataset than it names")
    if not data.HasField("remainder"):
        return Removal(name, dataset)
    remainder = open_dataset(data.remainder)
    if remainder.about.records.remainder_of != name or remainder.about.owner != signer:
        raise MalformedError("the remainder was made for another withdrawal")
    return Removal(name, dataset, frozenset(data.examples), remainder)
