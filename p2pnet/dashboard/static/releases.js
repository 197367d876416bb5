// Draws a community's releases, the trained versions that could become one, and open proposals.

import {$, capitalized, copyOf, date, drawNote, figure, me, name, ownNetworks, part, percent, plural, reconcile, setButtons, setLines, setRows, setText, view} from "./common.js";
import {openAction} from "./actions.js";
import {isGovernor, owner} from "./owner.js";
import {datasetText, reviewButton} from "./review.js";
import {canChat} from "./tabs.js";
import {baseModels, currentBase, jobs, trainButton} from "./training.js";

export const decisions = () => part("community", "decisions") ?? {};
export const titleOf = ({number, name}) => number ? `v${number}, ${name}` : name;
const withdrawnWeights = () => part("community", "withdrawn_weights") ?? [];
const hasLearnedWithdrawn = ({name}) => withdrawnWeights().some(each => each.name == name);
const isMadeFrom = (release, network) => release.of == network.id || release.name == `${network.name}-${release.step}`;

export function score({loss, accuracy}) {
  return loss == null ? "" : `Validation loss ${figure(loss)}${accuracy == null ? "" : `, accuracy ${percent(accuracy)}`}.`;
}

function countsText({counts}) {
  if (!counts) return "";
  const rows = counts.rows.map(({title, asked, before, after}) => `${after} of ${asked} ${title} (${before} before)`);
  // The warning may have a reason that the counts do not show, such as drift.
  const start = counts.verdict ? `Warning: it ${counts.verdict} than ${counts.against}. It is` : `Compared with ${counts.against}:`;
  return `${start} right on ${rows.join(", ")}.`;
}

/** The networks whose last job has ended, and has been neither released nor proposed. */
export function candidates() {
  const {releases, proposals} = decisions();
  if (!releases) return [];
  const made = [...releases, ...proposals.map(proposal => proposal.release).filter(Boolean)];
  return ownNetworks().filter(network => {
    const began = network.training?.after_step ?? 0;
    const isTraining = ["running", "waiting"].includes(network.training?.state) || jobs().some(job => job.network_id == network.id);
    return network.trainable && network.committed_step > began && !isTraining && !hasLearnedWithdrawn(network)
      && !made.some(release => isMadeFrom(release, network) && release.step > began);
  });
}

export const compareButton = ({name, training, is_language_model}) => isGovernor() && {
  label: is_language_model ? "Compare replies" : "Compare",
  onclick: () => openAction("compare", name, {model: name, release: training?.best == null ? "latest" : "best"}),
};

/** The button that exports a release of a language model, if the charter lets this user do that. */
export function downloadButton({number}) {
  const {export: allowed, name: title, name_in_commands} = view.community;
  const mayExport = owner && (isGovernor() || ["anyone", owner.key, me()?.id].some(who => [allowed].flat().includes(who)));
  return mayExport && number && canChat()
    && {label: "Download", onclick: () => openAction("export", `v${number}`, {community: name_in_commands, title, release: number})};
}

/** Says which weights have learned withdrawn data, and lets a governor delete them. */
function withdrawnRows() {
  const found = withdrawnWeights(), current = found.find(each => each.current), spare = found.filter(each => !each.stays);
  const titles = rows => rows.map(({number, name}) => number ? `v${number}` : name).join(", ");
  const prune = () => openAction("prune", titles(spare), {networks: spare.map(each => each.name)});
  return !found.length ? [] : [{
    key: "withdrawn", name: "Data was withdrawn",
    details: [`${titles(found)} learned from it.`, current && `Members keep v${current.number} until a new version is trained and released.`],
    buttons: [isGovernor() && spare.length > 0 && {label: `Delete ${plural(spare.length, "model")}`, style: "danger", onclick: prune}],
  }];
}

export function drawReleases() {
  const {releases} = decisions(), current = releases?.find(release => release.current);
  const switchButton = (label, subject, values) => isGovernor() && {label, onclick: () => openAction("release", subject, {...values, compare: true})};
  const trained = candidates().map(network => ({
    key: network.id, name: network.name,
    details: [`Trained for ${plural(network.committed_step, "step")}, and not released.`],
    buttons: [compareButton(network)],
  }));
  const released = (releases ?? []).map(release => ({
    key: `${release.proposed_at_ms}`, name: titleOf(release), tooltip: `Model digest ${release.model_digest}`,
    badges: [release.current && "current", release.pruned ? "deleted" : hasLearnedWithdrawn(release) && "learned withdrawn data"],
    details: [release.why, release.step ? countsText(release) : "The imported model, unchanged.", score(release), date(release.proposed_at_ms)],
    buttons: release.current || release.pruned || hasLearnedWithdrawn(release) ? [] : [downloadButton(release), switchButton(release.number < current?.number ? "Roll back" : "Use again", `v${release.number}`, {release: `v${release.number}`})],
  }));
  // Before the first release, members use an imported model, so a second one is a choice.
  const hasChoice = current || (releases && baseModels().length > 1);
  const imported = baseModels().filter(base => hasChoice && !releases.some(release => isMadeFrom(release, base))).map(base => ({
    key: base.id, name: base.name, details: ["The imported model, unchanged."],
    buttons: [
      base != currentBase() && base.is_language_model && trainButton(base),
      switchButton(base == currentBase() ? "Roll back" : "Use unchanged", base.name, {release: "latest", model: base.name}),
    ],
  }));
  setRows($("releases"), [...withdrawnRows(), ...trained, ...released, ...imported]);
  drawNote("releases-note", "decisions", releases, trained.length || released.length || imported.length ? "" : "None yet. Governors release a model once it has been trained.");
}

// Proposals

/** Whether the owner can still sign. A governor whom it adds must sign too. */
export const awaitsMe = ({signatures, objections, added_governors}) =>
  (isGovernor() || added_governors.includes(owner?.key)) && !signatures.includes(owner.key) && !(owner.key in objections);

const isSigned = ({signatures}) => signatures.includes(owner?.key);

const changesOf = ({release, added_data, removed_data, others, migrates}) => [
  release && `Members get ${release.name}${release.step ? "" : ", the imported model"}`,
  release && countsText(release),
  release && score(release),
  ...added_data.map(id => `Train on ${datasetText(id)}`),
  ...removed_data.map(id => `Stop training on ${datasetText(id)}`),
  ...others.map(capitalized),
  migrates && "Every network then continues from its last commit, with only those of --keep and the start of its last run",
].filter(Boolean);

function headingOf({why, release, added_data, added_governors}) {
  return why || (release ? `Release ${release.name}` : added_governors.length ? "A new governor" : added_data.length ? "New training data" : "A change of the charter");
}

function proposalButtons(proposal) {
  const {release, added_data, added_governors, added_trusted} = proposal, values = {proposal: proposal.decision};
  const subject = headingOf(proposal);
  const addsOthers = [...added_governors, ...added_trusted].some(id => id != owner.key && id != me()?.id);
  return [
    ...added_data.map(id => reviewButton(id, added_data.length > 1)),
    release && isGovernor() && {label: "Compare replies", style: "primary", onclick: () => openAction("compare-proposal", release.name, values)},
    {label: "Object", onclick: () => openAction("object", subject, values)},
    {label: "Sign", style: release ? "" : "primary", onclick: () => openAction("sign", subject, {...values, ...(addsOthers && {fingerprints: ""})})},
  ];
}

const signerButtons = proposal => [
  ...proposal.added_data.map(id => reviewButton(id, proposal.added_data.length > 1)),
  {label: "Withdraw signature", onclick: () => openAction("withdraw-signature", headingOf(proposal), {proposal: proposal.decision})},
];

export function drawProposals() {
  const {proposals = []} = decisions();
  $("open-section").hidden = !proposals.length;
  reconcile($("open"), proposals, proposal => proposal.id, copyOf("a-community-proposal"), (card, proposal) => {
    const find = kind => card.querySelector(kind);
    setText(find("h3"), headingOf(proposal));
    setText(find(".until"), `Proposal ${proposal.id} by ${name(proposal.proposer)}, open until ${date(proposal.lapses_at_ms)}`);
    setLines(find(".changes"), "li", changesOf(proposal));
    setText(find(".signed"), `Signed by ${proposal.signatures.map(id => name(id)).join(", ")}: ${proposal.missing}.`);
    setLines(find(".objections"), "li", Object.entries(proposal.objections).map(([who, why]) => `${name(who)} objects: ${why}`));
    setButtons(find(".buttons"), awaitsMe(proposal) ? proposalButtons(proposal) : isSigned(proposal) ? signerButtons(proposal) : []);
  });
}
