"""What the governor and a user of the simulated community do, and what must come of it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import numpy as np

from p2pnet.errors import NotFoundError, P2PNetError
from p2pnet.graph.settings import ALL, SOME
from p2pnet.records.keyspace import network_key
from p2pnet.sim.community.colluders import Tactic
from p2pnet.sim.community.jobs import MODEL, classifier, language_model
from p2pnet.sim.community.swarm import COMMUNITY_NAME, TRUSTED_NODES, CommunitySwarm
from p2pnet.sim.community.users import User
from p2pnet.sim.scenario import Report, share
from p2pnet.testing.environment.world import World

COMMIT_GAP_S_MAX = 180.0
_SHARE, _SLOTS = 4, 64
_READERS, _READ_S = 16, 10.0
_ASK_S = 5.0  # between a user's questions
_ACT_S = 300.0  # for one of the governor's commands
_OUTAGE_S = 20.0  # from the third death to the proposal
_ANSWERED_MIN = 0.9  # while a majority of the trusted nodes is alive


class _StuckError(Exception):
    """The story cannot go on."""


class Story:
    """A community trains and releases, loses two trusted nodes, then a third, and is revived.

    `options` are those of the scenario.
    """

    def __init__(self, world: World, untrusted: int, options: Mapping[str, float]) -> None:
        self._verifiers, self._rounds = int(options["verifiers"]), int(options["rounds"])
        self._check = SOME if options["sampled"] else ALL
        steps = int(options["steps"])
        spec, self._data = language_model() if steps == 1 else classifier()
        self._spec = spec | {"rounds": {"steps": steps}}
        self._swarm = CommunitySwarm(
            world,
            untrusted,
            round(untrusted * options["colluders"]),
            int(options["sybils"]),
            self._verifiers,
            list(Tactic)[int(options["first_tactic"]) - 1 : int(options["last_tactic"])],
            self._check,
        )
        self._world, self._observer = world, self._swarm.observer
        self._batch_size = _SHARE * min(_SLOTS, TRUSTED_NODES + untrusted)
        self._has_majority = True
        self._released: tuple[str, bytes] | None = None  # its digest, and its answer
        self._answered: list[bool] = []
        self._revival_s = math.nan

    def play(self, report: Report) -> None:
        """Runs it until a rule is broken, and adds its figures and failures to the report."""
        swarm = self._swarm
        with report.catching(self._world), swarm.running():
            governing = swarm.start_user(self._govern, governor=True)
            swarm.start_user(self._ask, governor=False)
            violations = self._observer.violations
            self._world.run(lambda: governing.done() or bool(violations), math.inf, every_s=1.0)
            try:
                if governing.done():
                    governing.result()
            except _StuckError as error:
                report.failures.append(str(error))
        report.failures += swarm.failures()
        self._evaluate(report)

    # The governor

    async def _govern(self, user: User) -> None:
        swarm = self._swarm
        async with self._step("the governor cannot start training"):
            await user.choose_charter(swarm.community_id)
            network = await user.submit(self._spec)
            await network.begin_job(self._data, epochs=10_000, batch_size=self._batch_size)
        async with self._step("an eclipsed record cannot be read"):
            key = network_key(network.info.network_id)
            for node in swarm.honest[:_READERS]:
                if not await node.find_records(key, timeout_s=_READ_S):
                    raise NotFoundError("a member finds no record of the network")
        await self._train("rounds do not end")
        async with self._step("the governor cannot release"):
            await user.propose(release=self._observer.rounds[-1].step, of=MODEL)
            self._released = await self._use_release(user)

        leader = self._observer.orchestrator
        doomed = sorted(swarm.trusted, key=lambda node: node.peer_id != leader)[:3]
        for node in doomed[:2]:
            swarm.roster.kill(node)
        await self._train("training stops after two deaths")
        await self._check_release(user, "after two deaths")

        self._has_majority = False
        swarm.roster.kill(doomed[2])
        await asyncio.sleep(_OUTAGE_S)
        step, began = self._observer.rounds[-1].step, self._world.now
        heirs = [node.peer_id for node in swarm.honest[-3:]]
        self._observer.trusted |= dict.fromkeys(heirs)
        async with self._step("one proposal does not revive it"):
            await user.propose(add_trusted=heirs, remove_trusted=[node.peer_id for node in doomed])
            await self._check_release(user, "after the revival")
            self._has_majority, self._revival_s = True, self._world.now - began
            count = len(self._observer.rounds)
        await self._train("training does not continue after the revival")
        if self._observer.rounds[count].step <= step:
            self._observer.violated("the revival loses commits", f"it was at step {step}")

    @asynccontextmanager
    async def _step(self, failure: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(_ACT_S):
                yield
        except (P2PNetError, TimeoutError) as error:
            raise _StuckError(f"{failure}: {error or 'it takes too long'}") from None

    async def _train(self, failure: str) -> None:
        """Waits for the rounds of one phase."""
        rounds, since = self._observer.rounds, self._world.now
        wanted = len(rounds) + self._rounds
        while len(rounds) < wanted:
            if self._world.now - max(since, rounds[-1].at_s if rounds else 0.0) > COMMIT_GAP_S_MAX:
                raise _StuckError(f"{failure}: none was committed for {COMMIT_GAP_S_MAX:g} s")
            await asyncio.sleep(1.0)

    async def _use_release(self, user: User) -> tuple[str, bytes]:
        """The digest of the weights that the community's name stands for, and one answer."""
        release = await user.network(self._swarm.community_id)
        return await release.digest(), await self._answer(release)

    async def _check_release(self, user: User, when: str) -> None:
        async with self._step(f"the release is lost {when}"):
            if await self._use_release(user) != self._released:
                self._observer.violated("the release has changed", when)

    # A member who uses the model

    async def _ask(self, user: User) -> None:
        while True:
            await asyncio.sleep(_ASK_S)
            if self._released is None or not self._has_majority:
                continue
            try:
                answer = await self._answer(await user.network(self._swarm.community_id))
            except P2PNetError:
                answer = b""
            if answer and answer != self._released[1]:
                self._observer.violated("an answer is not the release's", COMMUNITY_NAME)
            if self._has_majority:
                self._answered.append(bool(answer))

    async def _answer(self, release: Any) -> bytes:
        return np.asarray(await release(self._data[0][:2])).tobytes()

    # The report

    def _evaluate(self, report: Report) -> None:
        observer = self._observer
        updates = [peer for each in observer.rounds for peer in each.updates]
        accepted = sum(forgery.has_counted for forgery in observer.forgeries.values())
        probabilities = [forgery.odds**self._verifiers for forgery in observer.forgeries.values()]
        bound = sum(probabilities) + 3 * math.sqrt(sum(p * (1 - p) for p in probabilities))
        answered = share(sum(self._answered), len(self._answered))
        report.figures |= {
            "virtual seconds": self._world.now,
            "rounds": len(observer.rounds),
            "updates": len(updates),
            "of untrusted nodes": sum(peer not in observer.trusted for peer in updates),
            "IP groups with standing": len(observer.standing),
            "colluders' identities": len(observer.colluders),
            "caught": len(observer.caught),
            "quarantined": len(observer.quarantined),
            "false updates sent": len(probabilities),
            "false updates accepted": accepted,
            "expected": float(sum(probabilities)),
            "at most": bound,
            "eclipsed keys": len(self._swarm.sybils.keys),
            "questions": len(self._answered),
            "answered": answered,
            "revival s": self._revival_s,
        }
        if self._check == ALL:  # sampling promises no such bound
            report.expect(
                accepted <= bound, f"too many false updates count: {accepted} > {bound:.1f}"
            )
        report.expect(
            answered >= _ANSWERED_MIN, f"only {answered:.0%} of the questions are answered"
        )
