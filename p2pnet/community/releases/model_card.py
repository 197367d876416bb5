"""Renders the model card of an exported directory, for the Hugging Face Hub. Sans-I/O.

The format is Markdown after YAML metadata: huggingface.co/docs/hub/model-cards. Whatever a member
may have written goes into a code span, where it can become neither markup nor a link.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from p2pnet.base.keys import short
from p2pnet.base.text import counted, printable
from p2pnet.language.export.base_model import is_hub_id
from p2pnet.language.export.licenses import HUB_LICENSES
from p2pnet.language.export.provenance import Provenance
from p2pnet.training.quality.comparison_text import share_text

CARD_CONTRIBUTORS_MAX = 200
_HUB_DATASET = re.compile(r"hf://datasets/([\w.-]+/[\w.-]+)", re.ASCII)

Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class TrainingSummary:
    """What a network's log says about the training of one commit.

    Attributes:
        settings, jobs: the network's settings and those of each job, by their names in the card.
        data, contributors: as in `p2pnet releases --json`; data also has `source` and `license`.
        is_data_complete: False if a job had more sources than the log names.
        scores: on the validation data, by metric.
        verification: in full sentences.
        comparison: of a release's replies with its predecessor's; may be empty.
        held_out: for a task, that comparison's counts of right whole replies.
    """

    step: int
    settings: Row
    jobs: Sequence[Row]
    data: Sequence[Row]
    is_data_complete: bool
    scores: Mapping[str, float]
    contributors: Sequence[Row]
    verification: str
    comparison: str = ""
    held_out: Row | None = None


@dataclass(frozen=True, slots=True)
class ModelCard:
    """The facts in a card.

    Attributes:
        adapter_of: the model to load an adapter onto; empty if the directory has a whole model.
        model_digest: as `p2pnet export` prints it.
        charter, release_digest: of a release; otherwise empty.
    """

    name: str
    provenance: Provenance
    generates_text: bool
    model_digest: str
    adapter_of: str = ""
    charter: str = ""
    release_digest: str = ""
    training: TrainingSummary | None = None

    def text(self) -> str:
        """The contents of README.md."""
        blocks = [f"# {_code(self.name)}", *self._introduction()]
        if self.provenance.conditions:
            blocks += self._license_section()
        if self.training is None:
            blocks += ["## Training", "No record of any training was found for this network."]
        else:
            blocks += _training_sections(self.training)
        blocks += ["## Digest", *self._digests()]
        metadata = yaml.safe_dump(self._metadata(), sort_keys=False)
        return f"---\n{metadata}---\n\n" + "\n\n".join(blocks) + "\n"

    def _metadata(self) -> dict[str, Any]:
        task = "text-generation" if self.generates_text else "feature-extraction"
        metadata: dict[str, Any] = {
            "library_name": "peft" if self.adapter_of else "transformers",
            "pipeline_tag": task,
            "tags": ["p2pnet"],
            **_license_metadata(self.provenance),
        }
        if is_hub_id(base := self.provenance.base_model):  # the Hub refuses any other name
            metadata["base_model"] = base
            metadata["base_model_relation"] = "adapter" if self.adapter_of == base else "finetune"
        if self.training is None:
            return metadata
        matches = (_HUB_DATASET.match(row["source"] or "") for row in self.training.data)
        if on_hub := sorted({match[1] for match in matches if match}):
            metadata["datasets"] = on_hub
        results = []
        if counts := self.training.held_out:
            share = {"exact_match": counts["after"] / counts["asked"]}
            results.append(_result(task, "Held-out rows of the release's comparison", share))
        if scores := self.training.scores:
            results.append(_result(task, "Validation data of the training job", scores))
        if results:
            metadata["model-index"] = [{"name": self.name, "results": results}]
        return metadata

    def _introduction(self) -> Iterator[str]:
        if (terms := self.provenance.terms) and terms.attribution:
            yield f"**{terms.attribution}**"
        what = f"a LoRA adapter for {_code(self.adapter_of)}" if self.adapter_of else "a model"
        yield f"This is {what}, exported from p2pnet, which trains models on volunteers' machines."
        base = self.provenance.base_model
        yield (
            f"- Base model: {_code(base) if base else 'none is recorded'}\n"
            f"- Licence{' of the base model' if base else ''}: "
            f"{_code(self.provenance.license_shown)}"
        )

    def _license_section(self) -> Iterator[str]:
        terms, files = self.provenance.terms, self.provenance.license_files
        yield "## Licence"
        yield "These files are modified from the base model's, by conversion and by any training."
        if terms:
            yield f"Whoever {terms.binds} them must {terms.duties}."
        if files:
            yield f"The base model's conditions are in {', '.join(map(_code, files))}."

    def _digests(self) -> Iterator[str]:
        yield f"The SHA-256 of the weights, before any conversion, is `{self.model_digest}`."
        if self.release_digest:
            yield (
                f"The governors of the charter `{self.charter}` signed this release with the "
                f"digest {_code(self.release_digest)}. Members can compare these files with it by "
                "`p2pnet charter verify`, which does not cover this card."
            )


def _result(task: str, data: str, scores: Mapping[str, float]) -> dict[str, Any]:
    return {
        "task": {"type": task},
        "dataset": {"type": "validation", "name": data},
        "metrics": [{"type": name, "value": value} for name, value in scores.items()],
    }


def _license_metadata(provenance: Provenance) -> dict[str, str]:
    """The Hub refuses a card whose licence is not in its list, or whose name has another form."""
    identifier, name = provenance.license.lower() or "unknown", provenance.license_name
    if identifier not in HUB_LICENSES:
        identifier, name = "other", name or identifier
    metadata = {"license": identifier}
    if name := re.sub(r"[^a-z0-9.]+", "-", name.lower()).strip("-"):
        metadata["license_name"] = name
    if identifier == "other" or provenance.license_link:
        link = provenance.license_url or provenance.license_file
        metadata |= {"license_link": link} if link else {}
    return metadata


def _training_sections(training: TrainingSummary) -> Iterator[str]:
    yield "## Training data"
    yield "\n".join(map(_dataset_line, training.data)) or "The log names no dataset."
    if not training.is_data_complete:
        yield "There were more datasets than the log names."

    yield "## Settings"
    yield f"These are the weights after step {training.step:,}."
    jobs = (f"- Job: {_settings_line(job)}" for job in training.jobs)
    yield "\n".join([f"- Network: {_settings_line(training.settings)}", *jobs])

    yield "## Scores"
    yield "\n".join(_score_lines(training)) or "These weights were not validated."
    if training.held_out:
        yield f"Before the release, a governor compared its replies: {_code(training.comparison)}"
    elif training.comparison:
        yield (
            "Before the release, a governor compared its replies on training examples and on "
            f"model-labelled ordinary questions: {_code(training.comparison)}"
        )

    yield "## Contributors"
    listed = training.contributors[:CARD_CONTRIBUTORS_MAX]
    yield "\n".join(map(_contributor_line, listed)) or "Nobody is credited."
    if others := len(training.contributors) - len(listed):
        yield f"And {others:,} more."

    yield "## Verification"
    yield training.verification


def _score_lines(training: TrainingSummary) -> Iterator[str]:
    if counts := training.held_out:
        rows = counted(counts["asked"], "held-out row")
        yield f"- Whole replies that are right, on {rows}: {share_text(counts)}"
    is_per_token = not (training.jobs and training.jobs[-1].get("objective"))
    for name, value in training.scores.items():
        unit = " (per token)" if name == "accuracy" and is_per_token else ""
        yield f"- Validation {name}: {value:.4f}{unit}"


def _dataset_line(row: Row) -> str:
    names = " ".join(_code(name) for name in (row["name"], row["id"]) if name)
    return f"- {names}, licence {_code(row['license'] or 'unknown')}"


def _settings_line(settings: Row) -> str:
    return ", ".join(f"{name} {_code(str(value))}" for name, value in settings.items())


def _contributor_line(row: Row) -> str:
    names = " ".join(_code(name) for name in (row["name"], short(row["peer_id"])) if name)
    work = counted(row["samples"], "sample") if row["samples"] else counted(row["steps"], "step")
    verified = f", and verified {counted(row['replays'], 'update')}" if row["replays"] else ""
    return f"- {names} trained {work}{verified}"


def _code(text: str) -> str:
    """A code span, which only a backtick or the end of a paragraph could end."""
    return "`" + printable(text).replace("`", "'") + "`"
