"""Signed records as releases up to 0.6 wrote them open with today's fields, and keep their ids."""

from __future__ import annotations

import base64
from copy import deepcopy
from datetime import UTC, datetime

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.client.datasets import content_json
from p2pnet.community.releases.stored_comparisons import comparison_json
from p2pnet.data import token_shards
from p2pnet.data.token_samples import write_samples
from p2pnet.errors import MalformedError
from p2pnet.language.data.sources import ProgramRecords, StoredRecords
from p2pnet.records.charter import content_of
from p2pnet.records.dataset_sources import has_source
from p2pnet.records.datasets import OpenDataset, open_dataset, sign_dataset
from p2pnet.records.manifest import open_manifest, pin_of
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.records_pb2 import Column, Dataset, Manifest, Pin

OWNER = KeyPair.from_seed(bytes(32))
ID = "ab" * 16
ARRAYS, TOKENS, RECORDS, TEXT = ([3], []), ([0], [0]), ([4096], []), ([], [])
COUNTS = "tokens=70 trained=12 longest=34 top=287"
TOTALS = {"tokenizer": "50d5", "count": 70, "trained": 12, "longest": 34, "top": 287}
CHAT = "examples saved in chats"
# From a trusted node's disk, written by 0.6.0.
STORED_COMPARISON = base64.b64decode(
    "CpwCCiBgNZ354XJ/8yso5o3t+YUHADwLH+mAfjRqMz9vtJ84oxIuY29tcGFyaXNvbi1vZi0wYzE2NDM5NjFjNzdm"
    "ZmNhZTM5ZmVhNTZkMGNjMGJjOBgBIAEqIP9wHoL6oy0rwIJQoR/PxNrTECzs7GrLZ9mtQ/YlQARAMHo6BwoFaW50"
    "NjQ6BwoFaW50NjRChgFjb21wYXJpc29uOjEgeyJhZ2FpbnN0IjogInRpbnkiLCAiZHJpZnQiOiAwLjA3NSwgIndv"
    "cnNlIjogW10sICJuZXciOiBbMzIsIDAsIDAsIDBdLCAiZWFybGllciI6IFswLCAwLCAwLCAwXSwgIm9yZGluYXJ5"
    "IjogWzgsIDAsIDAsIDBdfUiozu2srjQSIGA1nfnhcn/zKyjmje35hQcAPAsf6YB+NGozP2+0nzijGkCYxE+YHpbU"
    "OLvMYYZ0u58RdcxK3fsH7352hZ8DI3n7a+6I8jWIc6ylTzoioFk6MjAe4i1KZMKxLAJy0q0LoNIP"
)


def descriptor(shapes: tuple[list[int], ...] = ARRAYS, **fields: object) -> Dataset:
    columns = [Column(dtype="uint8", shape=shape) for shape in shapes]
    return Dataset(
        owner=OWNER.public_key, samples=1, shard_samples=1, shards=[bytes(32)], columns=columns,
        **fields,
    )  # fmt: skip


def earlier(source: str, shapes: tuple[list[int], ...] = ARRAYS, name: str = "") -> OpenDataset:
    payload = descriptor(shapes, name=name, earlier_source=source).SerializeToString()
    dataset = open_dataset(OWNER.sign(keys.DATASET_DESCRIPTOR, payload))
    assert (dataset.dataset_id, dataset.signed.payload) == (
        keys.sha256(payload)[:16].hex(),
        payload,
    )
    return dataset


def origin(reference: str) -> dict[str, object]:
    return {"sources": [{"reference": reference}]}


def named(name: str, selection: str = "") -> dict[str, object]:
    return {"sources": [{"reference": name + selection, "name": name}]}


@pytest.mark.parametrize(
    ("source", "shapes", "name", "fields"),
    [
        ("", ARRAYS, "", {}),
        ("digits:test", ARRAYS, "kept", named("digits:test")),
        ("a.csv#label=b#license=mit", ARRAYS, "", named("a.csv", "#label=b") | {"license": "mit"}),
        ("a.csv", ARRAYS, "upload-a-123456", named("a.csv") | {"is_from_page": True}),
        (
            f"tokens/1 tokenizer=50d5 {COUNTS} originals:5 + mem://{ID}#weight=2 + b[:9]",
            TOKENS,
            "",
            {
                "tokens": TOTALS | {"originals": 5},
                "sources": [
                    {"reference": f"mem://{ID}#weight=2", "dataset_id": ID},
                    {"reference": "b[:9]", "name": "b"},
                ],
            },
        ),
        (
            f"tokens/1 tokenizer=50d5_dpo {COUNTS} pairs.jsonl",
            TOKENS,
            "",
            {"tokens": TOTALS | {"objective": "dpo"}} | named("pairs.jsonl"),
        ),
        (
            "records/1 count=3 a + b.csv#license=cc0-1.0",
            RECORDS,
            "facts",
            {"records": {"count": 3}, "license": "cc0-1.0"} | origin("a + b.csv"),
        ),
        (
            f"records/1 count=2 excerpt:{OWNER.peer_id} + {ID} + {CHAT}",
            RECORDS,
            "chat-part-393f",
            origin(CHAT)
            | {
                "records": {
                    "count": 2,
                    "are_chat_examples": True,
                    "excerpt_of": {"author": OWNER.peer_id, "dataset_id": ID},
                }
            },
        ),
        ("documents/1 count=2 text:notes", TEXT, "notes", {"documents": 2} | origin("text:notes")),
        ("tokenizer", ARRAYS, f"tokenizer-{ID[:16]}", {"is_tokenizer": True} | origin("tokenizer")),
        ("adapter", ARRAYS, f"adapter-{ID[:16]}", {"is_adapter": True} | origin("adapter")),
        ("names", ARRAYS, f"names-of-{ID}", {"names_of": ID} | origin("names")),
        ("left-out:1", ARRAYS, "left-out-examples-b461a3", {"is_left_out_list": True}),
        # Files whose names only look like such facts
        ("tokenizer", ARRAYS, "private", named("tokenizer")),
        ("records/1 count=3 a", ARRAYS, "", named("records/1 count=3 a")),
        ("comparison:1 {}", ARRAYS, f"comparison-of-{ID}", named("comparison:1 {}")),
    ],
)
def test_facts_move_to_their_fields(
    source: str, shapes: tuple[list[int], ...], name: str, fields: dict[str, object]
) -> None:
    about = earlier(source, shapes, name).about
    assert about == descriptor(shapes, name=name, **fields)
    assert sign_dataset(OWNER, deepcopy(about)).about == about  # as in a handover


def test_stored_comparison_still_shows() -> None:
    dataset = open_dataset(Signed.FromString(STORED_COMPARISON))
    assert dataset.dataset_id == "cc3ab34afe8beb94ac00e4300506d596"
    assert dataset.about.comparison.model_digest == "0c1643961c77ffcae39fea56d0cc0bc8"
    assert comparison_json(dataset.about.comparison)["text"] == (
        "Against tiny: right on 0 of 32 new examples (0 before), 0 of 8 ordinary questions "
        "(0 before); drift 0.07"
    )


@pytest.mark.parametrize(
    ("fields", "is_shown"),
    [
        ('"drift": null, "worse": ["held_out"], "held_out": [9, 5, 1, 4]', True),
        ('"drift": null, "worse": [], "held_out": [9, 9, 1, 0]', False),
        ('"drift": null, "worse": ["drift"]', False),
        ('"drift": NaN, "worse": []', False),
    ],
)
def test_only_a_sensible_comparison_is_shown(fields: str, is_shown: bool) -> None:
    dataset = earlier(f'comparison:1 {{"against": "a", {fields}}}', name=f"comparison-of-{ID}")
    assert dataset.about.comparison.against == "a"
    assert (comparison_json(dataset.about.comparison) is not None) == is_shown


def test_source_that_was_cut_off_says_so() -> None:
    original = earlier("", name="facts")
    about = earlier(" + ".join([f"mem://{original.dataset_id}"] * 20)[:512]).about
    assert about.has_more_sources
    assert has_source(about, original, by_name=False)
    assert [source.dataset_id for source in about.sources] == [original.dataset_id] * 12


@given(
    st.sampled_from(["", "tokens/1 ", "records/1 count=", "documents/1 count=", "comparison:1 "]),
    st.text(st.sampled_from('9 +#[]{}":,a'), max_size=60),
    st.sampled_from([TOKENS, RECORDS, TEXT]),
)
def test_conversion_never_fails(start: str, rest: str, shapes: tuple[list[int], ...]) -> None:
    assert not earlier(start + rest, shapes, f"comparison-of-{ID}").about.earlier_source


@pytest.mark.parametrize(
    "fields",
    [
        {"records": {"count": 1}},  # with the columns of arrays
        {"license": "two words"},
        {"names_of": "no id"},
        {"sources": [{"dataset_id": "no id"}]},
    ],
)
def test_invalid_typed_facts_are_refused(fields: dict[str, object]) -> None:
    with pytest.raises(MalformedError):
        sign_dataset(OWNER, descriptor(**fields))


@pytest.mark.parametrize(
    "origin", [b'"file": "saved 2026-01-02T030405+0000"', b'"file": "a", "saved_ms": 1767323045000']
)
def test_contributed_example_keeps_the_time_when_it_was_saved(origin: bytes) -> None:
    shard = np.frombuffer(b'{%b, "unit": "line"}\n[1,{"text": "a"}]\n' % origin, np.uint8)
    [row] = StoredRecords(earlier(f"records/1 count=1 {CHAT}", RECORDS), shard).rows()
    assert row.saved == datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def test_equal_samples_have_the_digests_that_they_had_in_0_6() -> None:
    """Charters and resumed runs recognize data by its shards, since each upload has a new id."""
    tokens = token_shards.describe(write_samples([([1, 2, 3], None)], 4))
    assert tokens.shards[0].hex().startswith("6cc8d21b46bf04c8")
    records = content_json(*ProgramRecords([{"text": "a"}]).stored())
    assert records["digest"].startswith("1b7cbc446fd09ae2")


def manifest(**fields: object) -> Manifest:
    payload = Manifest(owner=OWNER.public_key, name="a", spec_digest=b"g" * 32, **fields)
    return open_manifest(OWNER.sign(keys.MANIFEST, payload.SerializeToString()))


def test_release_with_its_pin_in_the_nonce_is_the_same_release_after_a_handover() -> None:
    stored = manifest(nonce=b"s" * 32 + b"\xab" * 32)
    assert pin_of(stored) == Pin(states_digest=b"s" * 32, model_digest="ab" * 32)
    signed_by_governors = keys.sha256(stored.spec_digest + stored.nonce)
    assert content_of(stored) == content_of(manifest(pin=pin_of(stored))) == signed_by_governors
    assert pin_of(manifest(nonce=bytes(16))) is None


@pytest.mark.parametrize(("states_bytes", "digest"), [(31, "ab" * 32), (32, "AB" * 32), (32, "")])
def test_invalid_pin_is_refused(states_bytes: int, digest: str) -> None:
    with pytest.raises(MalformedError, match="pin"):
        manifest(pin=Pin(states_digest=bytes(states_bytes), model_digest=digest))
