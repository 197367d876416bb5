// The view model, and the helpers with which all parts of the page draw it.
//
// Elements are reused as long as their subject exists, so that updates keep the focus. Peers' text
// is never parsed as HTML.

export const $ = id => document.getElementById(id);
export const view = {};
const hues = new Map();  // by peer id, in order of appearance

export const setText = (element, text) => { if (element.textContent !== `${text}`) element.textContent = text; };
export const part = (kind, id) => view[`${kind}/${id}`];
export const plural = (count, one) => `${count.toLocaleString()} ${one}${count == 1 ? "" : "s"}`;
export const figure = value => value == null ? "" : value.toPrecision(3);
export const time = ms => new Date(ms).toLocaleTimeString();
export const date = ms => new Date(ms).toLocaleString([], {dateStyle: "medium", timeStyle: "short"});
export const percent = share => `${+(100 * share).toPrecision(3)}%`;
export const capitalized = text => text.charAt(0).toUpperCase() + text.slice(1);
export const redraw = () => dispatchEvent(new Event("redraw"));
export const ownNetworks = () => (part("community", "networks") ?? []).map(id => part("network", id)).filter(Boolean);

/** Makes a sentence of a node's message. A name at its start, such as week1, keeps its case. */
export const sentence = text => (/^[a-z']+[ ,:]/.test(text) ? capitalized(text) : text) + (/[.?!]$/.test(text) ? "" : ".");

// Control characters and invisible ones, except for those of ordinary text and emoji.
const INVISIBLE = /(?![\n\t\u200c\u200d\ufe0f])[\p{Cc}\p{Cf}\p{Default_Ignorable_Code_Point}]/gu;
export const visible = text => text.replace(INVISIBLE, char => `\\u{${char.codePointAt(0).toString(16)}}`);

export function duration(seconds) {
  const minutes = Math.round(seconds / 60);
  if (seconds < 60) return `${Math.round(seconds)} s`;
  return minutes < 60 ? `${minutes} min` : `${Math.floor(minutes / 60)} h${minutes % 60 ? ` ${minutes % 60} min` : ""}`;
}

export function size(bytes) {
  const power = bytes && Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${+(bytes / 1024 ** power).toPrecision(3)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// The golden angle gives consecutive peers distinct colours.
export function hue(peer) {
  if (!hues.has(peer)) hues.set(peer, Math.round(250 + hues.size * 137.5) % 360);
  return hues.get(peer);
}

let labels = new Map();  // by peer id: the machine's name, if any, and its short id
let here = new Set();  // ids of live members
export const short = id => "…" + id.slice(-8);
export const isGone = id => !here.has(id);
export const me = () => view.members?.find(member => member.me);

/** A peer's label, with the name that it has `chosen` for the credits. Names are not unique, so the id is always there. */
export const name = (id, chosen) => chosen ? `${chosen} ${short(id)}` : labels.get(id) ?? short(id);

/** Puts machines' labels in place of the short ids in a node's message. */
export const withNames = text => text.replace(/peer (…\w{8})/g, (whole, end) => [...labels.values()].find(label => label.endsWith(end)) ?? whole);

/** Updates `name` and `isGone` from the view model. Names in the charter take precedence. */
export function indexMembers() {
  const members = view.members ?? [], {governors = [], trusted = [], governors_machines = []} = view.community ?? {};
  here = new Set(members.filter(member => ["alive", "suspect"].includes(member.state)).map(member => member.id));
  labels = new Map(members.map(member => [member.id, member.name]));
  for (const each of [...governors, ...trusted]) labels.set(each.id, name(each.id, each.name));
  // A founder who has used only the page has a name, but the machine has none.
  const unnamed = governors.length == 1 ? governors_machines.filter(id => labels.get(id) == short(id)) : [];
  for (const id of unnamed) labels.set(id, name(id, governors[0].name));
}

/** Reconciles the children of `parent` with `items` by key: `make` creates a child, `fill` updates one. */
export function reconcile(parent, items, key, make, fill) {
  const old = new Map([...parent.children].map(child => [child.dataset.key, child]));
  items.forEach((item, place) => {
    const id = key(item);
    const child = old.get(id) ?? make(item);
    old.delete(id);
    child.dataset.key = id;
    if (parent.children[place] != child) parent.insertBefore(child, parent.children[place] ?? null);
    fill(child, item);
  });
  old.forEach(child => child.remove());
}

export const copyOf = id => () => $(id).content.firstElementChild.cloneNode(true);
export const an = tag => () => document.createElement(tag);

/** Makes lines of text the children of `parent`. Empty lines are left out. */
export function setLines(parent, tag, lines) {
  reconcile(parent, [...lines.filter(Boolean).entries()], ([at]) => `${at}`, an(tag), (child, [, line]) => setText(child, line));
}

/** Shows a command, whose lines break between its words and not at a flag's hyphens. */
export function setCode(code, command) {
  if (code.textContent == command) return;
  code.replaceChildren(...command.split(/( )/).map(word => word == " " ? word : Object.assign(an("span")(), {textContent: word})));
}

/** Makes buttons, each {label, onclick, style, type}, the children of `parent`. False ones are left out. */
export function setButtons(parent, buttons) {
  reconcile(parent, buttons.filter(Boolean), ({label}) => label, an("button"), (button, {label, onclick = null, style = "", type = "button"}) => {
    setText(button, label);
    Object.assign(button, {onclick, type, className: style});
  });
}

/** Fills a list with rows, each {key, name, tooltip, badges, details, buttons}. */
export function setRows(list, rows) {
  reconcile(list, rows, row => row.key, copyOf("a-row"), (item, {name, tooltip = "", badges = [], details, buttons}) => {
    const find = kind => item.querySelector(kind);
    const [, words, id = ""] = name.match(/^(.*?)(?: (…\w{8}))?$/s);
    setText(find("bdi"), words);
    setText(find(".id"), id);
    find(".name").title = tooltip;
    reconcile(find(".badges"), badges.filter(Boolean), text => text, copyOf("a-badge"), setText);
    setLines(find(".quiet"), "p", details);
    setButtons(find(".buttons"), buttons);
  });
}

/** Says why a part of the community is missing or out of date, or that it is `empty`. */
export function drawNote(id, partName, isLoaded, empty) {
  const problem = part("problem/community", partName);
  setText($(id), problem ? `${isLoaded ? "This may be out of date" : "This cannot be read now"}: ${problem}.` : isLoaded ? empty : "Asking peers…");
}

/** Fetches JSON from the node. */
export async function read(path, options) {
  const reply = await fetch(path, options), body = await reply.json();
  if (!reply.ok) throw Object.assign(new Error(body.error.replace(/^\/\S*: /, "")), {status: reply.status});
  return body;
}

/** Why `read` failed. */
export const reason = error => error instanceof TypeError || error.name == "TimeoutError" ? "the node does not answer" : error.message;

const REFRESH_EVERY_MS = 10_000;

/** Repeats `load` while the page is visible, and after each action. Returns a function that also does so when its arguments change. */
export function keepCurrent(load) {
  let timer, loadedFor, isLoading = false, isOutdated = false;
  async function refresh() {
    isOutdated = isLoading;
    if (isLoading) return;
    clearTimeout(timer);
    isLoading = true;
    if (!document.hidden) await load();
    isLoading = false;
    timer = setTimeout(refresh, isOutdated ? 0 : REFRESH_EVERY_MS);
    redraw();
  }
  addEventListener("acted", refresh);
  addEventListener("visibilitychange", refresh);
  return (...inputs) => {
    if (loadedFor != `${inputs}`) refresh();
    loadedFor = `${inputs}`;
  };
}
