"""The package's structure, as far as import-linter does not check it."""

from __future__ import annotations

from graphlib import TopologicalSorter

import grimp
import pytest

from p2pnet import wiring
from p2pnet.errors import UsageError


def test_modules_have_no_import_cycles() -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    graph = grimp.build_graph("p2pnet", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError, which names the modules


@pytest.mark.parametrize("kind", wiring.TABLE)
def test_every_wired_implementation_exists(kind: str) -> None:
    slot = wiring.Slot[object](kind)
    assert list(slot) == list(wiring.TABLE[kind])
    assert None not in slot.values()


def test_missing_feature_is_left_out_and_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    row = {"here": "p2pnet.errors:UsageError", "gone": "p2pnet.features.deleted.module:Thing"}
    monkeypatch.setattr(wiring, "TABLE", {"example": row})
    slot = wiring.Slot[object]("example")
    assert dict(slot) == {"here": UsageError}
    with pytest.raises(UsageError, match=r"needs the package p2pnet\.features\.deleted"):
        slot["gone"]
