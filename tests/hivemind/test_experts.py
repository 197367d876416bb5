"""Names of networks and parts map to distinct, valid hivemind uids."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.hivemind.experts.uids import uid_of, uids_of

# As in hivemind 1.1.12, moe/expert_uid.py.
HIVEMINDS = re.compile("^(([^.])+)([.](?:[0]|([1-9]([0-9]*))))+$")

# As in p2pnet.graph.settings.
NAMES = st.from_regex(r"[A-Za-z0-9_-][A-Za-z0-9_.-]{0,63}", fullmatch=True)


@pytest.mark.parametrize(
    ("path", "uid"),
    [
        ("mlp", "mlp.0"),
        ("ffn.0.3", "ffn.0.3"),
        ("my.net", "my/net.0"),
        ("my.net.7", "my/net.7"),
        ("7", "7.0"),
        ("mlp/layers.0.fc", "mlp/layers/0/fc.0"),
        ("mlp/expert.3.7", "mlp/expert.3.7"),
        ("mlp/0", "mlp/0.0"),
        ("mlp/fc.01", "mlp/fc/01.0"),
        ("mlp/fc.99999999999999999999", "mlp/fc/99999999999999999999.0"),
        ("ffn.0.3/fc", "ffn/0/3/fc.0"),
    ],
)
def test_a_name_as_a_uid(path: str, uid: str) -> None:
    assert uid_of(path) == uid
    assert HIVEMINDS.match(uid)


def test_a_duplicate_uid_gets_another_zero() -> None:
    assert uids_of("mlp", ["x", "x.0", "x.0.0"]) == {
        "": "mlp.0",
        "x": "mlp/x.0",
        "x.0": "mlp/x.0.0",
        "x.0.0": "mlp/x.0.0.0",
    }
    assert uids_of("ffn", [], taken=["ffn.0"]) == {"": "ffn.0.0"}


@examples(100, as_written=1000)
@given(network=NAMES, parts=st.lists(NAMES, unique=True, max_size=8), others=st.lists(NAMES))
@pytest.mark.medium
def test_every_part_has_a_uid_of_its_own(network: str, parts: list[str], others: list[str]) -> None:
    taken = [uid_of(name) for name in others]
    uids = uids_of(network, parts, taken)
    assert list(uids) == ["", *parts]
    assert all(HIVEMINDS.match(uid) for uid in uids.values())
    assert len({*uids.values(), *taken}) == len(uids) + len({*taken})
    assert uids == uids_of(network, parts, taken)
