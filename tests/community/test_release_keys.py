"""Signatures of exported files, in the format of OpenSSF's model-signing."""

from __future__ import annotations

import base64
import hashlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    KeySerializationEncryption,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from governors import DAY_MS, START_MS, Person, initial_charter

from p2pnet.community.releases import release_keys
from p2pnet.errors import NotFoundError, UsageError

KEY = ec.derive_private_key(7, ec.SECP256R1())


def private_pem(key: ec.EllipticCurvePrivateKey, lock: KeySerializationEncryption) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, lock)


@pytest.fixture
def ann(tmp_path: Path) -> Person:
    """The sole governor of a charter whose release key is in `public.pem`."""
    public = tmp_path / "public.pem"
    public.write_bytes(
        KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    )
    person = Person("ann", initial_charter(("ann",), 1))
    with pytest.raises(NotFoundError, match="--release-key"):
        release_keys.pem_of(person.sees)
    person.proposes(START_MS + DAY_MS, release_key=release_keys.read_public(public))
    assert release_keys.pem_of(person.sees) == public.read_text()
    return person


def pem(curve: ec.EllipticCurve) -> bytes:
    """A public key."""
    public = ec.generate_private_key(curve).public_key()
    return public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


@pytest.mark.parametrize("content", [b"", b"noise", pem(ec.SECP384R1())], ids=["", "noise", "P384"])
def test_invalid_release_keys_are_rejected(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "key"
    file.write_bytes(content)
    with pytest.raises(UsageError, match="no public P-256 key"):
        release_keys.read_public(file)


def test_only_the_charters_own_key_signs(tmp_path: Path, ann: Person) -> None:
    file = tmp_path / "key.pem"
    other = ec.derive_private_key(8, ec.SECP256R1())
    locked = private_pem(KEY, BestAvailableEncryption(b"secret"))
    for content, why in (
        (private_pem(other, NoEncryption()), "not the release key of club"),
        (locked, "without a password"),
        (b"noise", "no private key"),
    ):
        file.write_bytes(content)
        with pytest.raises(UsageError, match=why):
            release_keys.read_private(file, ann.sees)
    file.write_bytes(private_pem(KEY, NoEncryption()))
    assert release_keys.read_private(file, ann.sees).private_numbers() == KEY.private_numbers()


@pytest.mark.parametrize("is_directory", [False, True], ids=["file", "directory"])
def test_a_signature_lists_what_was_exported(tmp_path: Path, is_directory: bool) -> None:
    model = tmp_path / "model"
    if is_directory:
        (model / "more").mkdir(parents=True)
    files = [model / "b", model / "more" / "a"] if is_directory else [model]
    for file in files:
        file.write_text(file.name)
    release_keys.sign(model, KEY)
    signature = release_keys.sign(model, KEY)  # a second signature does not cover the first
    assert signature == (model / "model.sig" if is_directory else tmp_path / "model.sig")

    envelope = json.loads(signature.read_text())["dsseEnvelope"]
    payload = base64.b64decode(envelope["payload"])
    kind = envelope["payloadType"]
    signed = f"DSSEv1 {len(kind)} {kind} {len(payload)} ".encode() + payload
    mark = base64.b64decode(envelope["signatures"][0]["sig"])
    KEY.public_key().verify(mark, signed, ec.ECDSA(hashes.SHA256()))
    digests = [hashlib.sha256(file.name.encode()) for file in files]
    statement = json.loads(payload)
    assert statement["predicate"]["resources"] == [
        {"name": name, "algorithm": "sha256", "digest": digest.hexdigest()}
        for name, digest in zip(["b", "more/a"] if is_directory else ["."], digests, strict=True)
    ]
    whole = hashlib.sha256(b"".join(digest.digest() for digest in digests)).hexdigest()
    assert statement["subject"] == [{"name": "model", "digest": {"sha256": whole}}]


@pytest.mark.skipif(shutil.which("model_signing") is None, reason="needs OpenSSF's model-signing")
@pytest.mark.parametrize("is_directory", [False, True], ids=["file", "directory"])
@pytest.mark.medium
def test_model_signing_verifies_it(tmp_path: Path, ann: Person, is_directory: bool) -> None:
    model = tmp_path / "model"
    if is_directory:
        model.mkdir()
    weights = model / "weights" if is_directory else model
    weights.write_text("1, 2, 3")
    signature = release_keys.sign(model, KEY)
    command = ["model_signing", "verify", "key", str(model), "--signature", str(signature)]
    command += ["--public_key", str(tmp_path / "public.pem")]
    assert subprocess.run(command, check=False).returncode == 0
    weights.write_text("1, 2, 4")
    assert subprocess.run(command, check=False).returncode != 0
