"""The released spellings of `p2pnet import`'s options still work, but are not listed."""

import pytest
from click.testing import CliRunner

from p2pnet.cli.language.import_model import import_model


@pytest.mark.parametrize(
    ("flag", "alias", "parameter"),
    [("--draft-model", "--guesser", "draft_model"), ("--base-model", "--adapts", "base_model")],
)
def test_alias_sets_the_same_parameter_and_is_hidden(flag: str, alias: str, parameter: str) -> None:
    for spelling in (flag, alias):
        context = import_model.make_context("import", ["path", "--name", "lm", spelling, "small"])
        assert context.params[parameter] == "small"
    listed = CliRunner().invoke(import_model, ["--help"]).output
    assert flag in listed
    assert alias not in listed
