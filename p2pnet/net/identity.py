"""Creates and loads a node's private key and TLS certificate."""

from __future__ import annotations

import datetime
import secrets
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pnet.base.datadir import create_private, is_newer
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import MalformedError, NewerError, ResourceError, file_errors
from p2pnet.platforms.file_systems import keeps_permissions, why_exposed
from p2pnet.platforms.files import open_shared
from p2pnet.platforms.permissions import describe_access, is_private

_SEED_BYTES = 32


def load_or_create(path: Path) -> KeyPair:
    """The key pair in `path`; created (mode 0600) if it is missing.

    The file is created atomically and never overwritten: two nodes that start at the
    same time in one directory get the same identity.

    Raises:
        ResourceError: the file cannot be read or written, is damaged, or readable by others.
    """
    with suppress(FileNotFoundError):
        return load(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if why := why_exposed(path.parent):
            raise ResourceError(why)
        create_private(path, secrets.token_bytes(_SEED_BYTES))
        return load(path)
    except OSError as error:
        raise ResourceError(
            f"cannot store this node's identity in {path}: {error.strerror}; "
            "choose another data directory, or make this one writable"
        ) from error


def load(path: Path) -> KeyPair:
    """The key pair in `path`; raises FileNotFoundError, or ResourceError as `load_or_create`."""
    try:
        with open_shared(path) as file:
            seed = file.read(_SEED_BYTES + 1)
        is_exposed = not is_private(path)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise ResourceError(
            f"cannot read this node's identity in {path}: {error.strerror}; "
            "run as the user who created it, or move it away to get a new identity"
        ) from error
    if is_newer(seed):
        raise ResourceError(str(NewerError(str(path))))
    if len(seed) != _SEED_BYTES:
        raise ResourceError(
            f"{path} is not a private key of p2pnet, which has {_SEED_BYTES} bytes; "
            "restore it from a backup, or move it away to get a new one"
        )
    if is_exposed:
        directory = path.resolve().parent
        if keeps_permissions(directory):
            access, fix = describe_access(path)
            raise ResourceError(
                f"others can open the private key in {path} ({access}); if nobody has "
                f"copied it, run: {fix}; otherwise move it away to get a new one"
            )
        if why := why_exposed(directory):
            raise ResourceError(why)
    return KeyPair.from_seed(seed)


# The server's TLS certificate is self-signed, and its name is meaningless: callers pin the
# certificate from the peer's signed member record (architecture.md, D8). It uses ECDSA P-256
# because gRPC's TLS refuses Ed25519 (NO_COMMON_SIGNATURE_ALGORITHMS).

SERVER_NAME = "p2pnet"
CERTIFICATE_BYTES_MAX = 4096
FILE_NAME = "grpc.pem"

# Fixed and long, so that a wrong clock does not make a certificate invalid.
_VALID_FROM = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
_VALID_UNTIL = datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)


@dataclass(frozen=True, slots=True)
class ServerCertificate:
    """A certificate and its private key. `digest` is the SHA-256 of `cert_der`."""

    key_pem: bytes
    cert_pem: bytes
    cert_der: bytes
    digest: bytes

    def __repr__(self) -> str:
        return f"ServerCertificate(digest={self.digest.hex()})"  # never the key


def make_certificate() -> ServerCertificate:
    """A new key and its self-signed certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, SERVER_NAME)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .not_valid_after(_VALID_UNTIL)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    return _bundle(key, certificate)


def load_or_create_certificate(directory: Path) -> ServerCertificate:
    """This node's certificate, created at the first start.

    Key and certificate are in one file, FILE_NAME, readable only by its user and written
    atomically, so that a crash never leaves one without the other.

    Raises:
        ResourceError: the file cannot be read or written, or is damaged.
    """
    path = directory / FILE_NAME
    try:
        pem = path.read_bytes()
    except FileNotFoundError:
        certificate = make_certificate()
        with file_errors(f"cannot write {path}"):
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            create_private(path, certificate.key_pem + certificate.cert_pem)
        return certificate
    except OSError as error:
        raise ResourceError(f"cannot read {path}: {error.strerror}") from error
    try:
        key = serialization.load_pem_private_key(pem, password=None)
        cert = x509.load_pem_x509_certificate(pem)
        if not isinstance(key, ec.EllipticCurvePrivateKey) or cert.public_key() != key.public_key():
            raise ValueError("the key is not the certificate's")
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise ResourceError(
            f"{path} is damaged: delete it, and the next start creates a new one"
        ) from error
    return _bundle(key, cert)


def pem_of(cert_der: bytes) -> bytes:
    """A peer's certificate as PEM, for a channel that trusts only this one.

    Raises:
        MalformedError: not an ECDSA certificate in DER, or over CERTIFICATE_BYTES_MAX.
    """
    if len(cert_der) > CERTIFICATE_BYTES_MAX:
        raise MalformedError(f"the peer's certificate is too large: {len(cert_der)} bytes")
    try:
        certificate = x509.load_der_x509_certificate(cert_der)
        public_key = certificate.public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        raise MalformedError("the peer's certificate is invalid") from None
    if not isinstance(public_key, ec.EllipticCurvePublicKey):
        raise MalformedError("the peer's certificate is not for ECDSA")
    return certificate.public_bytes(serialization.Encoding.PEM)


def _bundle(key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> ServerCertificate:
    der = certificate.public_bytes(serialization.Encoding.DER)
    return ServerCertificate(
        key_pem=key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ),
        cert_pem=certificate.public_bytes(serialization.Encoding.PEM),
        cert_der=der,
        digest=sha256(der),
    )
