// Draws a community's jobs: their progress, and each machine's work and timeline. All counts and
// estimates are those of `p2pnet status` (community_status.py).

import {$, an, capitalized, copyOf, duration, name, ownNetworks, part, percent, plural, reconcile, sentence, setButtons, setText, view} from "./common.js";
import {openAction} from "./actions.js";
import {drawCurves} from "./networks.js";
import {isGovernor} from "./owner.js";

const MACHINES_DRAWN = 32;
const WAIT_NAMED_S_MIN = 10;

export const jobs = () => part("community", "state")?.jobs ?? [];
export const baseModels = () => ownNetworks().filter(network => !network.trainable && !network.is_release);

/** The imported model that the current release stems from. Adapters have their base's files. */
export function currentBase() {
  const current = part("community", "decisions")?.releases.find(release => release.current);
  const files = ownNetworks().find(({id, name}) => id == current?.of || `${name}-${current?.step}` == current?.name)?.model_files;
  return baseModels().find(base => base.model_files == files);
}

/** The button that starts a job, if there is data and a model to train on it. */
export function trainButton(base = currentBase()) {
  const bases = baseModels().filter(network => network.is_language_model);
  const models = (bases.length ? bases : ownNetworks().filter(network => network.trainable)).map(network => network.name);
  const weeks = ownNetworks().map(network => +(network.name.match(/^week(\d{1,4})\b/)?.[1] ?? 0));
  const values = {model: models.includes(base?.name) ? base.name : models[0], ...(bases.length && {name: `week${Math.max(...weeks) + 1}`})};
  return isGovernor() && models.length && view.community.mix.length && !jobs().length
    && {label: "Train", onclick: () => openAction("train", "", values, {model: models})};
}

export function drawTraining() {
  const {text, machines = []} = part("community", "state") ?? {};
  const lacksData = isGovernor() && !view.community.mix.length && "accept some data to train on";
  const notes = !text ? ["asking peers"] : jobs().length ? [text.note] : [text.job, lacksData];
  setText($("training-note"), notes.filter(Boolean).map(sentence).join(" "));
  setButtons($("training-buttons"), [trainButton()]);
  reconcile($("in-training"), jobs(), job => job.network_id, copyOf("a-training"), drawJob);
  drawTimeline(jobs().length ? machines : []);
}

function drawJob(card, job) {
  const find = kind => card.querySelector(kind), network = part("network", job.network_id);
  setText(find("h3"), job.network);
  setText(find(".facts"), sentence(job.progress));
  Object.assign(find("progress"), {hidden: !job.steps, max: job.steps || 1, value: job.steps_done});
  setText(find(".quiet"), [job.setback, job.detail].filter(Boolean).map(sentence).join(" "));
  setText(find(".advice"), job.advice && sentence(job.advice));
  setButtons(find(".buttons"), [isGovernor() && {label: "Stop", onclick: () => openAction("stop", job.network, {model: job.network})}]);
  if (network) drawCurves(card, network);
}

/** Draws a row for each machine that is `online` or has taken part. */
function drawTimeline(online) {
  const known = part("community", "timeline");
  const isCurrent = !jobs().length || jobs().some(job => job.network_id == known?.network_id);
  const {seconds = 0, machines = [], activities = {}} = (isCurrent && known) || {};
  const byPeer = new Map();
  for (const row of [...online, ...machines]) byPeer.set(row.peer_id, {...byPeer.get(row.peer_id), ...row});
  const rows = [...byPeer.values()];
  const from = Math.min(seconds, ...machines.map(({spans}) => spans?.[0]?.start_s ?? seconds));  // a long job has only its end
  $("timeline").hidden = !rows.length;
  setText($("timeline-title"), jobs().length ? "What each machine does" : "What each machine did");
  reconcile($("timeline-rows"), rows.slice(0, MACHINES_DRAWN), row => row.peer_id, copyOf("a-timeline-row"), (line, row) => {
    setText(line.querySelector(".name"), name(row.peer_id));
    setText(line.querySelector(".quiet"), row.text ?? (jobs().length ? "is offline" : longestWait(row)));
    const track = line.querySelector(".track");
    track.hidden = !seconds;
    if (track.spans != row.spans) drawTrack(track, row, from, seconds);
  });
  $("timeline-axis").hidden = !seconds;
  setText($("timeline-axis").firstElementChild, from < 1 ? "start" : duration(from));
  setText($("timeline-axis").lastElementChild, duration(seconds));
  reconcile($("timeline-legend"), shares(activities), ([activity]) => activity, an("li"), (item, [activity, text]) => {
    item.dataset.activity = activity;
    setText(item, text);
  });
  const others = rows.length - MACHINES_DRAWN;
  setText($("timeline-note"), others > 0 ? `And ${plural(others, "other machine")}, under Machines.` : "");
}

function longestWait({waits = {}}) {
  const [why, seconds] = Object.entries(waits)[0] ?? [];
  return why && seconds >= WAIT_NAMED_S_MIN ? `waited ${duration(seconds)}: ${why}` : "";
}

function shares(activities) {
  const whole = Object.values(activities).reduce((sum, seconds) => sum + seconds, 0) || 1;
  return Object.entries(activities).map(([activity, seconds]) => [activity, `${activity} ${Math.round(100 * seconds / whole)}%`]);
}

function drawTrack(track, {spans, activities = {}}, from, to) {
  track.spans = spans;
  track.ariaLabel = shares(activities).map(([, text]) => text).join(", ") || "no work yet";
  track.replaceChildren(...(spans ?? []).map(({activity, why, start_s, seconds}) => {
    const bar = an("span")();
    bar.dataset.activity = activity;
    bar.title = `${capitalized(activity)} for ${duration(seconds)}${why && `: ${why}`}`;
    bar.style.left = percent((start_s - from) / (to - from));
    bar.style.width = percent(seconds / (to - from));
    return bar;
  }));
}
