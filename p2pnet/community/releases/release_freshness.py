"""Tells whether a job on a community's mix would only repeat one that is released already."""

from __future__ import annotations

from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.community.charters.charters import find_releases
from p2pnet.community.releases.release_list import descriptor_of, training_logs
from p2pnet.data.references import sources_of
from p2pnet.log.entries import peek
from p2pnet.log.scores import jobs_before
from p2pnet.records.community import Community
from p2pnet.records.datasets import sources_digest
from p2pnet.training.data.community_data import references_of
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.v1.records_pb2 import Dataset


async def needs_training(session: Session, community: Community, model: NetworkInfo) -> bool:
    """Whether neither the current nor the newest trained release is of this model and this mix.

    The newest one counts, so that nothing is released again after governors have rolled it back.
    """
    if not (community := await with_withdrawals(session, community)).mix:
        return False
    found = await find_releases(session, community.community_id)
    trained = [each for each in found if each.release.step]
    releases = [each.release for each in trained if each.is_current or each is trained[-1]]
    logs = await training_logs(session, releases)
    # An adapter shares the text files of its base model, which have that model's name.
    files = peek((await session.status(model)).graph, "tokenizer")
    for release in releases:
        if (log := logs.get(release.of)) is None or log.genesis is None:
            continue
        is_adapted = files and files == peek(log.genesis.graph, "tokenizer")
        jobs = jobs_before(log, release.step)
        if (is_adapted or release.of in model.lineage) and jobs and _is_on(jobs[-1], community):
            return False
    return True


def _is_on(job: JobBegin, community: Community) -> bool:
    """A job reads a copy that is made from the mix, or else its only dataset as it is."""
    mix = Dataset(sources=sources_of(" + ".join(references_of(community.mix))))
    is_copy = sources_digest(descriptor_of(job, {})) == sources_digest(mix)
    return is_copy or community.mix == {job.dataset: 1.0}
