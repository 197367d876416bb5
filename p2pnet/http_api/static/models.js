// The list of models, and who would see a prompt for the chosen one.

import {ask, askAsOwner, isElsewhere, isGuest} from "./access.js";
import {$, element, saveSetting, sentence, setting} from "./common.js";
import {Wait} from "./waits.js";

const AWAITED_POLL_MS = 10_000, SLOW_CHECK_MS = 1000;
const KINDS = {
  community: {label: "Your community's model", about: "Your community's current release."},
  imported: {label: "Imported, before any training here", about: "An imported model, without any training here."},
  trainable: {label: "Training runs", about: "A training run. Its replies change while it trains."},
  snapshot: {label: "Snapshots of training runs", about: "A fixed snapshot, made for a release. It may not be approved."},
  unknown: {label: "Others", about: ""}
};

/** Who sees prompts, as the page says: {local, only_local, text}; null outside a community. */
export let readers;
let readersAsked = 0, awaitedPoll, choosing, loading;
let models = [], listing;
let release;  // the community's when the page last looked: "" if it had none, and null if the page never has

function drawModels(wanted) {
  const groups = Object.entries(KINDS).map(([kind, {label}]) => {
    const group = element("optgroup", "", {label});
    group.append(...models.filter(model => model.kind == kind).map(({id}) => new Option(id, id)));
    return group;
  });
  $("model").replaceChildren(...groups.filter(group => group.children.length));
  $("model").value = models.some(({id}) => id == wanted) ? wanted : models[0]?.id;
  explainModel();
}

function explainModel() {
  const about = KINDS[models.find(({id}) => id == $("model").value)?.kind]?.about ?? "";
  const awaited = readers?.awaited && `This machine is still preparing the new release, ${readers.awaited}. Until then, the earlier model answers.`;
  $("model-about").textContent = awaited || about;
  $("model-about").className = awaited ? "warning" : "hint";
}

async function loadModels() {
  let found;
  try {
    found = (await ask("GET", "v1/models")).data.filter(model => model.capabilities.includes("chat"));
  } catch (error) {
    const needsKey = error.status == 401 && !isGuest;
    if (needsKey) $("ask-token").hidden = false;
    $("problem").textContent = needsKey && !$("token").value ? "" : sentence(error.message);
    return;
  }
  const advice = isGuest ? "tell the person who invited you" : "start the machines that have one, or import one";
  $("problem").textContent = found.length ? "" : `No chat model is online: ${advice}.`;
  $("ask-token").hidden = true;
  const before = $("model").value;
  // The server's list may be a few seconds older than the first release.
  if (!isGuest && models[0]?.kind == "community" && found[0]?.kind != "community") found.unshift(models[0]);
  if (JSON.stringify(found) != JSON.stringify(models)) {
    models = found;
    drawModels(!release && models[0]?.kind == "community" ? models[0].id : before);
  }
  if (readers === undefined || $("model").value != before) refreshReaders();
}

export const refreshModels = () => listing = loadModels();

/** Settles which model answers the next question. Returns a note if that is another release than before. */
export async function chooseModel(signal) {
  if (!$("model").value) await listing;
  if (!$("model").value || isGuest) await refreshModels();  // one may have been imported or released since
  if (!$("model").value) throw new Error($("problem").textContent || "enter the server's API key below");
  const note = isGuest ? "" : await followRelease(signal);
  saveSetting("model", $("model").value);
  return note;
}

/** Moves to a community's first release, and says when its name has come to mean another one. */
async function followRelease(signal) {
  const community = await ask("GET", "community", undefined, {signal}), before = release;
  if (!community) return "";
  const isNew = community.release && community.release != before;
  if (isNew && !before && models[0]?.kind != "community") {
    models = [{id: community.name, kind: "community"}, ...models.filter(({id}) => id != community.name)];
    drawModels(community.name);
  }
  const switches = isNew && before !== null && $("model").value == community.name;
  if (switches && (await checkReaders(signal))?.awaited) return "";
  saveSetting("release", release = community.release ?? "");
  return switches ? `${community.name} has switched to another release, which answers from here on.` : "";
}

/** Asks who would see a prompt, shows that, and returns it. It waits while this machine loads the model. */
async function checkReaders(signal, wait) {
  await choosing;
  const number = ++readersAsked;
  const headers = wait && {"X-Wait-Id": wait.id};
  const show = (found, text) => {
    if (number != readersAsked) return;
    readers = found;
    if (found) $("local").checked = found.only_local;
    const server = isElsewhere ? `The server ${location.hostname} sees your prompts. It says: ` : "";
    $("privacy").hidden = found === null;
    $("who-reads").textContent = text ? server + text : "";
    explainModel();
    clearTimeout(awaitedPoll);
    if (found?.awaited) awaitedPoll = setTimeout(() => checkReaders().catch(() => {}), AWAITED_POLL_MS);
  };
  try {
    const found = await ask("GET", `readers?${new URLSearchParams({model: $("model").value})}`, undefined, {signal, headers});
    show(found, found?.text);
    return found;
  } catch (error) {
    if (error.status) show(undefined, error.message);
    throw error;
  }
}

function refreshReaders() {
  if (isGuest || !$("model").value) return;
  readers = undefined;
  $("who-reads").textContent = "No prompt leaves this machine before this line says who would see it.";
  loading?.stop();
  const wait = loading = new Wait($("who-reads"), "waiting for the model");
  const slow = setTimeout(() => { $("privacy").hidden = false; }, SLOW_CHECK_MS);  // outside a community it stays hidden
  checkReaders(undefined, wait).catch(() => {}).finally(() => {  // the request for a reply will say why
    clearTimeout(slow);
    wait.stop();
  });
}

/** Throws if others would see a prompt, and the page had not yet said who does. */
export async function checkTold(told, signal, wait) {
  if (isGuest) return;  // their page always says that others do
  const now = $("model").value && await checkReaders(signal, wait);
  if (now && !now.local && !told) throw new Error(`Not sent. ${now.text} Repeat it to agree.`);
}

/** Has the node store whether prompts must stay on its machine. Resolves to whether it has. */
async function choose(onlyLocal) {
  readersAsked++;  // earlier answers are out of date
  try {
    await askAsOwner("PUT", "readers", {only_local: onlyLocal});
    return true;
  } catch (error) {
    $("problem").textContent = sentence(error.message);
    return false;
  }
}

export function startModels() {
  release = setting("release");
  if (setting("model")) $("model").add(new Option(setting("model")));  // the first listing takes seconds
  $("model").onfocus = refreshModels;
  $("model").onchange = () => {
    saveSetting("model", $("model").value);
    refreshReaders();
    explainModel();
  };
  // Until 0.6.0, each browser stored the choice.
  if (setting("local")) choosing = choose(true).then(isStored => isStored && saveSetting("local", ""));
  $("local").onchange = () => {
    choosing = choose($("local").checked);
    refreshReaders();
  };
  // Another tab or program may have changed it.
  window.addEventListener("focus", () => readers && checkReaders().catch(() => {}));
  refreshModels();
}
