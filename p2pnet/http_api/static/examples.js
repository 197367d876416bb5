// Lets the node's owner review saved examples and guests' suggestions, and contribute or withdraw
// the examples (examples.py).

import {askAsOwner} from "./access.js";
import {card} from "./cards.js";
import {$, box, button, element, setStatus} from "./common.js";
import {revise, save, sharedWith, textsOf} from "./conversations.js";
import {discardDrafts} from "./drafts.js";
import {canHaveGuests, showWaiting} from "./guests.js";

const examplesCount = count => `${count.toLocaleString()} example${count == 1 ? "" : "s"}`;
const ROLES = {system: "System", user: "You", assistant: "Model"};

let chat;  // see `startExamples`
let shownExamples = [], suggestions = [];
// What was deleted or dismissed keeps its card until the page is closed, so that this can be undone.
let deleted = [], dismissed = [];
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
    setStatus($("outcome"), [contributionText(contribution.last), ...contribution.rejected].join(" ").trim());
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
  // Undo would replace an example that has since been saved for the same prompt.
  const isRival = (one, other) => !one.chosen == !other.chosen && JSON.stringify(one.prompt) == JSON.stringify(other.prompt);
  deleted = deleted.filter(gone => !examples.some(each => isRival(each, gone)));
  showWaiting(suggestions.length);
  drawExamples();
}

function contributionText(last) {
  if (!last) return "";
  const done = `You have contributed ${examplesCount(last.records)} as ${last.name}.`;
  if (!last.community) return `${done} To train on them, use --data ${last.name}.`;
  if (last.in_mix) return `${done} A governor has accepted them.`;
  if (last.excerpt_in_mix) return `${done} A governor has accepted some of them: the others are marked.`;
  const until = last.expires_at_ms ? ` until ${new Date(last.expires_at_ms).toLocaleDateString()}` : "";
  return `${done} A governor can accept them for training${until}.`;
}

function drawExamples() {
  const contributed = new Set(contribution?.last?.examples), count = shownExamples.length;
  const isUnchanged = contributed.size == count && shownExamples.every(({id}) => contributed.has(id));
  const canContribute = contribution && count && !isUnchanged;
  const newestFirst = [...shownExamples, ...deleted].sort((one, other) => new Date(other.saved_at) - new Date(one.saved_at));
  $("examples").replaceChildren(...newestFirst.map(each => exampleCard(each, contributed.has(each.id))));
  $("suggestions").replaceChildren(...[...suggestions, ...dismissed].map(suggestionCard));
  $("suggested").hidden = !$("suggestions").children.length;
  $("dismiss-all").hidden = suggestions.length < 2;
  $("contribute").hidden = !canContribute;
  $("contribute").textContent = `Contribute ${examplesCount(count)}`;
  $("withdraw-all").hidden = !contribution?.last;
  const replaced = contribution?.last ? " They replace your earlier contribution." : "";
  const saved = new Set(shownExamples.map(({id}) => id));
  $("earlier").hidden = !(canContribute && contribution.last?.community && [...contributed].some(id => !saved.has(id)));
  if ($("earlier").hidden) $("withdraws-earlier").checked = false;
  let notice = canContribute ? contribution.readers + replaced : "";
  if (contribution?.last && !count) notice = "The examples that you have contributed are still shared, until you withdraw them.";
  $("readers").textContent = notice;
}

/** An example as POST /examples takes it. */
const bodyOf = ({prompt, completion, chosen, rejected}) => ({prompt, reply: (completion ?? chosen)[0].content, rejected: rejected?.[0].content});
const conversationOf = ({prompt, reply}) => [...textsOf(prompt), reply];
const chatsOf = body => sharedWith(conversationOf(body)).filter(({count}) => count == conversationOf(body).length);

/** `body` with the texts of its card's editor. */
const edited = ({prompt}, texts) =>
  ({prompt: prompt.map(({role}, at) => ({role, content: texts[at]})), reply: texts[prompt.length], rejected: texts[prompt.length + 1]});

function turnsOf({prompt, reply, rejected}, roles = ROLES) {
  const replies = rejected ? [{label: "Better", content: reply}, {label: "Worse", content: rejected}] : [{label: "Reply", content: reply}];
  return [...prompt.map(({role, content}) => ({label: roles[role] ?? role, content})), ...replies];
}

function exampleCard(example, isContributed) {
  const {id} = example, body = bodyOf(example), turns = turnsOf(body);
  if (deleted.includes(example)) {
    const undo = button("Undo", () => change(() => askAsOwner("POST", "examples", {...body, saved_at: example.saved_at})));
    return removed(card({id, turns, actions: [box("hint", "Deleted."), undo]}));
  }
  const conversation = chatsOf(body)[0]?.conversation;
  const openChat = () => {
    $("review").close();
    chat.open(conversation);
  };
  const actions = [
    isContributed && contribution.last.community ? button("Withdraw and delete", () => withdraw(id))
      : button("Delete", () => change(() => deleteExample(example))),
    conversation ? button("Open chat", openChat) : "",
    box("hint", !isContributed ? "" : contribution.last.left_out?.includes(id) ? "Contributed, but left out by a governor" : "Contributed"),
  ];
  return card({id, turns, actions, save: texts => editExample(id, body, edited(body, texts))});
}

const removed = node => Object.assign(node, {className: "card removed"});

/** The example's chat, and the other examples from that, get the same edit. */
async function editExample(id, before, after) {
  await revise(conversationOf(before), conversationOf(after), revisions =>
    askAsOwner("POST", "examples", {...after, original: before.reply, replaces: id, revisions}));
  for (const {conversation, start, count} of before.prompt[0].role == "system" ? chatsOf(after) : []) {
    const reply = conversation.messages[start + count - 1];
    if (reply.system == before.prompt[0].content) reply.system = after.prompt[0].content;
    save(conversation);
  }
  discardDrafts(id);
  chat.redraw();
  await change();
}

async function deleteExample(example) {
  await askAsOwner("DELETE", `examples/${example.id}`);
  if (!deleted.some(({id}) => id == example.id)) deleted.push(example);
}

function suggestionCard(suggestion) {
  const {id, name, prompt} = suggestion;
  const shown = {id, heading: [element("b", `Suggested by ${name}`)], turns: turnsOf(suggestion, {...ROLES, user: "Guest"})};
  if (dismissed.includes(suggestion)) {
    const accept = button("Accept after all", () => change(() => acceptAs(suggestion, suggestion)));
    return removed(card({...shown, actions: [box("hint", "Dismissed."), accept]}));
  }
  const isSamePrompt = other => other.length == prompt.length && other.every(({content}, at) => content == prompt[at].content);
  const replaces = shownExamples.some(each => each.completion && isSamePrompt(each.prompt));
  const actions = [
    button("Accept", () => change(() => askAsOwner("POST", `suggestions/${id}`)), "primary"),
    button("Dismiss", () => change(() => dismiss([suggestion]))),
    box("hint", replaces ? "It would replace your example for this question." : ""),
  ];
  return card({...shown, actions, saveLabel: "Accept", save: texts => acceptAs(suggestion, edited(suggestion, texts)).then(() => change())});
}

async function acceptAs({id}, {prompt, reply}) {
  await askAsOwner("POST", "examples", {prompt, reply});
  await askAsOwner("DELETE", `suggestions/${id}`);
  dismissed = dismissed.filter(each => each.id != id);
  discardDrafts(id);
}

async function dismiss(chosen) {
  for (const suggestion of chosen) {
    await askAsOwner("DELETE", `suggestions/${suggestion.id}`);
    if (!dismissed.includes(suggestion)) dismissed.push(suggestion);
    discardDrafts(suggestion.id);
  }
}

/** Makes a change, if one is given, and shows the lists as they then are. */
async function change(make) {
  try {
    await make?.();
    await loadSaved();
    $("review-lists").focus();
  } catch (error) {
    setStatus($("outcome"), `That failed: ${error.message}.`, true);
  }
}

async function contribute() {
  if ($("examples").querySelector("textarea")) return setStatus($("outcome"), "Save or cancel your edit first.", true);
  $("contribute").disabled = true;
  setStatus($("outcome"), "Uploading…");
  try {
    const last = await askAsOwner("POST", "contribution", {reviewed: shownExamples.map(({id}) => id), withdraws_earlier: $("withdraws-earlier").checked});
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
  if (!confirm(`Withdraw ${id ? "this example" : "all the examples that you have contributed"}? Every machine deletes its copy, and releases that learned it cannot be restored.`)) return;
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

/** `given.open` shows a conversation, and `given.redraw` the open one after an edit. */
export function startExamples(given) {
  chat = given;
  $("open-review").onclick = () => {
    $("review").showModal();
    loadExamples();
  };
  $("dismiss-all").onclick = () => {
    if (confirm(`Delete these ${suggestions.length} suggestions?`)) change(() => dismiss(suggestions));
  };
  $("contribute").onclick = contribute;
  $("withdraw-all").onclick = () => withdraw();
}
