// Draws a member's community (community_view.py): the next step, its model and who trained it.

import {$, copyOf, date, drawNote, hue, isGone, me, name, ownNetworks, part, percent, plural, reconcile, setButtons, setCode, setText, view} from "./common.js";
import {isBusy} from "./actions.js";
import {drawMachines, inviteButton, privateButton} from "./machines.js";
import {changeModelButton, drawModels, needsModel} from "./models.js";
import {isGovernor, owner} from "./owner.js";
import {awaitsMe, candidates, compareButton, decisions, downloadButton, drawProposals, drawReleases, score, titleOf} from "./releases.js";
import {drawData, offerText, reviewButton, waiting} from "./review.js";
import {canChat} from "./tabs.js";
import {baseModels, drawTraining, jobs, trainButton} from "./training.js";
import {drawUpload} from "./upload.js";
import {whyRefused} from "./welcome.js";

const chatButton = {label: "Open the chat", onclick: () => { location.hash = "/chat"; }};
const count = number => number.toLocaleString();

export function drawCommunity() {
  const {community} = view;
  document.title = community?.found ? `${community.name} · p2pnet` : "p2pnet";
  setText($("title"), community?.found ? community.name : "p2pnet");
  for (const element of document.querySelectorAll(".of-community")) element.hidden = !community?.found;
  $("about").hidden = !!community || $("swarm-tab").hidden;
  setText($("community-about"), community?.found ? about(community) : "");
  setText($("community-warning"), community ? warning(community) : "");
  if (!community?.found) return;
  drawNextStep(community);
  drawModel(community, decisions().releases);
  drawProposals();
  drawModels();
  drawData();
  drawUpload();
  drawTraining();
  drawReleases();
  drawTrainers(community);
  drawMachines();
}

function about({members, governors, threshold}) {
  const quorum = governors.length > 1 ? ` (${threshold} must sign)` : "";
  return `${plural(members, "member")} online. Governed by ${governors.map(each => each.name || name(each.id)).join(", ")}${quorum}.`;
}

function warning({found, trusted, trusted_offline = 0}) {
  if (whyRefused()) return `The community refuses this machine, as ${whyRefused()}.`;
  if (!found) return "This community's charter has not been found yet. Wait until its members are online, or ask one for a new link.";
  const online = trusted.length - trusted_offline;
  return online > trusted.length / 2 ? "" : `Trusted nodes online: ${online} of ${trusted.length}. Training stops until a majority is back.`;
}

/** What this user would do next, as a sentence and buttons. */
function nextStep(community) {
  const {members} = community, {proposals, has_new_data} = decisions(), [offer] = waiting(), [job] = jobs();
  const trained = candidates().find(network => network.id == part("community", "state")?.last_job?.network_id);
  if (!owner) return ["To correct replies and to use all buttons, open this page with `p2pnet dashboard`."];
  if (!proposals || proposals.some(awaitsMe) || isBusy() || needsModel()) return [];  // those are at the top already
  if (isGovernor() && offer) return [`To review: ${offerText(offer)}.`, reviewButton(offer.id)];
  if (job) return [`Training ${job.network}: ${job.progress}.`, {label: "Watch", onclick: () => $("training-title").scrollIntoView()}];
  if (isGovernor() && !proposals.length) {
    if (trained) return [`${trained.name} is trained. See what has changed before you release it.`, compareButton(trained)];
    if (has_new_data && trainButton() && part("community", "state")) return ["There is accepted data that no release has learned yet.", trainButton()];
    if (members == 1) return [`This is the only machine online. ${canChat() ? "Try the model, and invite" : "Invite"} your group.`, canChat() && chatButton, inviteButton()];
    if (!community.private) return ["This community is public: anybody can join it, read its training data and use its model.", canChat() && chatButton, privateButton(community)];
  }
  return canChat() ? ["Ask the model, and correct its wrong replies: the next release can learn from them.", chatButton] : [];
}

function drawNextStep(community) {
  const [text, ...buttons] = nextStep(community);
  $("next").hidden = !text;
  setText($("next").firstElementChild, text ?? "");
  setButtons($("next").lastElementChild, buttons.filter(Boolean).map((button, at) => ({...button, style: at ? "" : "primary"})));
}

function drawModel(community, releases) {
  const own = part("community", "networks"), networks = ownNetworks();
  const latest = releases?.find(release => release.current), word = community.name_in_commands;
  const bases = baseModels().map(network => network.name);
  const beforeFirst = bases.length > 1 ? `Until the first one, each member picks one of ${bases.join(", ")}. A governor chooses for all with “Use unchanged”, under Releases.`
    : bases[0] && `Until the first one, members use the imported model, ${bases[0]}.`;
  setText($("model-name"), latest ? titleOf(latest) : (releases ? "No release yet" : ""));
  drawNote("model-note", "decisions", releases, latest ? `The current release, of ${date(latest.proposed_at_ms)}. ${score(latest)}`
    : own?.length == 0 ? "A governor must first choose a model." : beforeFirst ?? "");
  setButtons($("model-buttons"), [latest && downloadButton(latest), changeModelButton()]);
  const commands = !latest || !networks.length ? [] : [
    community.infer == "anyone" && (canChat() ? `p2pnet chat ${word}` : `p2pnet evaluate ${word} --data DATA`),
    community.export == "anyone" && `p2pnet export ${word} --output model.${canChat() ? "gguf" : "safetensors"}`,
  ].filter(Boolean);
  reconcile($("model-commands"), commands, command => command, copyOf("a-command"), (row, command) => setCode(row.firstElementChild, command));
}

function drawTrainers({trusted}) {
  const trainers = part("community", "trainers"), rows = trainers?.rows ?? [];
  const quarantined = new Set(ownNetworks().flatMap(network => network.volunteers)
    .filter(row => row.standing == "quarantined").map(row => row.peer_id));
  const others = (trainers?.count ?? 0) - rows.length;
  drawNote("trainers-note", part("problem/community", "networks") ? "networks" : "trainers", trainers, [
    rows.length ? "" : "Nobody yet.",
    jobs().length ? "Work on the running job counts only once it is verified and saved." : "",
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
