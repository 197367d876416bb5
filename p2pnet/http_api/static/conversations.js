// The conversations in the browser's storage. Each has its own key, so that tabs do not overwrite each other's.
//
// A conversation is {id, title, changedAt, messages}, and a message {role, content}. A reply also has its
// `model`, its `system` prompt, `isCutOff`, `isSaved` as an example or a suggestion, and `from`: the index of
// the first message that fitted the context. Until the first reply, a conversation has its `opening` question.

import {$, randomId, saveSetting, setting} from "./common.js";
import {discardDrafts} from "./drafts.js";

export const TITLE_CHARS_MAX = 80;
const PREFIX = "chat:";
const known = new Map(), unstored = new Set();  // by id

export const newConversation = (title = "", messages = []) => ({id: randomId(), title, messages});
export const find = id => known.get(id);
export const newestFirst = () => [...known.values()].sort((one, other) => other.changedAt - one.changedAt);
export const asTitle = text => [...text.replace(/\s+/g, " ")].slice(0, TITLE_CHARS_MAX).join("");
export const titleOf = ({title, messages, opening}) => title || asTitle(messages[0]?.content ?? opening);
export const textsOf = messages => messages.filter(({role}) => role != "system").map(({content}) => content);
const isEmpty = ({messages, opening}) => !messages.length && !opening;

/** The messages before index `end` that a reply is based on: to send, or to save in an example. */
export const promptOf = (messages, end, {system, from = 0}) => [
  ...(system ? [{role: "system", content: system}] : []),
  ...messages.slice(from, end).map(({role, content}) => ({role, content}))
];

/** Where each conversation shares turns with `texts`: {conversation, start, count}. See revisions.py. */
export function sharedWith(texts) {
  return newestFirst().flatMap(conversation => {
    const countFrom = start => {
      const end = texts.findIndex((text, at) => text !== conversation.messages[start + at]?.content);
      return end < 0 ? texts.length : end - end % 2;
    };
    // An example lacks the turns that did not fit the context.
    const start = startsOf(conversation).find(each => countFrom(each) == texts.length) ?? 0;
    return countFrom(start) ? [{conversation, start, count: countFrom(start)}] : [];
  });
}

const startsOf = ({messages}) => [...new Set([0, ...messages.map(({from}) => from ?? 0)])];

/**
 * Changes turns from the texts `before` to those `after`, in every conversation that shares them, as a branch
 * does. First, `send` gets the revisions for their examples, and whether any of them has one.
 */
export async function revise(before, after, send) {
  const changes = before.flatMap((text, at) => text == after[at] ? [] : [at]);
  const places = sharedWith(before).filter(({count}) => changes[0] < count), revisions = new Map();
  const add = revision => revisions.set(JSON.stringify(revision), revision);
  if (changes.length) add({before, after});
  for (const {conversation, start, count} of places) {
    const old = textsOf(conversation.messages.slice(0, start + count)), now = [...old.slice(0, start), ...after.slice(0, count)];
    for (const from of startsOf(conversation)) if (from < old.length) add({before: old.slice(from), after: now.slice(from)});
  }
  await send([...revisions.values()], places.some(({conversation}) => conversation.messages.some(({isSaved}) => isSaved)));
  for (const {conversation, start, count} of sharedWith(before).filter(({count}) => changes[0] < count)) {
    for (const at of changes.filter(at => at < count)) {
      Object.assign(conversation.messages[start + at], {content: after[at], isCutOff: false});
    }
    save(conversation);
  }
}

export function save(conversation) {
  if (isEmpty(conversation)) return remove(conversation);
  known.set(conversation.id, conversation);
  unstored.add(conversation.id);
  flush();
}

export function remove({id}) {
  known.delete(id);
  unstored.delete(id);
  discardDrafts(id);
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
  if (!found || isEmpty(found)) known.delete(id);
  else if (known.has(id)) update(known.get(id), found);
  else known.set(id, found);
  return id;
}

/** It stays the same object, and so do its messages unless they have changed. */
function update(conversation, {messages, ...rest}) {
  Object.assign(conversation, rest);
  if (JSON.stringify(messages) != JSON.stringify(conversation.messages)) conversation.messages = messages;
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
