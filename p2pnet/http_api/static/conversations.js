// The conversations in the browser's storage. Each has its own key, so that tabs do not overwrite each other's.
//
// A conversation is {id, title, changedAt, messages}, and a message {role, content}. A reply also has its
// `model`, its `system` prompt, `isCutOff`, and `from`: the index of the first message that fitted the context.

import {$, randomId, saveSetting, setting} from "./common.js";

export const TITLE_CHARS_MAX = 80;
const PREFIX = "chat:";
const known = new Map(), unstored = new Set();  // by id

export const newConversation = (title = "", messages = []) => ({id: randomId(), title, messages});
export const find = id => known.get(id);
export const newestFirst = () => [...known.values()].sort((one, other) => other.changedAt - one.changedAt);
export const titleOf = ({title, messages}) =>
  title || [...messages[0].content.replace(/\s+/g, " ")].slice(0, TITLE_CHARS_MAX).join("");

/** The messages before index `end` that a reply is based on: to send, or to save in an example. */
export const promptOf = (messages, end, {system, from = 0}) => [
  ...(system ? [{role: "system", content: system}] : []),
  ...messages.slice(from, end).map(({role, content}) => ({role, content}))
];

export function save(conversation) {
  if (!conversation.messages.length) return remove(conversation);
  known.set(conversation.id, conversation);
  unstored.add(conversation.id);
  flush();
}

export function remove({id}) {
  known.delete(id);
  unstored.delete(id);
  if (setting(PREFIX + id)) localStorage.removeItem(PREFIX + id);
  flush();
}

/** A reload returns to this tab's conversation, and a new tab to the last one that any tab opened. */
export function rememberOpen({id}) {
  saveSetting("current", id);
  try {
    sessionStorage.setItem("current", id);
  } catch {}  // storage is disabled
}

export function lastOpen() {
  try {
    return find(sessionStorage.getItem("current") ?? setting("current"));
  } catch {
    return null;
  }
}

function flush() {
  for (const id of unstored) {
    try {
      localStorage.setItem(PREFIX + id, JSON.stringify(known.get(id)));
      unstored.delete(id);
    } catch {}  // it is tried again at the next change
  }
  $("unstored").hidden = !unstored.size;
}

/** Returns null for what is missing or damaged. */
function parsed(key) {
  try {
    const found = JSON.parse(setting(key));
    return found.messages.every(({content}) => typeof content == "string") ? found : null;
  } catch {
    return null;
  }
}

function read(key) {
  const id = key.slice(PREFIX.length), found = parsed(key);
  unstored.delete(id);
  if (found?.messages.length) known.set(id, found);
  else known.delete(id);
  return id;
}

/** Earlier versions stored a single conversation. */
function adoptSingleConversation() {
  const old = parsed("talk");
  if (!old) return;
  const conversation = {...newConversation("", old.messages), changedAt: Date.now()};
  save(conversation);
  rememberOpen(conversation);
  if (old.model) saveSetting("model", old.model);
  if (old.release !== undefined) saveSetting("release", old.release ?? "");
  if (!unstored.size) localStorage.removeItem("talk");
}

/** Reads the storage. `onChange` gets the id of each conversation that another tab changes later. */
export function load(onChange) {
  try {
    Object.keys(localStorage).filter(key => key.startsWith(PREFIX)).forEach(read);
  } catch {}  // storage is disabled, which the first `save` will say
  adoptSingleConversation();
  addEventListener("storage", ({key}) => { if (key?.startsWith(PREFIX)) onChange(read(key)); });
}
