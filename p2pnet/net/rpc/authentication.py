"""Challenge-response authentication of gRPC callers (architecture.md, D8). Sans-I/O.

The pinned certificate already authenticates the server. The caller requests a challenge and signs
it together with that certificate's digest (channel binding), so the proof is useless at other
servers. It then sends the resulting session token with each call. `now` is in seconds; nonces and
tokens are random bytes that the caller of this module supplies.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import SESSION, KeyPair, parse_message, verify
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.errors import ForgedError, MalformedError, RefusedError, VersionError
from p2pnet.net.allowlist import Admits, Refuses, admit_all
from p2pnet.v1 import common_pb2, session_pb2

PROTOCOL_VERSIONS = (PROTOCOL_VERSION, PROTOCOL_VERSION)  # the lowest and the highest spoken

SESSION_METADATA = "p2pnet-session-bin"  # the metadata key of a call's token
SECRET_BYTES = 32  # a nonce, a token
NONCE_LIFE_S = 10.0
NONCES_MAX = 4096
SESSION_LIFE_S = 3600.0
AUTH_SESSIONS_MAX = 4096
SESSIONS_PER_PEER_MAX = 16
PROVEN_KEYS_MAX = 4  # keys that one caller may prove
TICKETS_MAX = 16  # tickets that it may present
SIGNED_TICKET_BYTES_MAX = 512
CREDENTIALS_MAX = 4

ONLY_MEMBERS = "this peer answers only its members: ask one of them for a link"


def version_range(versions: tuple[int, int] = PROTOCOL_VERSIONS) -> common_pb2.VersionRange:
    """The protocol's message for a range of versions, both ends included."""
    return common_pb2.VersionRange(min=versions[0], max=versions[1])


def choose_version(ours: tuple[int, int], theirs: common_pb2.VersionRange) -> int:
    """The highest version that both sides speak.

    Raises:
        MalformedError: `theirs` is not a range.
        VersionError: there is none; the message has both ranges.
    """
    if not 0 < theirs.min <= theirs.max:
        raise MalformedError(f"protocol versions {theirs.min} to {theirs.max} are not a range")
    version = min(ours[1], theirs.max)
    if version < max(ours[0], theirs.min):
        # Either side may read this, so it names neither "us" nor "them".
        spoken = sorted((ours, (theirs.min, theirs.max)))
        raise VersionError(
            f"no protocol version in common: one side speaks {_range(*spoken[0])}, the other "
            f"{_range(*spoken[1])}: update the one with the lower numbers"
        )
    return version


def make_proof(
    keypair: KeyPair,
    challenge: session_pb2.ChallengeReply,
    certificate_digest: bytes,
    versions: tuple[int, int] = PROTOCOL_VERSIONS,
    also: Sequence[KeyPair] = (),
    tickets: Sequence[bytes] = (),
    credentials: Sequence[bytes] = (),
) -> session_pb2.OpenRequest:
    """Builds the caller's response to a challenge from the server with this certificate.

    Args:
        also: additional keys whose possession the caller proves.
        tickets: see `p2pnet.log.tickets`.
        credentials: authorities' credentials for the first key's peer.

    Raises:
        MalformedError: the nonce length or the version range is invalid.
        VersionError: the server supports none of our versions.
    """
    choose_version(versions, challenge.versions)
    if len(challenge.nonce) != SECRET_BYTES:
        raise MalformedError(f"a challenge needs {SECRET_BYTES} bytes, not {len(challenge.nonce)}")
    proof = session_pb2.SessionProof(
        nonce=challenge.nonce,
        certificate_digest=certificate_digest,
        versions=version_range(versions),
    )
    payload = proof.SerializeToString()
    return session_pb2.OpenRequest(
        proof=keypair.sign(SESSION, payload),
        also=[key.sign(SESSION, payload) for key in also],
        tickets=tickets[:TICKETS_MAX],
        credentials=credentials,
    )


@dataclass(frozen=True, slots=True)
class Session:
    """The peer ids that a caller has proven, its own first, and its unverified tickets."""

    peer_ids: tuple[str, ...]
    tickets: tuple[bytes, ...] = ()
    expires_at: float = math.inf


@dataclass(eq=False)
class SessionTable:
    """The server's side: open challenges and sessions.

    Both are bounded: the oldest challenge and the least recently used session are
    evicted. A caller that lost its session opens another.

    Attributes:
        admits: decides, on every call, whether one of the caller's peer ids may call.
        refuses: returns why a caller that is not yet admitted is refused, by its credentials.
    """

    certificate_digest: bytes
    versions: tuple[int, int] = PROTOCOL_VERSIONS
    _: KW_ONLY
    nonces_max: int = NONCES_MAX
    sessions_max: int = AUTH_SESSIONS_MAX
    sessions_per_peer_max: int = SESSIONS_PER_PEER_MAX
    admits: Admits = admit_all
    refuses: Refuses | None = None

    def __post_init__(self) -> None:
        self._nonces: OrderedDict[bytes, float] = OrderedDict()  # nonce -> expiry
        self._sessions: OrderedDict[bytes, Session] = OrderedDict()  # by token, in LRU order
        self._tokens: dict[str, list[bytes]] = {}  # a peer's tokens, oldest first

    def challenge(
        self, request: session_pb2.ChallengeRequest, now: float, nonce: bytes
    ) -> session_pb2.ChallengeReply:
        """Issues `nonce`, valid for one `open` within NONCE_LIFE_S.

        Raises:
            MalformedError: the caller's versions are not a range.
            VersionError: no common version; checked before the caller signs anything.
        """
        choose_version(self.versions, request.versions)
        keep_latest(self._nonces, nonce, now + NONCE_LIFE_S, self.nonces_max)
        return session_pb2.ChallengeReply(nonce=nonce, versions=version_range(self.versions))

    def open(
        self, request: session_pb2.OpenRequest, now: float, token: bytes
    ) -> session_pb2.OpenReply:
        """Checks a proof; from now on `token` identifies its author.

        Raises:
            MalformedError: the proof cannot be parsed.
            RefusedError: the challenge is unknown, used or expired.
            ForgedError: the signature is invalid, or for another server.
            VersionError: no common version.
        """
        proof = parse_message(session_pb2.SessionProof, request.proof.payload)
        if self._nonces.pop(proof.nonce, now) <= now:
            raise RefusedError(
                f"the challenge is unknown, used, or older than {NONCE_LIFE_S:.0f} s"
            )
        signed = (request.proof, *request.also[: PROVEN_KEYS_MAX - 1])
        if any(other.payload != request.proof.payload for other in signed):
            raise ForgedError("a caller proved a key with another proof than its own")
        peer_ids = tuple(verify(SESSION, one) for one in signed)
        if proof.certificate_digest != self.certificate_digest:
            raise ForgedError(f"{peer_ids[0]} sent a proof made for another server")
        version = choose_version(self.versions, proof.versions)
        shown = request.credentials[:CREDENTIALS_MAX]
        if not self.is_admitted(peer_ids):
            if self.refuses is None:
                raise RefusedError(ONLY_MEMBERS)
            if why := self.refuses(peer_ids[0], shown):
                raise RefusedError(why)
        presented = request.tickets[:TICKETS_MAX]
        tickets = tuple(one for one in presented if len(one) <= SIGNED_TICKET_BYTES_MAX)
        self._remember(token, Session(peer_ids, tickets, now + SESSION_LIFE_S))
        return session_pb2.OpenReply(token=token, version=version, lifetime_s=int(SESSION_LIFE_S))

    def get(self, token: bytes, now: float) -> Session | None:
        """A token's session; None if it is unknown or expired, or its caller was expelled."""
        if (session := self._sessions.get(token)) is None:
            return None
        if session.expires_at > now and self.is_admitted(session.peer_ids):
            self._sessions.move_to_end(token)
            return session
        self._drop(token)
        return None

    def is_admitted(self, peer_ids: Sequence[str]) -> bool:
        """Whether one of a caller's peer ids may still call."""
        return any(map(self.admits, peer_ids))

    def _remember(self, token: bytes, session: Session) -> None:
        # A peer that opens many sessions evicts only its own.
        peer_id = session.peer_ids[0]
        own_tokens = self._tokens.get(peer_id, [])
        if len(own_tokens) >= self.sessions_per_peer_max:
            self._drop(own_tokens[0])
        elif len(self._sessions) >= self.sessions_max:
            self._drop(next(iter(self._sessions)))
        self._sessions[token] = session
        self._tokens.setdefault(peer_id, []).append(token)

    def _drop(self, token: bytes) -> None:
        peer_id = self._sessions.pop(token).peer_ids[0]
        tokens = self._tokens[peer_id]
        tokens.remove(token)
        if not tokens:
            del self._tokens[peer_id]


def _range(low: int, high: int) -> str:
    return str(low) if low == high else f"{low} to {high}"
