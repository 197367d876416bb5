"""The actions behind the dashboard's buttons. Each has a command, and makes that command's call.

`forms.js` has a form for each, whose fields are the attributes here.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BaseModel, ConfigDict, Field

from p2pnet.api.async_client import AsyncClient
from p2pnet.client.training.fine_tuning import USUAL_ADAPTER
from p2pnet.features.dashboard import community_view
from p2pnet.features.dashboard.governing.comparison_view import comparison_of
from p2pnet.features.dashboard.local_view import pick

# These patterns exclude paths and URLs, which the commands would read, and flags.
Id = Annotated[str, Field(pattern=r"^[0-9A-Za-z]{1,128}$")]
Name = Annotated[str, Field(pattern=r"^\w[\w.-]{0,127}$")]
Text = Annotated[str, Field(max_length=200)]
Count = Annotated[int, Field(ge=1, lt=2**31)]
Result = dict[str, Any]


class Action(BaseModel):
    """The values of a form.

    Attributes:
        signs: whether it may sign a version of the charter.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)
    signs: ClassVar[bool] = False

    @abstractmethod
    def command(self) -> list[str]:
        """The arguments of `p2pnet` that do the same."""

    @abstractmethod
    async def run(self, client: AsyncClient) -> Result:
        """Makes the call, and returns what the page shows of its result."""


def _flags(**values: object) -> list[str]:
    given = {name: value for name, value in values.items() if value not in (None, "")}
    return [word for name in given for word in (f"--{name.replace('_', '-')}", str(given[name]))]


def _outcome(proposal: Mapping[str, Any]) -> Result:
    return pick(proposal, "stage missing") | {"number": proposal.get("release_number")}


# Data


class Accept(Action):
    """Adds a contribution to the training mix."""

    signs = True
    dataset: Id

    def command(self) -> list[str]:
        return ["propose", "--add-data", self.dataset]

    async def run(self, client: AsyncClient) -> Result:
        return _outcome(await client.propose(add_data=(self.dataset,)))


class Reject(Action):
    """Deletes a contribution that is not in the mix."""

    dataset: Id

    def command(self) -> list[str]:
        return ["data", "drop", self.dataset]

    async def run(self, client: AsyncClient) -> Result:
        return await client.drop_data(self.dataset)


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
        return comparison_of(compared)


class Release(Action):
    """Releases the step that was compared, or goes back to a release or an imported model."""

    signs = True
    release: Count | Annotated[str, Field(pattern=r"^(latest|v[0-9]{1,9})$")]
    model: Name = ""
    why: Text = ""

    def command(self) -> list[str]:
        flags = _flags(release=self.release, of=self.model, why=self.why)
        return ["propose", *flags, "--no-compare"]

    async def run(self, client: AsyncClient) -> Result:
        return _outcome(
            await client.propose(release=self.release, of=self.model, why=self.why, compare=False)
        )


class CompareProposal(Action):
    """Compares a release that another governor has proposed."""

    proposal: Id

    def command(self) -> list[str]:
        return ["sign", self.proposal, "--compare-only"]

    async def run(self, client: AsyncClient) -> Result:
        return comparison_of(await client.sign(self.proposal, compare_only=True))


class Sign(Action):
    """Signs a proposal. Commas separate the `fingerprints` of the keys that it adds."""

    signs = True
    proposal: Id
    fingerprints: Text = ""

    def command(self) -> list[str]:
        flags = (word for each in self._confirmed() for word in ("--fingerprint", each))
        return ["sign", self.proposal, *flags, "--no-compare"]

    async def run(self, client: AsyncClient) -> Result:
        confirmed = self._confirmed()
        return _outcome(await client.sign(self.proposal, fingerprints=confirmed, compare=False))

    def _confirmed(self) -> tuple[str, ...]:
        return tuple(filter(None, map(str.strip, self.fingerprints.split(","))))


class Object(Action):
    """Objects to a proposal."""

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

    machines: Count
    name: Text = ""

    def command(self) -> list[str]:
        return ["invite", *_flags(machines=self.machines, name=self.name)]

    async def run(self, client: AsyncClient) -> Result:
        row = await client.invite(machines=self.machines, name=self.name)
        return pick(row, "invitation scope share") | {"join": community_view.join_command(row)}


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
    "accept": Accept,
    "reject": Reject,
    "remove": Remove,
    "train": Train,
    "stop": Stop,
    "compare": Compare,
    "release": Release,
    "compare-proposal": CompareProposal,
    "sign": Sign,
    "object": Object,
    "invite": Invite,
    "revoke": Revoke,
    "ban": Ban,
    "appoint": Appoint,
}
