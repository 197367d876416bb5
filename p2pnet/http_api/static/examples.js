// Lets the node's owner review saved examples and guests' suggestions, and contribute or withdraw
// the examples (examples.py). No text is ever parsed as HTML.

import {askAsOwner} from "./access.js";
import {$, box, button, element, setStatus} from "./common.js";
import {canHaveGuests, showWaiting} from "./guests.js";

const examplesCount = count => `${count.toLocaleString()} example${count == 1 ? "" : "s"}`;
const turn = (label, {content}) => box("turn", box("hint", label), box("text", content));

let shownExamples = [], suggestions = [];
let contribution = null;  // who can read one, and the last one; null until peers have answered

async function loadExamples() {
  shownExamples = [];
  suggestions = [];
  contribution = null;
  drawExamples();
  setStatus($("outcome"), "Loading…");
  try {
    await loadSaved();
    contribution = await askAsOwner("GET", "contribution");
    drawExamples();
    setStatus($("outcome"), contributionText(contribution.last));
  } catch (error) {
    setStatus($("outcome"), `You cannot contribute now: ${error.message}.`, true);
  }
}

/** Loads what is on this machine, which needs no peers. */
async function loadSaved() {
  const {folder, examples} = await askAsOwner("GET", "examples");
  suggestions = canHaveGuests() ? await askAsOwner("GET", "suggestions") : [];
  $("folder").title = folder;
  $("folder").textContent = examples.length ? "They stay on your machine until you contribute."
    : "There are none yet. Choose Keep, Edit or Compare below a reply.";
  shownExamples = examples.reverse();
  showWaiting(suggestions.length);
  drawExamples();
}

function contributionText(last) {
  if (!last) return "";
  const done = `You have contributed ${examplesCount(last.records)} as ${last.name}.`;
  if (!last.community) return `${done} To train on them, use --data ${last.name}.`;
  if (last.in_mix) return `${done} A governor has accepted them.`;
  if (last.excerpt_in_mix) return `${done} A governor has accepted some of them: see Accepted data in the dashboard.`;
  const until = last.expires_at_ms ? ` until ${new Date(last.expires_at_ms).toLocaleDateString()}` : "";
  return `${done} A governor can accept them for training${until}.`;
}

function drawExamples() {
  const contributed = new Set(contribution?.last?.examples), count = shownExamples.length;
  const isUnchanged = contributed.size == count && shownExamples.every(({id}) => contributed.has(id));
  const canContribute = contribution && count && !isUnchanged;
  $("examples").replaceChildren(...shownExamples.map(each => exampleCard(each, contributed.has(each.id))));
  $("suggestions").replaceChildren(...suggestions.map(suggestionCard));
  $("suggested").hidden = !suggestions.length;
  $("dismiss-all").hidden = suggestions.length < 2;
  $("contribute").hidden = !canContribute;
  $("contribute").textContent = `Contribute ${examplesCount(count)}`;
  $("withdraw-all").hidden = !contribution?.last;
  const replaced = contribution?.last ? " They replace your earlier contribution, and what you have deleted or changed since is withdrawn." : "";
  let notice = canContribute ? contribution.readers + replaced : "";
  if (contribution?.last && !count) notice = "The examples that you have contributed are still shared, until you withdraw them.";
  $("readers").textContent = notice;
}

/** Shows all of an example's text, unformatted, so that nothing is contributed unseen. */
function exampleCard({id, prompt, completion, chosen, rejected}, isContributed) {
  const roles = {system: "System", user: "You", assistant: "Model"};
  const replies = completion ? [turn("Reply", completion[0])] : [turn("Better", chosen[0]), turn("Worse", rejected[0])];
  return box("card",
    ...prompt.map(message => turn(roles[message.role] ?? message.role, message)), ...replies,
    box("row", isContributed && contribution.last.community ? button("Withdraw and delete", () => withdraw(id)) : button("Delete", () => deleteExample(id)),
      box("hint", isContributed ? "Contributed" : "")));
}

function suggestionCard(suggestion) {
  const {name, prompt, reply} = suggestion;
  const isSamePrompt = other => other.length == prompt.length && other.every(({content}, at) => content == prompt[at].content);
  const replaces = shownExamples.some(each => each.completion && isSamePrompt(each.prompt));
  return box("card",
    element("b", `Suggested by ${name}`),
    ...prompt.map(message => turn(message.role == "user" ? "Guest" : "Model", message)),
    turn("Reply", {content: reply}),
    box("row",
      button("Accept", () => decide("POST", [suggestion]), "primary"),
      button("Dismiss", () => decide("DELETE", [suggestion])),
      box("hint", replaces ? "It would replace your example for this question." : "")));
}

async function decide(method, chosen) {
  try {
    for (const {id} of chosen) await askAsOwner(method, `suggestions/${id}`);
    await loadSaved();
    $("review-lists").focus();
  } catch (error) {
    setStatus($("outcome"), `That failed: ${error.message}.`, true);
  }
}

async function deleteExample(id) {
  try {
    await askAsOwner("DELETE", `examples/${id}`);
  } catch (error) {
    return setStatus($("outcome"), `Not deleted: ${error.message}.`, true);
  }
  shownExamples = shownExamples.filter(each => each.id != id);
  drawExamples();
  $("review-lists").focus();
}

async function contribute() {
  $("contribute").disabled = true;
  setStatus($("outcome"), "Uploading…");
  try {
    const last = await askAsOwner("POST", "contribution", {reviewed: shownExamples.map(({id}) => id)});
    if (contribution) contribution.last = last;
    drawExamples();
    setStatus($("outcome"), [contributionText(last), ...last.withdrawn].join(" "));
  } catch (error) {
    await loadExamples();
    setStatus($("outcome"), `That failed: ${error.message}.`, true);
  }
  $("contribute").disabled = false;
}

/** Takes one example back, or else all of them, which then stay on this machine. */
async function withdraw(id) {
  if (!confirm(`Withdraw ${id ? "this example" : "all the examples that you have contributed"}? Every machine deletes its copy.`)) return;
  setStatus($("outcome"), "Withdrawing…");
  try {
    const {withdrawn} = await askAsOwner("POST", "withdrawal", {examples: id ? [id] : null});
    if (id) await askAsOwner("DELETE", `examples/${id}`);
    await loadExamples();
    setStatus($("outcome"), withdrawn.join(" ") || "Withdrawn.");
    $("review-lists").focus();
  } catch (error) {
    setStatus($("outcome"), `That failed: ${error.message}.`, true);
  }
}

export function startExamples() {
  $("open-review").onclick = () => {
    $("review").showModal();
    loadExamples();
  };
  $("dismiss-all").onclick = () => {
    if (confirm(`Delete these ${suggestions.length} suggestions?`)) decide("DELETE", suggestions);
  };
  $("contribute").onclick = contribute;
  $("withdraw-all").onclick = () => withdraw();
}
