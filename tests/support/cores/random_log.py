"""A network's log with random entries of all kinds."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import log_helpers as given
from log_helpers import OWNER, key
from small_network import small_graph

from p2pnet.errors import ForgedError
from p2pnet.graph.lr_schedule import COSINE
from p2pnet.log.history import History, check_entry
from p2pnet.log.jobs import DONE, STOPPED, sign_job
from p2pnet.log.new_entries import (
    new_access,
    new_access_entry,
    new_commit,
    new_job_entry,
    new_verdict,
)
from p2pnet.records.access import Access
from p2pnet.v1 import common_pb2, log_pb2

A, B = key(1), key(2)
GRAPHS = {keep: small_graph(keep=keep) for keep in (2, 3, 6)}
VNODE = GRAPHS[2].vnodes()[0]
DATASET = "d" * 32


class RandomLog:
    """A log that grows by entries of all kinds, chosen by a seed."""

    def __init__(self, seed: int, keep: int) -> None:
        self.rng = random.Random(seed)
        self.open = given.manifest(
            anybody=True, spec_digest=GRAPHS[keep].digest, owner_node=A.peer_id
        )
        self.history = History(given.network_of(self.open))
        genesis = log_pb2.Genesis(graph=GRAPHS[keep].to_json())
        self.history.add(given.claim(self.history, A, self.open, genesis=genesis, **self.hosts()))
        self.all = list(self.history.entries)  # including compacted entries
        self.key = A

    def hosts(self) -> dict[str, Any]:
        """Picks the first host of a VNode, and the hosts of its other replicas."""
        host, *others = self.rng.sample([key(n).peer_id for n in range(10, 15)], 3)
        standbys = {VNODE: others} if self.rng.random() < 0.5 else {}
        return {"placement": {VNODE: host}, "standbys": standbys}

    def add(self, signed: common_pb2.Signed) -> bool:
        try:
            check_entry(signed, self.history)
        except ForgedError:
            return False  # invalid: skip it
        assert self.history.add(signed) == ""
        self.all.append(signed)
        return True

    def grow(self) -> None:
        history, rng, now = self.history, self.rng, len(self.all)
        here = 0 if history.commit is None else int(history.commit.step)
        match rng.choice(("claim", "back", "access", "verdict", "job", *["commit"] * 6)):
            case "claim":
                self.key = rng.choice((A, B))
                self.add(given.claim(history, self.key, self.open, **self.hosts()))
            case "back" if history.before is not None:
                back = history.before.step if history.revert_to is None else history.revert_to
                self.add(given.claim(history, self.key, self.open, from_step=back, **self.hosts()))
                assert (history.commit.step if history.commit else 0) == back
            case "access":
                pardoned = [verdict.host for verdict in history.verdicts if rng.random() < 0.5]
                reverts = history.earlier and rng.random() < 0.3
                back = rng.choice(history.earlier) if reverts else None
                terms = new_access(OWNER, history.network_id, Access(), now, pardoned, back)
                self.add(new_access_entry(history, self.key, terms))
            case "verdict":
                host = key(rng.randrange(3, 6)).peer_id
                self.add(new_verdict(history, self.key, log_pb2.Verdict(host=host, step=here)))
            case "job":
                self.add(new_job_entry(history, self.key, self._job(here, now)))
            case _:
                states = given.states(f"{here} {now}")
                step, start = here + rng.randint(1, 9), self._run_start(here, now)
                is_owners = self.key == A and history.owners_commit(here) is not None
                self.add(
                    new_commit(
                        history, self.key, step, states, run_start=start, is_owners=is_owners
                    )
                )

    def _run_start(self, here: int, now: int) -> int:
        """Most commits continue the run of the last one."""
        last = self.history.commit
        return int(last.run_start) if last is not None and now % 5 else here

    def _job(self, here: int, now: int) -> common_pb2.Signed:
        job, rng = self.history.job, self.rng
        if job is None or job.end is not None:
            begin = log_pb2.JobBegin(
                dataset=DATASET, epochs=1, batch_size=8, after_step=here, steps=20,
                validation=DATASET, validate_every=5, keep_best=rng.random() < 0.5,
                keep_last=rng.choice((0, 1, 3)),
                schedule=log_pb2.Schedule(kind=COSINE) if here % 2 else None,
            )  # fmt: skip
            return sign_job(A, self.history.network_id, now, begin=begin)
        if here >= job.last_step:
            state = rng.choice((DONE, STOPPED))
            return sign_job(A, self.history.network_id, now, end=log_pb2.JobEnd(state=state))
        score = log_pb2.JobScore(step=here, loss=rng.random(), answers=1)
        return sign_job(self.key, self.history.network_id, now, score=score)


def state_of(history: History) -> Sequence[object]:
    return history._state, history.next_slot, history.previous, history.restorable
