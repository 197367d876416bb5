"""Reads and writes services as JSON files that people can read, sign and pass on.

Signatures cover the protobuf message that is built from the JSON, so whitespace and key order do
not matter.

    {"name": "digits club", "version": 1, "threshold": 2,
     "governors": ["12D3KooW…", …], "networks": ["0123…"], "owners": ["12D3KooW…"],
     "issued_at_ms": 1800000000000,
     "signatures": [{"governor": "12D3KooW…", "signature": "base64"}]}

To pin a service, `name`, `threshold` and `governors` are enough.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from p2pnet.base import keys
from p2pnet.base.datadir import read_whole, write_shared
from p2pnet.base.text import decode_text
from p2pnet.errors import RemoteError, ResourceError, UsageError, reraised
from p2pnet.records import service as core
from p2pnet.records.manifest import is_network_id
from p2pnet.records.proposals import merge_signatures
from p2pnet.records.service import parse_public_key, to_json
from p2pnet.v1 import records_pb2

T = TypeVar("T")

SERVICE_FILE_BYTES_MAX = 64 << 10
_FIELDS = {
    "name", "version", "threshold", "governors", "networks", "owners", "issued_at_ms",
    "signatures",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Pin:
    """The service that a node is restricted to, and its manifest if that is sufficiently signed."""

    service_id: str
    signed: records_pb2.SignedService | None = None


def read_pin(text: str) -> Pin:
    """Parses the argument of `join --service FILE|ID`.

    Raises:
        UsageError: it is neither a service id nor a valid file.
    """
    if is_network_id(text):
        return Pin(text)
    path = Path(text)
    if not os.path.isfile(path):  # `Path` raises an error for a name that is too long
        raise UsageError(
            f"{text!r} is neither a service's id, which has 32 hexadecimal digits, nor a file"
        )
    signed = read(path)
    with reraised(RemoteError, as_=UsageError, prefix=path):
        service = core.open_draft(signed)
    complete = len(service.signers) >= service.threshold
    return Pin(service.service_id, signed if complete else None)


def read(path: Path) -> records_pb2.SignedService:
    """Reads a service's manifest from a file, without verifying its signatures.

    Raises:
        UsageError: the file cannot be read, or does not describe a service.
    """
    with reraised(ResourceError, as_=UsageError):
        data = read_whole(path, SERVICE_FILE_BYTES_MAX)
    if data is None:
        raise UsageError(f"the file {path} does not exist: create one with `p2pnet service new`")
    try:
        return _from_json(json.loads(decode_text(data)))
    except (UsageError, RemoteError) as error:
        raise UsageError(f"{path}: {error}") from None
    except (ValueError, RecursionError) as error:
        where = f" in line {error.lineno}" if isinstance(error, json.JSONDecodeError) else ""
        raise UsageError(
            f"{path} is not valid JSON{where}: create a service's file with `p2pnet service new`"
        ) from None


def write(path: Path, signed: records_pb2.SignedService) -> None:
    """Writes a file for `read`. Raises ResourceError, and the errors of `service.open_draft`."""
    service = core.open_draft(signed)
    shown = to_json(service)
    for derived in ("id", "valid", "signatures"):
        del shown[derived]
    shown["issued_at_ms"] = records_pb2.ServiceManifest.FromString(signed.payload).issued_at_ms
    shown["signatures"] = [
        {
            "governor": keys.peer_id_of(signature.public_key),
            "signature": base64.b64encode(signature.signature).decode(),
        }
        for signature in signed.signatures
    ]
    write_shared(path, json.dumps(shown, indent=2).encode() + b"\n")


def with_signature(
    signed: records_pb2.SignedService, keypair: keys.KeyPair
) -> records_pb2.SignedService:
    """Adds a governor's signature; signing twice changes nothing.

    Raises:
        UsageError: the key does not belong to a governor.
        ForgedError: an existing signature is invalid.
        MalformedError: not a manifest.
    """
    service = core.open_draft(signed)
    if keypair.public_key not in service.governors:
        raise UsageError(
            f"the key {keypair.peer_id} is not one of the {len(service.governors)} governors of "
            f"{service.name}"
        )
    mine = core.sign(signed.payload, keypair)
    return merge_signatures(
        signed, records_pb2.SignedService(payload=signed.payload, signatures=[mine])
    )


def _from_json(file: Any) -> records_pb2.SignedService:
    if not isinstance(file, dict):
        raise UsageError("a service must be a JSON object with name, threshold and governors")
    unknown = sorted(set(map(str, file)) - _FIELDS)
    if unknown:
        raise UsageError(f"a service has no field {unknown[0]!r}")
    payload = core.make_payload(
        _get(file, "name", str, ""),
        _get(file, "threshold", int, 0),
        [parse_public_key(key) for key in _texts(file, "governors")],
        version=_get(file, "version", int, 1),
        networks=_texts(file, "networks"),
        owners=[parse_public_key(key) for key in _texts(file, "owners")],
        issued_at_ms=_get(file, "issued_at_ms", int, 0),
    )
    signatures = {}
    for entry in _get(file, "signatures", list, []):
        if not isinstance(entry, dict) or set(entry) != {"governor", "signature"}:
            raise UsageError("a signature must be a JSON object with governor and signature")
        key = parse_public_key(_get(entry, "governor", str, ""))
        if key in signatures:
            raise UsageError(f"{keys.peer_id_of(key)} has two signatures")
        raw = base64.b64decode(_get(entry, "signature", str, ""), validate=True)
        signatures[key] = records_pb2.Signature(public_key=key, signature=raw)
    return records_pb2.SignedService(
        payload=payload, signatures=[signatures[key] for key in sorted(signatures)]
    )


def _texts(file: dict[str, Any], field: str) -> Sequence[str]:
    entries = _get(file, field, list, [])
    if not all(isinstance(entry, str) for entry in entries):
        raise UsageError(f"{field!r} must be a list of strings")
    return entries


def _get(file: dict[str, Any], field: str, kind: type[T], default: T) -> T:
    value = file.get(field, default)
    if not isinstance(value, kind) or isinstance(value, bool):
        raise UsageError(f"{field!r} must be {_WORDS[kind]}")
    if isinstance(value, int) and not 0 <= value <= core.VERSION_MAX:
        raise UsageError(f"{field!r} is out of range")
    return value


_WORDS: dict[type, str] = {str: "a string", int: "an integer", list: "a list"}
