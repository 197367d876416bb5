"""`p2pnet audit`: replays training on this machine to verify commits."""

from __future__ import annotations

from collections.abc import Iterator
from math import isfinite
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.units import parse_step_range
from p2pnet.cli.options import Command, CommonOptions, Integer, Parsed, client_options
from p2pnet.cli.training import training_options

if TYPE_CHECKING:
    from p2pnet.training.audit.audited_run import Audit


@click.command(cls=Command, example="audit digits --data digits:train")
@click.argument("name")
@training_options
@click.option(
    "--began-after", type=Integer(), default=0, show_default=True, metavar="STEP",
    help="The network's step when the audited run began.",
)  # fmt: skip
@click.option(
    "--commits", type=Parsed("commits", parse_step_range), metavar="A:B",
    show_default="the last two",
    help="The range of steps to replay, such as 0:200. Unless it starts at 0, the states of its "
    "first step must still exist: `p2pnet revert --list` shows which do.",
)  # fmt: skip
@client_options
def audit(
    name: str, refs: tuple[str, ...], max_length: int | None, common: CommonOptions, **options: Any
) -> None:
    """Verify commits by replaying their steps on this machine.

    Pass the options that `train` had. Finds the first wrong commit, and exits with 1 if there is
    one. Commits that were trained by the rules of an earlier release cannot be replayed: it then
    names the release that can, and exits with 2.

    \b
    JSON:
    after_step, step: the last correct commit, and the first wrong one
    verdict: same (bit-identical), rounding (different kinds of machine), different,
        or unclear (the states that would decide it are gone)
    differences: for each VNode that differs, the largest difference relative to the
        tensor's largest value; null if no peer has its state
    wrong_steps: the first and last step of the range with the first wrong step
    vnode, host: in a verified network, the first to sign a wrong result. Otherwise the
        VNode is only known if a commit's last step is wrong: then its host is faulty,
        or that of the next VNode
    why: why the result is imprecise, or that the network was trained on other batches
    """
    from p2pnet.inspection.describe import fields
    from p2pnet.training.data.training_data import TrainingData

    data = TrainingData(refs, max_length=max_length)
    with common.connect() as client:
        found = client.network(name).audit(data, **options)
    row = {
        **fields(found, "after_step step verdict wrong_steps"),
        "differences": dict(found.differences),
        **{name: value or None for name, value in fields(found, "vnode host why").items()},
    }
    lines = [f"Steps {found.after_step + 1} to {found.step}: {_VERDICTS[found.verdict]}."]
    if found.verdict == "different":
        lines += _wrong_text(found)
    elif found.why:
        lines += [f"{found.why.capitalize()}."]
    common.print(row, lines)
    if found.verdict == "different":
        raise click.exceptions.Exit(1)


def _wrong_text(found: Audit) -> Iterator[str]:
    # the largest is usually the origin
    by_size = sorted(found.differences.items(), key=lambda entry: -entry[1])
    for vnode, apart in by_size:
        size = f"off by up to {apart:.1%} of its largest value"
        yield f"    {vnode}: {size if isfinite(apart) else 'not the same'}"
    first, last = found.wrong_steps or (found.after_step + 1, found.step)
    steps = f"step {first}" if first == last else f"one of the steps {first} to {last}"
    where = f" with {found.vnode}" if found.vnode else ""
    host = f" on {found.host}, which has signed it" if found.host else ""
    yield f"It began in {steps}{where}{host}{f': {found.why}' if found.why else ''}."


_VERDICTS = {
    "same": "the same result, to the bit",
    "rounding": "the same result, except for rounding, as between machines of different kinds",
    "different": "the committed result differs from what these batches give",
    "unclear": "the bits differ, but no peer still has the states that would show whether that "
    "is only rounding: choose a shorter range",
}
