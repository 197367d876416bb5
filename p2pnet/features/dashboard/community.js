// Draws a member's community (community_view.py): its model, releases, proposals and contributors.

import {$, capitalized, copyOf, date, duration, figure, hue, isGone, me, name, part, percent, plural, reconcile, setLines, setText, size, view} from "./common.js";
import {drawCurves} from "./networks.js";

const SCOPES = {
  private: "Its addresses are private, so it works only on this local network.",
  loopback: "It has only loopback addresses, so it works only on this machine.",
};
const isOffline = ({id}) => view.members && isGone(id);
const ownNetworks = () => (part("community", "networks") ?? []).map(id => part("network", id)).filter(Boolean);
const titleOf = ({number, name}) => number ? `v${number}, ${name}` : name;
const count = number => number.toLocaleString();

export function drawCommunity() {
  const {community} = view;
  document.title = community ? `${community.name} · p2pnet` : "p2pnet";
  setText($("title"), community?.name ?? "p2pnet");
  for (const element of document.querySelectorAll(".of-community")) element.hidden = !community?.found;
  $("about").hidden = !!community;
  setText($("community-about"), community?.found ? about(community) : "");
  setText($("community-warning"), community ? warning(community) : "");
  if (!community?.found) return;
  const {releases, proposals} = part("community", "decisions") ?? {};
  drawModel(community, releases);
  drawInTraining();
  drawReleases(releases);
  drawProposals(proposals);
  drawTrainers(community);
  drawData(community);
  setText($("link"), `p2pnet join ${community.link}`);
  setText($("link-scope"), SCOPES[community.scope] ?? "");
}

function about({members, governors, threshold, trusted}) {
  const quorum = governors.length > 1 ? ` (${threshold} must sign)` : "";
  return `A p2pnet community with ${plural(members, "member")} online. Governed by `
    + `${governors.map(each => name(each.id)).join(", ")}${quorum}. Trusted ${trusted.length > 1 ? "nodes" : "node"}: `
    + `${trusted.map(each => name(each.id) + (isOffline(each) ? " (offline)" : "")).join(", ")}.`;
}

function warning({found, trusted}) {
  if (!found) return "This community's charter has not been found yet. Wait until its members are online, or ask one for a new link.";
  const online = trusted.filter(each => !isOffline(each)).length;
  return online > trusted.length / 2 ? "" : `Trusted nodes online: ${online} of ${trusted.length}. Training stops until a majority is back.`;
}

/** Says why a part is missing or out of date, or that it is `empty`. */
function drawNote(id, partName, isLoaded, empty) {
  const problem = part("problem/community", partName);
  setText($(id), problem ? `${isLoaded ? "This may be out of date" : "This cannot be read now"}: ${problem}.` : isLoaded ? empty : "Asking peers…");
}

function score({loss, accuracy}) {
  if (loss == null) return "no validation score";
  return `validation loss ${figure(loss)}${accuracy == null ? "" : `, accuracy ${percent(accuracy)}`}`;
}

// The model: its latest release, and the networks in training

function drawModel(community, releases) {
  const own = part("community", "networks"), networks = ownNetworks();
  const latest = releases?.find(release => release.current), word = community.name_in_commands;
  const base = networks.filter(network => !network.trainable).map(network => network.name).join(", ");
  setText($("model-name"), latest ? titleOf(latest) : (releases ? "No release yet" : ""));
  drawNote("model-note", "decisions", releases, latest ? `The current release, of ${date(latest.proposed_at_ms)}: ${score(latest)}.`
    : own?.length == 0 ? "A governor must first import or submit a model." : base && `The community builds on ${base}.`);
  const canChat = networks.some(network => network.is_language_model);
  const commands = !latest || !networks.length ? [] : [
    community.infer == "anyone" && (canChat ? `p2pnet chat ${word}` : `p2pnet evaluate ${word} --data DATA`),
    community.export == "anyone" && `p2pnet export ${word} --output model.${canChat ? "gguf" : "safetensors"}`,
  ].filter(Boolean);
  reconcile($("model-commands"), commands, command => command, copyOf("a-command"), (row, command) => setText(row.firstElementChild, command));
}

function drawInTraining() {
  const {jobs = [], text} = part("community", "state") ?? {};
  const active = ownNetworks().filter(network => network.state == "training" || jobs.some(job => job.network_id == network.id));
  const notes = !text ? ["asking peers"] : [!active.length && text.job, text.note, text.cost];
  setText($("training-note"), notes.filter(Boolean).map(note => `${capitalized(note)}.`).join(" "));
  reconcile($("in-training"), active, network => network.id, copyOf("a-training"), drawTraining);
}

function drawTraining(card, network) {
  const find = kind => card.querySelector(kind), {training, state, step, round} = network;
  const isTraining = state == "training", total = isTraining && training?.steps;
  const done = total && Math.max(0, Math.min(total, step - training.after_step));
  const left = training?.seconds_left ? `, about ${duration(training.seconds_left)} left` : "";
  setText(find("h3"), network.name);
  setText(find(".facts"), total ? `Step ${count(done)} of ${count(total)}${round.length ? `, on ${plural(round.length, "machine")}` : ""}${left}.`
    : `${capitalized(state)}, at step ${count(step)}.`);
  Object.assign(find("progress"), {hidden: !total, max: total || 1, value: done || 0});
  drawCurves(card, network);
  setText(find(".quiet"), [network.detail, network.verification].filter(Boolean).map(text => `${capitalized(text)}.`).join(" "));
}

// Releases and proposals

function drawReleases(releases) {
  drawNote("releases-note", "decisions", releases, releases?.length ? "" : "None yet. Governors release a model once it has been trained.");
  $("releases").closest(".scroll").hidden = !releases?.length;
  reconcile($("releases"), releases ?? [], release => `${release.proposed_at_ms}`, copyOf("a-release"), (row, release) => {
    const cell = (kind, text) => setText(row.querySelector(kind), text);
    cell(".name", titleOf(release));
    cell(".why", release.why);
    cell(".comparison", release.comparison ?? "");
    cell(".date", date(release.proposed_at_ms));
    cell(".step", count(release.step));
    cell(".loss", figure(release.loss) || "–");
    cell(".accuracy", release.accuracy == null ? "–" : percent(release.accuracy));
    row.querySelector(".badge").hidden = !release.current;
    row.querySelector(".name").title = `Model digest ${release.model_digest}`;
  });
}

function drawProposals(proposals) {
  drawNote("open-note", "decisions", proposals, proposals?.length ? "" : "Nothing is proposed.");
  reconcile($("open"), proposals ?? [], proposal => proposal.id, copyOf("a-community-proposal"), (card, proposal) => {
    const find = kind => card.querySelector(kind), {release, signatures} = proposal;
    setText(find("h3"), proposal.why || `Proposal ${proposal.id}`);
    setText(find(".until"), `By ${name(proposal.proposer)}, open until ${date(proposal.lapses_at_ms)}`);
    setLines(find(".changes"), "li", [
      release && `Release ${release.name}, with ${score(release)}`,
      release?.comparison,
      ...proposal.added_data.map(id => `Train on ${datasetText(id)}`),
      ...proposal.removed_data.map(id => `Stop training on ${datasetText(id)}`),
      ...proposal.others.map(capitalized),
      proposal.migrates && "Every network then continues from its last commit, with only those of --keep",
    ]);
    setText(find(".signed"), `Signed by ${signatures.map(id => name(id)).join(", ")}: ${proposal.missing}.`);
    setLines(find(".objections"), "li", Object.entries(proposal.objections).map(([who, why]) => `${name(who)} objects: ${why}`));
    setText(find("code"), `p2pnet sign ${proposal.id}`);
  });
}

// Contributors

const datasetOf = id => part("community", "data")?.[id];
export const contributor = ({by}) => by ? name(by.id, by.name) : "an anonymous member";
export const amount = dataset => `${plural(dataset.samples, dataset.unit)}, ${size(dataset.size_bytes)}`;

function datasetText(id) {
  const dataset = datasetOf(id);
  return dataset ? `${dataset.name || id} (${amount(dataset)}) from ${contributor(dataset)}` : `the dataset ${id}`;
}

function drawTrainers({trusted}) {
  const trainers = part("community", "trainers"), rows = trainers?.rows ?? [];
  const quarantined = new Set(ownNetworks().flatMap(network => network.volunteers)
    .filter(row => row.standing == "quarantined").map(row => row.peer_id));
  const others = (trainers?.count ?? 0) - rows.length;
  drawNote("trainers-note", part("problem/community", "networks") ? "networks" : "trainers", trainers, [
    rows.length ? "" : "Nobody yet: work counts from its first commit.",
    others ? `And ${count(others)} more.` : "",
    quarantined.size ? `${plural(quarantined.size, "machine")} in quarantine for a wrong result.` : "",
  ].filter(Boolean).join(" "));
  reconcile($("trainers"), rows, row => row.id, copyOf("a-contributor"), (line, row) => {
    const isTrusted = trusted.some(each => each.id == row.id);
    fillContributor(line, name(row.id, row.name), row.id, percent(row.share), [
      trainers.in_rounds ? plural(row.samples, "sample") : plural(row.steps, "step"),
      row.replays && `verified ${plural(row.replays, "update")}`,
      isTrusted && "trusted node", quarantined.has(row.id) && "in quarantine", isGone(row.id) && "offline",
    ]);
    const bar = line.querySelector(".bar");
    bar.hidden = false;
    bar.style.setProperty("--share", row.share);
    bar.style.setProperty("--hue", hue(row.id));
  });
}

function drawData({mix}) {
  const isLoaded = part("community", "data");
  drawNote("data-note", "data", isLoaded, mix.length ? "" : "The training mix is empty.");
  reconcile($("data"), isLoaded ? mix : [], ([id]) => id, copyOf("a-contributor"), (line, [id, weight]) => {
    const dataset = datasetOf(id), weighted = weight != 1 && `weight ${weight}`;
    if (dataset) fillContributor(line, contributor(dataset), dataset.by?.id, "", [dataset.name || id, amount(dataset), weighted]);
    else fillContributor(line, id, null, "", [dataset === null && "no online trusted node has it", weighted]);
  });
}

function fillContributor(line, label, id, share, details) {
  const find = kind => line.querySelector(kind);
  setText(find(".name"), label);
  find(".name").title = id ?? "";
  find(".badge").hidden = !id || id != me()?.id;
  setText(find(".number"), share);
  setText(find(".quiet"), details.filter(Boolean).join(" · "));
}

addEventListener("click", async ({target}) => {
  if (!target.matches(".command button")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    setText(target, "Copied");
    setTimeout(() => setText(target, "Copy"), 2000);
  } catch {
    getSelection().selectAllChildren(code);  // the browser forbids it, but the user can copy a selection
  }
});
