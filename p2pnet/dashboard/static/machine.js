// Draws the panel for this machine, and pauses and resumes its node (controls.py).

import {$, capitalized, date, duration, me, part, plural, reason, sentence, setLines, setText, size, view} from "./common.js";
import {readAsOwner} from "./owner.js";

const ROLES = {
  trusted: "It is a trusted node: it directs the training, stores the community's models and data, and answers in the chat.",
  host: "It has a governor's credential: it hosts and trains the model, and answers prompts.",
  trainer: "It trains the community's model when a job runs, and works for nobody else.",
  router: "It contributes no memory, so it only routes and relays for peers.",
};
const STANDINGS = {
  standing: "It also verifies other machines' work",
  newcomer: "It is a newcomer",
  none: "It does not train yet",
  suspended: "It is suspended",
  quarantined: "It is in quarantine",
};
const ACTIVITIES = {
  training: "Training", verifying: "Verifying", aggregating: "Aggregating", loading: "Loading", downloading: "Downloading",
  waiting: "Waiting", routing: "Routing",
};
const PENALTIES = new Map([["suspended", "Suspended"], ["quarantined", "In quarantine"]]);

export function drawMachine() {
  const member = me(), {mine} = view;
  $("machine").hidden = !member || !mine;
  if ($("machine").hidden) return;
  const networks = (part("community", "networks") ?? view.networks ?? []).map(id => part("network", id)).filter(Boolean);
  const isDrained = !member.hosting && !member.paused && member.memory_bytes > 0;
  const isOff = member.paused || !!mine.paused || isDrained;
  const {machine, share, text = {}} = part("community", "state") ?? {};
  const doing = ACTIVITIES[machine?.activity] ?? activity(member, mine, networks);
  const standing = standingOf(member, networks), penalty = PENALTIES.get(standing?.standing);
  setText($("machine-state"), isOff ? (isDrained && !mine.paused ? "Drained" : "Paused") : penalty ?? doing);
  $("machine-state").classList.toggle("off", isOff || !!penalty);
  setLines($("machine-facts"), "p", [
    mine.resumes_in_s ? `It resumes in ${duration(mine.resumes_in_s)}.` : mine.paused && `${capitalized(mine.paused)}.`,
    !isOff && !text.left_out && text.machine && `${capitalized(text.machine)}.`,
    text.warning && `Warning: ${text.warning}.`,
    text.left_out && `Left out: ${text.left_out}.`,
    penalty && !text.left_out && standingText(standing),
  ]);
  setLines($("machine-details"), "p", [
    !isOff && !penalty && view.community?.found && ROLES[role(member, view.community)],
    standing && !text.left_out && !penalty && !isOff && standingText(standing),
    member.memory_bytes && `${member.name} offers ${plural(member.cpus, "CPU")} and ${size(member.memory_bytes)}.`,
    text.cost && sentence(text.cost),
    mine.traffic && `Traffic: ${mine.traffic}.`,
    mine.hosted.length && `It hosts ${mine.hosted.map(each => each.network).join(", ")}.`,
  ]);
  const {steps = 0, computed_s = 0, lent_s = 0} = mine.today;
  setText($("today-steps"), steps.toLocaleString());
  setText($("today-computed"), duration(computed_s));
  setText($("today-available"), duration(lent_s));
  setText($("machine-share"), share?.share ? `It has done ${text.share}. Thank you!` : "");
  setText($("switch"), isOff ? "Resume" : "Pause");
  $("switch").value = isOff ? "resume" : "pause";
  $("pause-for").hidden = isOff;
}

function role({id, memory_bytes}, {trusted, may_host}) {
  if (trusted.some(each => each.id == id)) return "trusted";
  return !memory_bytes ? "router" : may_host ? "host" : "trainer";
}

function activity(member, mine, networks) {
  const isIn = network => network.round.includes(member.id) || Object.values(network.hosts).flat().includes(member.id);
  const training = networks.filter(network => network.state == "training" && isIn(network));
  if (training.length) return `Training ${training.map(network => network.name).join(", ")}`;
  return mine.hosted.length ? "Hosting" : member.memory_bytes ? "Ready for work" : "Routing";
}

function standingOf(member, networks) {
  const rows = [...networks].sort((a, b) => (b.state == "training") - (a.state == "training")).flatMap(network => network.volunteers);
  return rows.find(row => row.peer_id == member.id && Object.hasOwn(STANDINGS, row.standing));
}

function standingText(row) {
  return `${STANDINGS[row.standing]}${row.until_ms ? ` until ${date(row.until_ms)}` : ""}${row.why && `: ${row.why}`}.`;
}

let isSwitching = false;

async function switchNode() {
  if (isSwitching) return;
  const isPause = $("switch").value == "pause", seconds = $("pause-for").value;
  const say = text => setText($("switched"), text);
  isSwitching = true;
  say(isPause ? "Pausing…" : "Resuming…");
  try {
    const path = isPause ? `pause${seconds && `?for_s=${seconds}`}` : "resume";
    const {left} = await readAsOwner(path, {method: "POST"});
    say(left ? `${plural(left, "part")} of a model must wait for another machine, or until you resume.` : "");
  } catch (error) {
    say(`That failed: ${reason(error)}.`);
  }
  isSwitching = false;
}

$("switch").onclick = switchNode;
