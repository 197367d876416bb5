"""Trains and releases a community's model if its training mix has changed. For a governor's cron.

    python examples/weekly_release.py smol               # on the data that governors have accepted
    python examples/weekly_release.py smol --accept-new  # first accepts all new data, unread

It may be interrupted, and run again at any time. The exit code is 1 if a governor is needed.
"""

import argparse
import hashlib
import sys
from pathlib import Path

import p2pnet
from p2pnet.errors import P2PNetError, UsageError


def week(client: p2pnet.Client, model: str, accept_new: bool) -> None:
    if accept_new and not client.proposals():
        for row in client.datasets():
            try:
                if row["state"] == "new":
                    client.propose(add_data=[row["dataset_id"]])
            except UsageError as error:  # one contribution must not stop the others
                print(error, file=sys.stderr)
    if proposals := client.proposals():
        sys.exit(f"Governors must first decide on {proposals[0]['title']}.")
    if not client.needs_training(model):
        print("The mix has nothing new.")
        return
    # The same data gives the same name, so a second run resumes the job, or finds it done.
    mix, number = client.training_mix(), len(client.releases()) + 1
    name = f"week{number}-{hashlib.sha256(repr([model, mix]).encode()).hexdigest()[:8]}"
    if not any(job["network"] == name and job["state"] == "done" for job in client.jobs()):
        client.network(model).fine_tune(mix, name=name)
    print(f"{name} is trained.", flush=True)
    # The community forgets a proposal when it lapses, also a rejected one.
    if (proposed := Path.home() / f".p2pnet-proposed-{name}").exists():
        sys.exit(f"Governors did not accept {name}: change the mix, or propose it yourself.")
    proposal = client.propose(release="latest", of=name)  # raises WorseReleaseError
    if proposal["stage"] != "decided":
        proposed.touch()
    print(f"{proposal['title']} is {proposal['stage']}.")


parser = argparse.ArgumentParser()
parser.add_argument("model")
parser.add_argument("--accept-new", action="store_true")
options = parser.parse_args()
try:
    with p2pnet.Client() as client:
        week(client, options.model, options.accept_new)
except P2PNetError as error:
    sys.exit(str(error))
