"""Signs the exported files of a charter's releases with a P-256 key.

Signatures use the format of OpenSSF's model-signing (github.com/sigstore/model-transparency): a
Sigstore bundle with an in-toto statement that lists the files' digests. Verifying one needs the
public key and any tool for these formats, but not p2pnet.
"""

from __future__ import annotations

import hashlib
import json
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from p2pnet.base.datadir import read_whole, write_shared
from p2pnet.client.exported_files import signature_path
from p2pnet.client.session import Session
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.charters.charters import find_charter
from p2pnet.errors import MalformedError, NotFoundError, UsageError

_PEM_BYTES_MAX = 4096
_STATEMENT = "application/vnd.in-toto+json"


def read_public(path: Path) -> bytes:
    """Reads a public key from a PEM file, in the form that charters store; raises UsageError."""
    try:
        key = serialization.load_pem_public_key(read_whole(path, _PEM_BYTES_MAX) or b"")
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise UsageError(
            f"{path} has no public P-256 key: `openssl ecparam -name prime256v1 -genkey -noout` "
            "makes a private one, `openssl ec -pubout` its public one"
        )
    return key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


def pem_of(state: Governed) -> str:
    """Returns a charter's release key as PEM; raises NotFoundError."""
    if not (point := state.terms.release_key):
        raise NotFoundError(
            f"{state.current.name} has no release key: set one with `p2pnet propose --release-key`"
        )
    try:
        key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
    except ValueError:
        raise MalformedError("the charter's release key is not a point on P-256") from None
    return _pem(key)


def read_private(path: Path, state: Governed) -> ec.EllipticCurvePrivateKey:
    """Reads the private half of a charter's release key from a PEM file.

    Raises:
        NotFoundError: the charter has no release key.
        UsageError: the file holds another key, or cannot be read.
    """
    named = pem_of(state)
    try:
        key = serialization.load_pem_private_key(read_whole(path, _PEM_BYTES_MAX) or b"", None)
    except (ValueError, TypeError, UnsupportedAlgorithm):  # TypeError: it has a password
        raise UsageError(f"{path} has no private key, as PEM and without a password") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or _pem(key.public_key()) != named:
        raise UsageError(
            f"{path} is not the release key of {state.current.name}, whose public one "
            "`p2pnet charter show --release-key` prints"
        )
    return key


async def signer(session: Session, charter_id: str, key_file: Path) -> Callable[[Path], Path]:
    """Returns `sign` with a charter's private release key; raises as `read_private`."""
    return partial(sign, key=read_private(key_file, await find_charter(session, charter_id)))


def sign(path: Path, key: ec.EllipticCurvePrivateKey) -> Path:
    """Signs a file, or all files in a directory. Returns the signature's path."""
    signature = signature_path(path)
    files = sorted(file for file in path.rglob("*") if file.is_file()) if path.is_dir() else [path]
    digests = {f.relative_to(path).as_posix(): _sha256(f) for f in files if f != signature}
    whole = hashlib.sha256(b"".join(map(bytes.fromhex, digests.values()))).hexdigest()
    statement = {
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [{"name": path.resolve().name, "digest": {"sha256": whole}}],
        "predicateType": "https://model_signing/signature/v1.0",
        "predicate": {
            "serialization": {
                "method": "files",
                "hash_type": "sha256",
                "allow_symlinks": False,
                "ignore_paths": [signature.name] if path.is_dir() else [],
            },
            "resources": [
                {"name": name, "algorithm": "sha256", "digest": digest}
                for name, digest in digests.items()
            ],
        },
    }
    payload = json.dumps(statement).encode()
    # DSSE's pre-authentication encoding (PAE): the type and the payload, each with its length.
    signed = b"DSSEv1 %d %s %d %s" % (len(_STATEMENT), _STATEMENT.encode(), len(payload), payload)
    ecdsa = key.sign(signed, ec.ECDSA(hashes.SHA256()))
    bundle = {
        "mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
        "verificationMaterial": {
            "publicKey": {"hint": hashlib.sha256(_pem(key.public_key()).encode()).hexdigest()},
            "tlogEntries": [],
        },
        "dsseEnvelope": {
            "payload": b64encode(payload).decode(),
            "payloadType": _STATEMENT,
            "signatures": [{"sig": b64encode(ecdsa).decode(), "keyid": ""}],
        },
    }
    write_shared(signature, json.dumps(bundle).encode())
    return signature


def _pem(key: ec.EllipticCurvePublicKey) -> str:
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
