"""The structure of the package and its tests, as far as import-linter does not check it."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

import p2pnet
from p2pnet import wiring

TESTS = Path(__file__).parent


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


def test_every_hook_loads_the_implementation_that_mypy_has_checked() -> None:
    from hook_types import IMPLEMENTATIONS

    assert dict(IMPLEMENTATIONS) == {name: wiring.Hook(name).load() for name in wiring.HOOKS}


def _conditions(tree: ast.AST) -> Iterator[ast.expr]:
    """The expressions that are used as truth values, or compared with 0."""
    for node in ast.walk(tree):
        match node:
            case ast.If(test) | ast.IfExp(test) | ast.While(test) | ast.Assert(test):
                yield test
            case ast.UnaryOp(ast.Not(), value) | ast.Call(ast.Name("bool"), [value]):
                yield value
            case ast.Compare(value, _, [ast.Constant(0)]):
                yield value
            case ast.BoolOp(values=values) | ast.comprehension(ifs=values):
                yield from values


def test_max_length_selects_packed_training_in_one_place() -> None:
    """Other code asks `mode_of` or `batching_of`, or failing that `is_packed`."""
    package = Path(p2pnet.__file__).parent
    found = Counter(
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if ".max_length" in (source := path.read_text(encoding="utf-8"))
        for each in _conditions(ast.parse(source))
        if isinstance(each, ast.Attribute) and each.attr == "max_length"
    )
    assert found == {
        "graph/settings.py": 1,  # `is_packed`
        "graph/spec.py": 1,  # a spec's key, before there are settings
        "training/data/training_data.py": 2,  # the option of `TrainingData`
    }


def test_nothing_imports_a_test_module() -> None:
    """Otherwise a change to one file's tests can break another's."""
    statement = re.compile(r"^ *(?:from|import) (?:tests\.[\w.]*\b)?(test_\w+)", re.MULTILINE)
    found = [
        f"{path.relative_to(TESTS)} imports {module}"
        for path in TESTS.rglob("*.py")
        for module in statement.findall(path.read_text(encoding="utf-8"))
    ]
    assert not found, "move what these files share to tests/support"


def test_support_modules_have_unique_names() -> None:
    """Tests import them without their folder, so one would hide the other."""
    names = Counter(path.name for path in TESTS.rglob("*.py"))
    assert not [path for path in (TESTS / "support").rglob("*.py") if names[path.name] > 1]
