"""Training callbacks, and the built-in ones: CSV and TensorBoard logs, and a notebook bar."""

from __future__ import annotations

import csv
import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from p2pnet.base.installation import needs_package
from p2pnet.errors import UsageError, file_errors

SHOWN_EVERY_S = 0.2  # in notebooks


class Callback:
    """Receives the events of a training run. Override what you need; methods may be `async`.

    Attributes:
        steps_done: the number of steps of the run so far. For training in rounds, one call of
            `on_step` covers many steps.
    """

    steps_done = 0

    def on_begin(self, steps: int | None, done: int) -> object:
        """The run starts, or resumes after `done` steps. `steps` is the total; None if unknown."""

    def on_step(self, step: int, loss: float) -> object:
        """A step of the network is decided."""

    def on_progress(self, done: float, tokens: float) -> object:
        """`done` steps of the run are computed, counting those of an unfinished round.

        For a language model with a `max_length`, `tokens` are those since `on_begin`; otherwise 0.
        """

    def on_estimate(self, seconds_left: float | None) -> object:
        """The orchestrator's estimate for a job, or None. Not called if this program feeds it."""

    def on_rollouts(self, row: Mapping[str, Any]) -> object:
        """A round of GRPO is over: step, reward, reply_length, without_signal, cut_off."""

    def on_validation(self, score: Mapping[str, Any]) -> object:
        """The network was evaluated on the validation data: step, loss, accuracy (or None)."""

    def on_epoch(self, row: dict[str, Any]) -> object:
        """An epoch is over; see `AsyncNetwork.train`. Returning False stops the run."""

    def on_end(self) -> object:
        """The run is over, or has failed."""


class FunctionCallback(Callback):
    """Adapts the `on_step` and `on_epoch` functions of `train` to a callback."""

    def __init__(
        self,
        on_step: Callable[[int, float], object] | None = None,
        on_epoch: Callable[[dict[str, Any]], object] | None = None,
    ) -> None:
        self._on_step, self._on_epoch = on_step, on_epoch

    def on_step(self, step: int, loss: float) -> object:
        return self._on_step and self._on_step(step, loss)

    def on_epoch(self, row: dict[str, Any]) -> object:
        return self._on_epoch and self._on_epoch(row)


async def run_callbacks(returned: Iterable[object]) -> bool:
    """Awaits the callbacks' results in order. Returns whether one of them stops the run."""
    results = [await result if isinstance(result, Awaitable) else result for result in returned]
    return any(result is False for result in results)


async def report_step(callbacks: Sequence[Callback], done: int, step: int, loss: float) -> None:
    """Calls `on_step` for the network's `step`, after which `done` steps of the run are done."""
    for callback in callbacks:
        callback.steps_done = done
    await run_callbacks(callback.on_step(step, loss) for callback in callbacks)


COLUMNS = ("step", "epoch", "loss", "accuracy", "val_loss", "val_accuracy", "samples_per_s")


class CsvLogger(Callback):
    """Appends a row to a .csv file for each epoch and each validation."""

    def __init__(self, path: Path) -> None:
        with file_errors(f"{path} cannot be written"):
            self._file = path.open("a", newline="", encoding="utf-8")
        self._lines = csv.DictWriter(self._file, COLUMNS, extrasaction="ignore")
        if not self._file.tell():
            self._lines.writeheader()
        self._step = 0

    def on_step(self, step: int, loss: float) -> None:
        self._step = step

    def on_validation(self, score: Mapping[str, Any]) -> None:
        metrics = {"val_loss": score["loss"], "val_accuracy": score["accuracy"]}
        self._write({"step": score["step"], **metrics})

    def on_epoch(self, row: dict[str, Any]) -> None:
        self._write(
            {"step": self._step, **{k: value for k, value in row.items() if k[:4] != "val_"}}
        )

    def on_end(self) -> None:
        self._file.close()

    def _write(self, row: Mapping[str, Any]) -> None:
        self._lines.writerow(row)
        self._file.flush()  # so that readers see the last epoch during the run


class TensorBoardLogger(Callback):
    """Writes events for TensorBoard into a directory."""

    def __init__(self, directory: Path) -> None:
        what = f"logging to {directory} for TensorBoard"
        with needs_package(what, "tensorboardX", alternative="log to a .csv file"):
            writer = import_module("tensorboardX").SummaryWriter
        with file_errors(f"{directory} cannot be written"):
            self._writer = writer(str(directory))
        self._step = 0

    def on_step(self, step: int, loss: float) -> None:
        self._step = step
        self._write("train/loss", loss, step)

    def on_rollouts(self, row: Mapping[str, Any]) -> None:
        for what in ("reward", "reply_length", "without_signal", "cut_off"):
            self._write(f"train/{what}", row[what], row["step"])

    def on_validation(self, score: Mapping[str, Any]) -> None:
        for what in ("loss", "accuracy"):
            self._write(f"validation/{what}", score[what], score["step"])

    def on_epoch(self, row: dict[str, Any]) -> None:
        for what in ("accuracy", "samples_per_s", "epoch"):
            self._write(f"train/{what}", row[what], self._step)

    def on_end(self) -> None:
        self._writer.close()

    def _write(self, name: str, value: float | None, step: int) -> None:
        if value is not None:
            self._writer.add_scalar(name, value, step)


def log_to(path: str | Path) -> Callback:
    """Returns a logger: for a .csv file, or for a directory of TensorBoard events.

    Raises:
        UsageError: the path is neither, or a package is missing.
        ResourceError: it cannot be written.
    """
    path = Path(path)
    if path.suffix.lower() == ".csv":
        return CsvLogger(path)
    if path.suffix and not path.is_dir():
        raise UsageError(f"{path}: a log is a .csv file, or a directory for TensorBoard")
    return TensorBoardLogger(path)


class NotebookBar(Callback):
    """A progress bar below a notebook's cell, and a line for each epoch."""

    def __init__(self) -> None:
        self._display: Any = import_module("IPython.display")
        self._bar: Any = None
        self._text: Any = None
        self._history = ""
        self._shown_at = -math.inf

    def on_begin(self, steps: int | None, done: int) -> None:
        display = self._display
        if steps:
            self._bar = display.ProgressBar(steps)
            self._bar.display()
        self.steps_done = done
        self._text = display.display(display.Pretty("training"), display_id=True)

    def on_step(self, step: int, loss: float) -> None:
        if time.monotonic() > self._shown_at + SHOWN_EVERY_S:
            self._show(f"step {step}: loss {loss:.4f}")

    def on_validation(self, score: Mapping[str, Any]) -> None:
        self._history += f"{score_line(score)}\n"

    def on_epoch(self, row: dict[str, Any]) -> None:
        self._history += f"{epoch_line(row)}\n"
        self._show("")

    def _show(self, line: str) -> None:
        self._shown_at = time.monotonic()
        if self._bar is not None:
            self._bar.progress = self.steps_done
        self._text.update(self._display.Pretty(self._history + line))


def in_notebook() -> bool:
    """Whether this program runs in a Jupyter notebook."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    return type(shell).__name__ == "ZMQInteractiveShell"


def all_callbacks(
    callbacks: Sequence[Callback], log: str | Path | None, progress: bool | None
) -> list[Callback]:
    """Adds the callbacks for `train`'s `log` and `progress` options. Raises as `log_to`."""
    found = [*callbacks, *([log_to(log)] if log else [])]
    if in_notebook() if progress is None else progress:
        found.append(NotebookBar())
    return found


def epoch_line(row: Mapping[str, Any], accuracy_name: str = "accuracy") -> str:
    """Formats an epoch's metrics as one line."""
    # A job's first step is not timed, and may be a whole epoch.
    rate = row["samples_per_s"]
    speed = "" if rate is None else f", {rate:.{2 * (rate < 1)}f} samples/s"
    if row.get("tokens_per_s"):
        speed = f", {format_rate(row['tokens_per_s'])} tokens/s"
    return f"epoch {row['epoch']}: {_figures(row, accuracy_name)}{speed}"


def format_rate(rate: float) -> str:
    """Formats a rate, with a decimal if it is small."""
    return f"{rate:,.{int(rate < 10)}f}"


def score_line(score: Mapping[str, Any], accuracy_name: str = "accuracy") -> str:
    """Formats a validation score as one line."""
    return f"validation after step {score['step']}: {_figures(score, accuracy_name)}"


def _figures(row: Mapping[str, Any], accuracy_name: str) -> str:
    name = "reward" if "reward" in row else "loss"
    accuracy = "" if row["accuracy"] is None else f", {accuracy_name} {row['accuracy']:.4f}"
    return f"{name} {row[name]:.4f}{accuracy}"


def rollouts_line(row: Mapping[str, Any]) -> str:
    """Formats the figures of a round's rollouts as one line."""
    return (
        f"step {row['step']}: reward {row['reward']:.3f}, "
        f"{row['reply_length']:.1f} tokens a reply, {row['cut_off']:.0%} cut off, "
        f"{row['without_signal']:.0%} of groups without signal"
    )
