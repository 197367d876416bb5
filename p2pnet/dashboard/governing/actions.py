"""The actions behind the dashboard's buttons. Each has a command, and makes that command's call.

`forms.js` has a form for each, whose fields are the attributes here.
"""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BaseModel, ConfigDict, Field, NonNegativeInt, field_validator

from p2pnet.api.async_client import AsyncClient
from p2pnet.base.tasks import cancellable
from p2pnet.base.units import format_size
from p2pnet.community.dataset_withdrawal import report_lines
from p2pnet.dashboard import community_view
from p2pnet.dashboard.governing.comparison_view import comparison_of
from p2pnet.dashboard.governing.files import Files
from p2pnet.dashboard.local_view import pick
from p2pnet.data.column_selection import Selection
from p2pnet.data.dataset_json import descriptor_json
from p2pnet.data.references import with_choice
from p2pnet.errors import WorseReleaseError
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.fine_tuning import USUAL_ADAPTER

# These patterns exclude paths and URLs, which the commands would read, and flags.
Id = Annotated[str, Field(pattern=r"^[0-9A-Za-z]{1,128}$")]
Name = Annotated[str, Field(pattern=r"^\w[\w.-]{0,127}$")]
Text = Annotated[str, Field(max_length=200)]
Column = Annotated[str, Field(min_length=1, max_length=2000)]  # a form's is its whole question
Count = Annotated[int, Field(ge=1, lt=2**31)]
Result = dict[str, Any]

PROGRESS_LISTENER: ContextVar[Callable[[str, float], None]] = ContextVar("progress listener")
_HUB_MODEL = re.compile(r"\w[\w.-]*/\w[\w.-]*((/\w[\w.-]*)+\.gguf)?(@\w[\w.-]*)?", re.ASCII)
_HUB_PAGE = re.compile(
    r"(https://)?(huggingface|hf)\.co/(?P<model>[^/?#]+/[^/?#]+)"
    r"(/(tree|blob|resolve)/(?P<revision>[^/?#]+)(?P<file>/[^?#]+\.gguf)?)?/?([?#].*)?"
)


class Action(BaseModel):
    """The values of a form.

    Attributes:
        signs: whether it may sign a version of the charter.
        uses_default_charter: whether it is only for a governor whose commands mean this community.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)
    signs: ClassVar[bool] = False
    uses_default_charter: ClassVar[bool] = True

    @abstractmethod
    def command(self) -> list[str]:
        """The arguments of `p2pnet` that do the same."""

    @abstractmethod
    async def run(self, client: AsyncClient) -> Result:
        """Makes the call, and returns what the page shows of its result."""


class FileAction(Action):
    """An action of any member, whose validation context is the dashboard's `Files`."""

    uses_default_charter = False
    _files: Files

    def model_post_init(self, context: Files, /) -> None:
        self._files = context


def _progress(what: str, unit: Callable[[int], str]) -> Callable[[int, int], None]:
    """A client's callback for the done and total amounts, which any thread may call."""
    listener = PROGRESS_LISTENER.get(None)

    def report(done: int, total: int) -> None:
        if listener is not None:
            listener(f"{what}: {unit(done)} of {unit(total)}", done / max(total, 1))

    return report


def _flags(**values: object) -> list[str]:
    given = {name: value for name, value in values.items() if value not in (None, "")}
    return [word for name in given for word in (f"--{name.replace('_', '-')}", str(given[name]))]


def _outcome(proposal: Mapping[str, Any]) -> Result:
    return pick(proposal, "stage missing") | {"number": proposal.get("release_number")}


def has_comparison(result: Result) -> bool:
    """Whether an action's result is a comparison, or has one that stopped a release."""
    return "stopped_by" in result or "changes" in result


async def _unless_worse(signing: Awaitable[Mapping[str, Any]]) -> Result:
    """The outcome, or else the comparison that has stopped a release."""
    try:
        return _outcome(await signing)
    except WorseReleaseError as error:
        return {"stopped_by": comparison_of(error.comparison)}


# The community and its model


class Found(Action):
    """Founds a community on this node."""

    signs = True
    uses_default_charter = False
    name: Annotated[str, Field(min_length=1, max_length=200)]
    by: Text = ""
    private: bool = True

    @field_validator("name")
    @classmethod
    def _is_no_flag(cls, name: str) -> str:
        if not name[0].isalnum():
            raise ValueError("begin the name with a letter or a digit, as in Chess Club")
        return name

    def command(self) -> list[str]:
        public = [] if self.private else ["--public"]
        return ["community", "create", self.name, *_flags(by=self.by), *public]

    async def run(self, client: AsyncClient) -> Result:
        row = await client.create_community(self.name, by=self.by, private=self.private)
        shown = pick(row, "name outsiders private scope") | {"invitation": row.get("invitation")}
        return shown | {"join": community_view.join_command(row)}


class Import(Action):
    """Imports a model from the Hugging Face Hub."""

    source: Text
    name: Name
    context: Count | None = None

    @field_validator("source")
    @classmethod
    def _on_hub(cls, source: str) -> str:
        if page := _HUB_PAGE.fullmatch(source):
            revision = "" if page["revision"] in (None, "main") else f"@{page['revision']}"
            source = f"{page['model']}{page['file'] or ''}{revision}"
        if not _HUB_MODEL.fullmatch(source):
            raise ValueError(
                "name the model as Hugging Face does, such as HuggingFaceTB/SmolLM2-360M-Instruct"
            )
        return source

    def command(self) -> list[str]:
        return ["import", self.source, *_flags(name=self.name, context=self.context)]

    async def run(self, client: AsyncClient) -> Result:
        network = await client.import_model(
            self.source,
            name=self.name,
            context=self.context or 0,
            downloaded=_progress("downloading the model", format_size),
            stored=_progress("storing its weights", format_size),
        )
        return {"network": network.name}


class Export(FileAction):
    """Writes a release as GGUF, for the browser to download. Its hosts enforce the charter."""

    community: Name  # as commands name it, which may be its id
    title: Text = ""
    release: Count

    def command(self) -> list[str]:
        return ["export", self._model(), "--output", self._file_name()]

    async def run(self, client: AsyncClient) -> Result:
        network = await client.network(self._model())
        self._files.exports.close()  # the disk need not have room for two
        with self._files.exports.new() as (folder_id, folder):
            progress = _progress("writing the model's tensors", str)
            await network.export(folder / self._file_name(), progress=progress)
            sizes = {file.name: file.stat().st_size for file in folder.iterdir()}
        names = sorted(sizes, key=lambda name: (name != self._file_name(), name))
        files = [{"name": name, "size_bytes": sizes[name]} for name in names]
        return {"folder": folder_id, "files": files}

    def _model(self) -> str:
        return f"{self.community}@v{self.release}"

    def _file_name(self) -> str:
        stem = "-".join(re.findall(r"\w+", self.title))[:50] or self.community
        return f"{stem}-v{self.release}.gguf"


# Data


class Contribute(FileAction):
    """Registers some columns of an uploaded spreadsheet."""

    model_config = ConfigDict(str_strip_whitespace=False)  # a column's name is the file's
    upload: Id
    file: Name
    inputs: Annotated[tuple[Column, ...], Field(min_length=1, max_length=200)]
    reply: Column
    sheet: Text = ""
    has_names: bool = True
    is_task: bool | None = None
    merges_spellings: bool | None = None

    def command(self) -> list[str]:
        return ["data", "register", self._reference(self.file), "--name", self._name()]

    async def run(self, client: AsyncClient) -> Result:
        data = await cancellable(TrainingData, self._reference(str(self.path())))
        dataset = await data.register(
            client.session, client.owner(), self._name(), is_from_page=True
        )
        self._files.uploads.delete(self.upload)
        return pick(descriptor_json(dataset.about), "name samples")

    def path(self) -> Path:
        """The uploaded file; raises NotFoundError."""
        return self._files.uploads.file(self.upload, self.file)

    def choice(self) -> Selection:
        """What is read of that file."""
        return Selection(
            self.reply,
            self.inputs,
            is_task=self.is_task,
            sheet=self.sheet,
            has_names=self.has_names,
            merges_spellings=self.merges_spellings,
        )

    def _reference(self, file: str) -> str:
        return with_choice(
            file,
            self.reply,
            self.inputs,
            self.sheet,
            self.has_names,
            self.is_task,
            self.merges_spellings,
        )

    def _name(self) -> str:
        return f"upload-{Path(self.file).stem}-{self.upload[:6]}"


class Accept(Action):
    """Adds a contribution to the training mix, `without` some examples, counted from 0."""

    signs = True
    dataset: Id
    without: Annotated[tuple[NonNegativeInt, ...], Field(max_length=100_000)] | None = None

    def command(self) -> list[str]:
        return ["propose", "--add-data", self._reference()]

    async def run(self, client: AsyncClient) -> Result:
        return _outcome(await client.propose(add_data=(self._reference(),)))

    def _reference(self) -> str:
        if self.without is None:
            return self.dataset
        numbers = ",".join(map(str, self.without))  # the page has marked the earlier ones too
        return f"{self.dataset}#without={f'only:{numbers}' if numbers else 'none'}"


class Reject(Action):
    """Deletes a contribution that is not in the mix."""

    dataset: Id

    def command(self) -> list[str]:
        return ["data", "drop", self.dataset]

    async def run(self, client: AsyncClient) -> Result:
        return await client.drop_data(self.dataset)


class Withdraw(Action):
    """Takes back some `examples` of a dataset, that dataset, or `everything` of its author."""

    uses_default_charter = False
    dataset: Id
    examples: (
        Annotated[tuple[NonNegativeInt, ...], Field(min_length=1, max_length=100_000)] | None
    ) = None
    author: Id | None = None  # unless it is the user
    everything: bool = False

    def command(self) -> list[str]:
        flags = _flags(examples=",".join(map(str, self.examples or ())), **{"from": self.author})
        return ["data", "withdraw", *([] if self.everything else [self.dataset]), *flags]

    async def run(self, client: AsyncClient) -> Result:
        name = "" if self.everything else self.dataset
        row = await client.withdraw_data(name, examples=self.examples, author=self.author or "")
        return {"lines": list(report_lines(row))}


class Remove(Action):
    """Takes a dataset out of the mix."""

    signs = True
    dataset: Id

    def command(self) -> list[str]:
        return ["propose", "--remove-data", self.dataset]

    async def run(self, client: AsyncClient) -> Result:
        return _outcome(await client.propose(remove_data=(self.dataset,)))


# Training


class Train(Action):
    """Starts a job on the mix: for a new adapter if that has a `name`, or else for `model`."""

    model: Name
    name: Name | None = None
    adapter: Text = USUAL_ADAPTER
    epochs: Count | None = None
    batch_size: Annotated[int, Field(ge=1, le=1024)] | None = None
    rehearsal: Annotated[int, Field(ge=0, lt=2**31)] | None = None

    def command(self) -> list[str]:
        adapter = _flags(adapter=self.adapter, name=self.name) if self.name else []
        options = _flags(epochs=self.epochs, batch_size=self.batch_size, rehearsal=self.rehearsal)
        return ["train", self.model, *adapter, *options, "--detach"]

    async def run(self, client: AsyncClient) -> Result:
        tuned = await (await client.network(self.model)).fine_tune(
            name=self.name or "",
            adapter=self.adapter if self.name else "",
            epochs=self.epochs,
            batch_size=self.batch_size,
            rehearsal=self.rehearsal,
            detach=True,
        )
        job = await tuned.job()
        return {"network": tuned.name, "steps": job and job["steps"]}


class Stop(Action):
    """Stops a job."""

    model: Name

    def command(self) -> list[str]:
        return ["stop", self.model]

    async def run(self, client: AsyncClient) -> Result:
        await (await client.network(self.model)).stop_job()
        return {}


# Releases and proposals


class Compare(Action):
    """Compares a trained network with the current release."""

    model: Name
    release: Literal["best", "latest"]

    def command(self) -> list[str]:
        return ["propose", *_flags(release=self.release, of=self.model), "--compare-only"]

    async def run(self, client: AsyncClient) -> Result:
        compared = await client.propose(release=self.release, of=self.model, compare_only=True)
        return comparison_of(compared["comparison"]) | pick(compared, "name step")


class Release(Action):
    """Releases a step, or switches to an earlier release or an imported model.

    The page turns `compare` off once it has shown the comparison, as it does for `Sign`.
    """

    signs = True
    release: Count | Annotated[str, Field(pattern=r"^(latest|v[0-9]{1,9})$")]
    model: Name = ""
    why: Text = ""
    compare: bool = True

    def command(self) -> list[str]:
        flags = _flags(release=self.release, of=self.model, why=self.why)
        return ["propose", *flags, *([] if self.compare else ["--no-compare"])]

    async def run(self, client: AsyncClient) -> Result:
        return await _unless_worse(
            client.propose(release=self.release, of=self.model, why=self.why, compare=self.compare)
        )


class Prune(Action):
    """Deletes the networks of these names, which have learned withdrawn data."""

    signs = True  # the charter may still list them
    networks: Annotated[tuple[Text, ...], Field(min_length=1, max_length=10_000)]

    def command(self) -> list[str]:
        return ["prune", "--withdrawn", "--yes", "--", *self.networks]

    async def run(self, client: AsyncClient) -> Result:
        return {"networks": await client.prune(self.networks, withdrawn=True)}


class CompareProposal(Action):
    """Compares a release that another governor has proposed."""

    proposal: Id

    def command(self) -> list[str]:
        return ["sign", self.proposal, "--compare-only"]

    async def run(self, client: AsyncClient) -> Result:
        compared = await client.sign(self.proposal, compare_only=True)
        return comparison_of(compared["comparison"]) | pick(compared, "name step")


class Sign(Action):
    """Signs a proposal. Commas separate the `fingerprints` of the keys that it adds."""

    signs = True
    proposal: Id
    fingerprints: Text = ""
    compare: bool = True

    def command(self) -> list[str]:
        flags = (word for each in self._confirmed() for word in ("--fingerprint", each))
        return ["sign", self.proposal, *flags, *([] if self.compare else ["--no-compare"])]

    async def run(self, client: AsyncClient) -> Result:
        return await _unless_worse(
            client.sign(self.proposal, fingerprints=self._confirmed(), compare=self.compare)
        )

    def _confirmed(self) -> tuple[str, ...]:
        return tuple(filter(None, map(str.strip, self.fingerprints.split(","))))


class Object(Action):
    """Objects to a proposal, which withdraws one's own signature."""

    signs = True
    proposal: Id
    why: Text

    def command(self) -> list[str]:
        return ["object", self.proposal, "--why", self.why]

    async def run(self, client: AsyncClient) -> Result:
        return _outcome(await client.object_to(self.proposal, self.why))


# Members


class Invite(Action):
    """Makes an invitation with seats."""

    signs = True  # the charter must allow registered machines
    machines: Count
    name: Text = ""
    registered: bool = False

    def command(self) -> list[str]:
        registered = ["--registered"] if self.registered else []
        return ["invite", *_flags(machines=self.machines, name=self.name), *registered]

    async def run(self, client: AsyncClient) -> Result:
        row = await client.invite(
            machines=self.machines, name=self.name, registered=self.registered
        )
        join = community_view.join_command(row)
        return pick(row, "invitation scope share proposal") | {"join": join}


class MakePrivate(Action):
    """Makes a public community private, with seats for its present members."""

    signs = True

    def command(self) -> list[str]:
        return ["propose", "--private"]

    async def run(self, client: AsyncClient) -> Result:
        return _outcome(await client.propose(private=True))


class Revoke(Action):
    """Ends an invitation and its seats."""

    invitation: Id

    def command(self) -> list[str]:
        return ["community", "revoke", self.invitation]

    async def run(self, client: AsyncClient) -> Result:
        return await client.revoke_invitation(self.invitation)


class Ban(Action):
    """Bans a machine, or lifts its ban."""

    machine: Id
    lift: bool = False

    def command(self) -> list[str]:
        return ["community", "ban", *(["--lift"] if self.lift else []), self.machine]

    async def run(self, client: AsyncClient) -> Result:
        return await client.ban(self.machine, lift=self.lift)


class Appoint(Action):
    """Makes a machine's owner a governor."""

    signs = True
    machine: Id
    fingerprint: Text
    threshold: Count

    def command(self) -> list[str]:
        flags = _flags(fingerprint=self.fingerprint, threshold=self.threshold)
        return ["propose", "--add-governor", self.machine, *flags]

    async def run(self, client: AsyncClient) -> Result:
        proposal = await client.propose(
            add_governors=(self.machine,),
            fingerprints=(self.fingerprint,),
            threshold=self.threshold,
        )
        return _outcome(proposal)


ACTIONS: dict[str, type[Action]] = {
    "found": Found,
    "import": Import,
    "export": Export,
    "contribute": Contribute,
    "accept": Accept,
    "reject": Reject,
    "withdraw": Withdraw,
    "remove": Remove,
    "train": Train,
    "stop": Stop,
    "compare": Compare,
    "release": Release,
    "prune": Prune,
    "compare-proposal": CompareProposal,
    "sign": Sign,
    "object": Object,
    "withdraw-signature": Object,
    "invite": Invite,
    "make-private": MakePrivate,
    "revoke": Revoke,
    "ban": Ban,
    "appoint": Appoint,
}
