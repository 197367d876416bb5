// The open conversation, and the start of the page.

import {isElsewhere, isGuest, takeOwnerToken} from "./access.js";
import {$, announce, box, button, copyButton, element, iconButton, ignoreDoubleClicks, onKeys, saveSetting, sentence, setting} from "./common.js";
import {asTitle, find, lastOpen, load, newConversation, promptOf, rememberOpen, remove, save} from "./conversations.js";
import {Draft} from "./drafts.js";
import {startExamples} from "./examples.js";
import {feedbackPanel} from "./feedback.js";
import {Generation, running} from "./generation.js";
import {refreshGuests, startGuests} from "./guests.js";
import {chooseModel, refreshModels, startModels} from "./models.js";
import {ReplyView, keepScrolledDown} from "./rendering.js";
import {drawSidebar, startSidebar} from "./sidebar.js";

let current;
const asking = new Map();  // by conversation: {at, nodes}, the question that is being answered and its reply so far
const failures = new WeakMap();  // by conversation: why its last question got no whole reply

function open(conversation) {
  current = conversation;
  rememberOpen(current);
  drawSidebar(current);
  drawMessages();
  drawMessageBox();
}

// Drawing

const scrollDown = () => { $("talk").scrollTop = $("talk").scrollHeight; };
const note = text => element("p", text, {className: "note"});

function drawMessages() {
  for (const [conversation, generation] of running) if (!asking.has(conversation)) generation.end();  // of Compare
  const {at: end, nodes = []} = asking.get(current) ?? {};
  $("talk").replaceChildren();
  current.messages.slice(0, end).forEach((message, at) => {
    if (message.role == "user") return $("talk").append(questionNode(message.content, at));
    const view = new ReplyView("assistant");
    view.show(message.content);
    $("talk").append(view.node);
    finishReply(view, at);
  });
  $("talk").append(...nodes);
  drawFailure();
  scrollDown();
}

function questionNode(content, at, isBeingAsked = false) {
  const draft = new Draft(current.id, at), edit = iconButton("edit", "Edit question", () => {
    const editor = showEditor();
    editor.focus();
    editor.selectionStart = editor.value.length;
  });
  const shown = [
    element("p", content, {className: "user text", dir: "auto"}),
    box("row", copyButton("Copy question", () => content), edit)
  ];
  const node = box("question", ...shown);
  if (draft.text !== null && !isBeingAsked) showEditor();
  return node;

  function showEditor() {
    const editor = draft.bind(element("textarea", "", {rows: 3, dir: "auto", ariaLabel: "Your question"}), content);
    const submit = () => { if (editor.value.trim()) askAgain(at, editor.value.trim()); };
    const cancel = () => {
      draft.text = null;
      node.replaceChildren(...shown);
      edit.focus();
    };
    onKeys(editor, {Enter: submit, Escape: cancel});
    node.replaceChildren(editor, box("row", button("Ask again", submit, "primary"), button("Cancel", cancel)));
    return editor;
  }
}

/** Adds what follows the reply with index `at`. */
function finishReply(view, at) {
  const {messages} = current, reply = messages[at];
  view.node.after(feedbackPanel(view, current, at, () => askAgain(at - 1, messages[at - 1].content)));
  $("truncated")?.remove();
  if (reply.from) {
    const text = `The conversation exceeds the model's context, so its first ${reply.from} messages are no longer sent.`;
    $("talk").append(Object.assign(note(text), {id: "truncated"}));
  }
}

// Asking

function askAgain(at, content) {
  running.get(current)?.end();
  focusMessage();
  answer(current, at, content);
}

/** Asks `content` as the message with index `at`. The conversation changes only if there is a reply. */
async function answer(conversation, at, content) {
  const earlier = conversation.messages, messages = [...earlier.slice(0, at), {role: "user", content}];
  // A reply keeps its system prompt, which may have changed by the time it is corrected.
  const reply = {role: "assistant", system: isGuest ? "" : $("system").value.trim(), from: 0};
  const view = new ReplyView("assistant"), nodes = [questionNode(content, at, true), view.node];
  const generation = new Generation(conversation, view);
  asking.set(conversation, {at, nodes});
  failures.delete(conversation);
  if (at < earlier.length) drawMessages();
  $("failure")?.remove();
  $("talk").append(...nodes);
  scrollDown();
  announce("");
  generation.onend = () => {
    const {text, isCutOff, isComplete, dropped} = generation, isRetry = earlier[at]?.content == content;
    asking.delete(conversation);
    if (!text || (isRetry && !isComplete)) return conversation == current && open(current);
    messages.push({...reply, content: text, isCutOff, from: reply.from + dropped});
    if (at == earlier.length) unanswered(conversation).text = null;
    const edited = new Draft(conversation.id, at);
    if (edited.text?.trim() == content) edited.text = null;
    // Only the model's own last reply is ever replaced, and only by a whole one.
    const isSafe = at == earlier.length || (at + 2 == earlier.length && isComplete && !earlier[at + 1].isSaved);
    if (isSafe && conversation.messages == earlier) keepReply(conversation, messages, view);
    else keepAsBranch(conversation, messages);
    announce("The model has replied.");
  };
  try {
    const switched = await chooseModel(generation.signal);
    if (switched) {
      nodes.unshift(note(switched));
      nodes[1].before(nodes[0]);
    }
    reply.model = $("model").value;
    if (messages[at - 1]?.model == reply.model) reply.from = messages[at - 1].from;
    await generation.run(promptOf(messages, at + 1, reply));
    if (!generation.text) throw new Error("the model's reply was empty: ask again");
    generation.end();
  } catch (error) {
    if (generation.signal.aborted) return;
    generation.end();
    failures.set(conversation, sentence(error.message));
    if (conversation == current) drawFailure();
  }
}

function drawFailure() {
  if (!failures.has(current)) return;
  $("talk").append(element("p", failures.get(current), {id: "failure", className: "error", role: "alert"}));
  if ($("problem").textContent == failures.get(current)) $("problem").textContent = "";
  scrollDown();
}

function keepReply(conversation, messages, view) {
  save(Object.assign(conversation, {messages, changedAt: Date.now(), opening: undefined}));
  drawSidebar(current);
  if (conversation == current) keepScrolledDown(() => finishReply(view, messages.length - 1));
}

function keepAsBranch(original, messages) {
  const branch = newConversation(asTitle(`Branch: ${messages.at(-2).content}`), structuredClone(messages));
  save(Object.assign(branch, {changedAt: Date.now()}));
  if (original != current) return drawSidebar(current);
  new Draft(branch.id, "message").text = typed(original).text;
  open(branch);
  keepScrolledDown(() => $("talk").append(note("This is a new branch. The original is still among your chats.")));
}

// The message box

/** What is in a conversation's box. All new ones share theirs. */
const typed = ({id}) => new Draft(find(id) ? id : "new", "message");
/** A question that was sent. If no reply comes, it returns to the box. */
const unanswered = ({id}) => new Draft(id, "unanswered");

function drawMessageBox() {
  $("text").value = [!asking.has(current) && unanswered(current).text, typed(current).text].filter(Boolean).join("\n");
  fitMessageBox();
  drawSendButton();
}

function storeMessageBox() {
  typed(current).text = $("text").value || null;
  if (!asking.has(current)) unanswered(current).text = null;
  fitMessageBox();
}

function drawSendButton() {
  $("send").textContent = running.has(current) ? "Stop" : "Send";
}

function fitMessageBox() {
  $("text").style.height = "";
  if ($("text").value) $("text").style.height = `${$("text").scrollHeight}px`;
}

function focusMessage() {
  if (!matchMedia("(pointer: coarse)").matches) $("text").focus();  // a phone's keyboard would hide the reply
}

function send() {
  const content = $("text").value.trim();
  if (running.has(current) || !content) return;
  $("text").value = "";
  storeMessageBox();
  unanswered(current).text = content;
  if (!current.messages.length) {
    save(Object.assign(current, {opening: content, changedAt: Date.now()}));
    drawSidebar(current);
  }
  answer(current, current.messages.length, content);
}

function startMessageBox() {
  $("form").onsubmit = event => {
    event.preventDefault();
    if (running.has(current)) running.get(current).end();
    else send();
  };
  onKeys($("text"), {Enter: send, Escape: () => running.get(current)?.end()});
  $("text").oninput = storeMessageBox;
  document.addEventListener("running", drawSendButton);
  $("system-preview").textContent = $("system").value = setting("system") ?? "";
  $("system").oninput = () => saveSetting("system", $("system-preview").textContent = $("system").value);
}

// The start

function openToWrite(conversation) {
  if (conversation != current) open(conversation);
  focusMessage();
}

function deleteConversation(conversation) {
  asking.delete(conversation);
  if (running.has(conversation)) Object.assign(running.get(conversation), {onend: null}).end();
  remove(conversation);
  if (conversation == current) open(newConversation());
  else drawSidebar(current);
}

function followOtherTab(id) {
  if (id == current.id && !running.has(current)) open(find(id) ?? newConversation());
  else drawSidebar(current);
}

takeOwnerToken();
ignoreDoubleClicks();
load(followOtherTab);
startSidebar({open: openToWrite, remove: deleteConversation});
startMessageBox();
startModels();
startExamples({open, redraw: drawMessages});
startGuests();
open(lastOpen() ?? newConversation());
$("new").onclick = () => openToWrite(newConversation());
$("token").onchange = async () => {
  await refreshModels();
  drawMessages();  // rendering needs the key too
  if ($("ask-token").hidden) focusMessage();
};
$("unencrypted").hidden = location.protocol == "https:" || !(isGuest || isElsewhere);
for (const each of document.querySelectorAll("[data-closes]")) each.onclick = () => each.closest("dialog").close();
document.addEventListener("shown", focusMessage);  // from the dashboard's tabs.js
addEventListener("pagehide", () => running.forEach(generation => generation.end()));
addEventListener("hashchange", () => {
  takeOwnerToken();
  refreshGuests();
  if (isGuest) refreshModels();
});
