"""Finds the key that a user means by a machine's name, and has its fingerprint confirmed. Sans-I/O.

Names are self-chosen, and a part of an id can be imitated by generating keys. Both only select a
key. Before it gains any power, the user compares its fingerprint with the one that the machine's
owner reads out.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, short
from p2pnet.base.text import unwrapped
from p2pnet.errors import NotFoundError, RemoteError, UsageError
from p2pnet.v1 import common_pb2

FINGERPRINT_DIGITS = 20  # hexadecimal: a key with a given fingerprint takes 2**80 attempts
PART_CHARS_MIN = 4  # of an id
SHOWN_MAX = 8  # candidates in a message
HOW_TO_READ = "`p2pnet charter fingerprint`"


@dataclass(frozen=True, slots=True)
class NamedKey:
    """A node's or a user's key, as a peer id, and what users may call it.

    Attributes:
        names: its machine's names, the preferred one first.
        node: for a user's key, the peer id of that user's node, if it is known.
    """

    peer_id: str
    names: tuple[str, ...] = ()
    node: str = ""

    @property
    def name(self) -> str:
        """The machine's name; "" if it has none."""
        return next(filter(None, self.names), "")

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids that identify it beyond doubt."""
        return (self.peer_id, self.node) if self.node else (self.peer_id,)

    def __str__(self) -> str:
        return f"{self.name} ({short(self.peer_id)})" if self.name else short(self.peer_id)


class UnconfirmedError(UsageError):
    """Fingerprints must be confirmed first; nothing was signed.

    Attributes:
        unconfirmed: each key, with what it would become, such as "a trusted node".
    """

    def __init__(self, unconfirmed: Sequence[tuple[NamedKey, str]]) -> None:
        self.unconfirmed = tuple(unconfirmed)
        who = " and ".join(f"{key} as {role}" for key, role in unconfirmed)
        super().__init__(
            f"confirm the fingerprint of {who}: ask the machine's owner to run {HOW_TO_READ} on "
            "it, and pass what that prints with --fingerprint"
        )


def fingerprint(peer_id: str) -> str:
    """A key's fingerprint, in groups that can be read aloud."""
    digest = keys.sha256(b"p2pnet/v1/fingerprint\0" + keys.public_key_of(peer_id)).hex()
    return "-".join(digest[at : at + 4] for at in range(0, FINGERPRINT_DIGITS, 4))


def resolve(text: str, known: Iterable[NamedKey], what: str) -> NamedKey:
    """The one key that a name, an id, or an id's beginning or end selects among `what`.

    Raises:
        NotFoundError: none does.
        UsageError: several do; the message lists them.
    """
    part = unwrapped(text).lstrip("…")

    def matches(key: NamedKey) -> bool:
        is_part = any(each.startswith(part) or each.endswith(part) for each in key.ids)
        return bool(text and text in key.names) or (is_part and len(part) >= PART_CHARS_MIN)

    found = {key.peer_id: key for key in known if matches(key)}
    if not found:
        raise NotFoundError(
            f"{text[:80]!r} is not the name or id of any {what}: `p2pnet members` lists the "
            "machines, `p2pnet charter show` the trusted nodes and governors"
        )
    if len(found) > 1:
        shown = [f"{found[key].name or 'unnamed'} {key}" for key in sorted(found)[:SHOWN_MAX]]
        more = ", …" if len(found) > SHOWN_MAX else ""
        raise UsageError(
            f"{text[:80]!r} may mean {len(found)} keys: use the id that {HOW_TO_READ} prints on "
            f"the right machine, one of {', '.join(shown)}{more}"
        )
    return next(iter(found.values()))


def check_confirmed(
    gaining: Sequence[tuple[NamedKey, str]], given: Iterable[str], certain: Iterable[str] = ()
) -> None:
    """Checks that the user has confirmed every key that would gain a role.

    Args:
        given: the fingerprints that the user has confirmed.
        certain: ids that need none: the user's own, and those that were given in full.

    Raises:
        UsageError: a given fingerprint belongs to none of the keys.
        UnconfirmedError: one is missing.
    """
    confirmed, sure = {_digits(text): text for text in given}, set(certain)
    expected = {_digits(fingerprint(key.peer_id)): (key, role) for key, role in gaining}
    for digits, text in confirmed.items():
        if digits not in expected:
            who = ", ".join(f"{key} as {role}" for key, role in gaining) or "nobody is added"
            raise UsageError(
                f"{text[:80]!r} is not the fingerprint of anyone who would be added ({who}): check "
                "it, since another machine may have taken that name; a node and its user each have "
                "their own"
            )
    missing = [
        (key, role)
        for digits, (key, role) in expected.items()
        if digits not in confirmed and sure.isdisjoint(key.ids)
    ]
    if missing:
        raise UnconfirmedError(missing)


def _digits(text: str) -> str:
    return "".join(text.lower().replace("-", " ").split())


# A user's key. The user signs the node's id, and the node signs that in its member record.


def sign_node(user: KeyPair, node_id: str) -> bytes:
    """The statement with which a node shows its user's key; see `Capabilities.user`."""
    return user.sign(keys.USER, node_id.encode()).SerializeToString(deterministic=True)


def user_of(node_id: str, statement: bytes) -> str:
    """The key of a node's user, as a peer id; "" unless that user has signed for this node."""
    try:
        signed = keys.parse_message(common_pb2.Signed, statement)
        return keys.verify(keys.USER, signed) if signed.payload == node_id.encode() else ""
    except RemoteError:
        return ""
