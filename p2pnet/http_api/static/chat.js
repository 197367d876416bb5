// The open conversation, and the start of the page.

import {isElsewhere, isGuest, takeOwnerToken} from "./access.js";
import {$, announce, box, button, copyButton, element, iconButton, onKeys, randomId, saveSetting, sentence, setting} from "./common.js";
import {find, lastOpen, load, newConversation, promptOf, rememberOpen, remove, save, titleOf} from "./conversations.js";
import {startExamples} from "./examples.js";
import {feedbackPanel} from "./feedback.js";
import {Generation, running} from "./generation.js";
import {refreshGuests, startGuests} from "./guests.js";
import {chooseModel, refreshModels, startModels} from "./models.js";
import {ReplyView, keepScrolledDown} from "./rendering.js";
import {drawSidebar, startSidebar} from "./sidebar.js";

let current;

function open(conversation) {
  running?.end();
  current = conversation;
  rememberOpen(current);
  drawSidebar(current);
  drawMessages(current.messages);
}

// Drawing

const scrollDown = () => { $("talk").scrollTop = $("talk").scrollHeight; };
const note = text => element("p", text, {className: "note"});

function drawMessages(messages) {
  $("talk").replaceChildren();
  messages.forEach((message, at) => {
    if (message.role == "user") return drawQuestion(message.content, at);
    const view = new ReplyView("assistant");
    view.show(message.content);
    $("talk").append(view.node);
    finishReply(view, messages, at);
  });
  scrollDown();
}

function drawQuestion(content, at) {
  const edit = iconButton("edit", "Edit question", showEditor);
  const shown = [
    element("p", content, {className: "user text", dir: "auto"}),
    box("row", copyButton("Copy question", () => content), edit)
  ];
  const node = box("question", ...shown);
  $("talk").append(node);
  return node;

  function showEditor() {
    const editor = element("textarea", content, {rows: 3, dir: "auto", ariaLabel: "Your question"});
    const submit = () => { if (editor.value.trim()) askAgain(at, editor.value.trim()); };
    const cancel = () => {
      node.replaceChildren(...shown);
      edit.focus();
    };
    onKeys(editor, {Enter: submit, Escape: cancel});
    node.replaceChildren(editor, box("row", button("Ask again", submit, "primary"), button("Cancel", cancel)));
    editor.focus();
    editor.selectionStart = content.length;
  }
}

/** Adds what follows the reply with index `at`. */
function finishReply(view, messages, at) {
  const conversation = current, reply = messages[at];
  view.node.after(feedbackPanel(view, promptOf(messages, at, reply), reply, {
    onRetry: () => askAgain(at - 1, messages[at - 1].content),
    onChange: () => save(conversation)
  }));
  $("truncated")?.remove();
  if (reply.from) {
    const text = `The conversation exceeds the model's context, so its first ${reply.from} messages are no longer sent.`;
    $("talk").append(Object.assign(note(text), {id: "truncated"}));
  }
}

// Asking

function askAgain(at, content) {
  running?.end();
  drawMessages(current.messages.slice(0, at));
  focusMessage();
  answer(at, content);
}

/** Asks `content` as the message with index `at`. The conversation changes only if there is a reply. */
async function answer(at, content) {
  const messages = [...current.messages.slice(0, at), {role: "user", content}];
  // A reply keeps its system prompt, which may have changed by the time it is corrected.
  const reply = {role: "assistant", system: isGuest ? "" : $("system").value.trim(), from: 0};
  $("failure")?.remove();
  const question = drawQuestion(content, at), view = new ReplyView("assistant"), generation = new Generation(view);
  $("talk").append(view.node);
  scrollDown();
  announce("");
  generation.onend = () => {
    const {text, isCutOff, dropped} = generation;
    if (!text) return takeBack(at, content);
    messages.push({...reply, content: text, isCutOff, from: reply.from + dropped});
    keepReply(messages, view);
  };
  try {
    const switched = await chooseModel(generation.signal);
    if (switched) question.before(note(switched));
    reply.model = $("model").value;
    if (messages[at - 1]?.model == reply.model) reply.from = messages[at - 1].from;
    await generation.run(promptOf(messages, at + 1, reply));
    if (!generation.text) throw new Error("the model's reply was empty: ask again");
    generation.end();
  } catch (error) {
    if (generation.signal.aborted) return;
    generation.end();
    $("talk").append(element("p", sentence(error.message), {id: "failure", className: "error", role: "alert"}));
    if ($("problem").textContent == $("failure").textContent) $("problem").textContent = "";
    scrollDown();
  }
}

/** Stores `messages`, which end with a new reply: in a new conversation, if later ones would be lost. */
function keepReply(messages, view) {
  const isBranch = messages.length < current.messages.length;
  const conversation = isBranch ? newConversation(`Branch: ${titleOf(current)}`) : current;
  save(Object.assign(conversation, {messages: isBranch ? structuredClone(messages) : messages, changedAt: Date.now()}));
  if (isBranch) {
    open(conversation);
    keepScrolledDown(() => $("talk").append(note("This is a new branch. The original is still among your chats.")));
  } else {
    drawSidebar(current);
    keepScrolledDown(() => finishReply(view, messages, messages.length - 1));
  }
  announce("The model has replied.");
}

/** Shows the conversation as it was, and returns an unanswered question to the message box. */
function takeBack(at, content) {
  drawMessages(current.messages);
  if (current.messages[at]?.content != content) setMessage([content, $("text").value].filter(Boolean).join("\n"));
}

// The message box

function setMessage(text) {
  $("text").value = text;
  fitMessageBox();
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
  if (running || !content) return;
  setMessage("");
  answer(current.messages.length, content);
}

function startMessageBox() {
  $("form").onsubmit = event => {
    event.preventDefault();
    if (running) running.end();
    else send();
  };
  onKeys($("text"), {Enter: send, Escape: () => running?.end()});
  $("text").oninput = fitMessageBox;
  $("system-preview").textContent = $("system").value = setting("system") ?? "";
  $("system").oninput = () => saveSetting("system", $("system-preview").textContent = $("system").value);
}

// The start

function openToWrite(conversation) {
  if (conversation != current) open(conversation);
  focusMessage();
}

function deleteConversation(conversation) {
  if (conversation.id == current.id) open(newConversation());
  remove(conversation);
  drawSidebar(current);
}

function followOtherTab(id) {
  if (id != current.id) return drawSidebar(current);
  if (!running) return open(find(id) ?? newConversation());
  current.id = randomId();  // both versions are kept
  rememberOpen(current);
}

takeOwnerToken();
load(followOtherTab);
startSidebar({open: openToWrite, remove: deleteConversation});
startMessageBox();
startModels();
startExamples();
startGuests();
open(lastOpen() ?? newConversation());
$("new").onclick = () => openToWrite(newConversation());
$("token").onchange = async () => {
  await refreshModels();
  if (!running) drawMessages(current.messages);  // rendering needs the key too
  if ($("ask-token").hidden) focusMessage();
};
$("unencrypted").hidden = location.protocol == "https:" || !(isGuest || isElsewhere);
for (const each of document.querySelectorAll("[data-closes]")) each.onclick = () => each.closest("dialog").close();
document.addEventListener("shown", focusMessage);  // from the dashboard's tabs.js
addEventListener("pagehide", () => running?.end());
addEventListener("hashchange", () => {
  takeOwnerToken();
  refreshGuests();
  if (isGuest) refreshModels();
});
