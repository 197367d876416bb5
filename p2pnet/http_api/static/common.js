// Small helpers for elements, the keyboard, the clipboard and settings.

const COPIED_MS = 1500;

export const $ = id => document.getElementById(id);
export const element = (kind, text = "", properties = {}) =>
  Object.assign(document.createElement(kind), {textContent: text}, properties);
export const button = (label, onclick, className = "") => element("button", label, {type: "button", onclick, className});
/** Unlike `crypto.randomUUID`, it works without HTTPS. */
export const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
export const sentence = text => text && text[0].toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : ".");
/** Says something to screen readers. */
export const announce = text => { $("announcement").textContent = text; };

export function box(className, ...children) {
  const node = element("div", "", {className});
  node.append(...children);
  return node;
}

export function setStatus(node, text, isError = false) {
  node.textContent = text;
  node.className = isError ? "error" : "hint";
}

function icon(name) {
  const [svg, use] = ["svg", "use"].map(kind => document.createElementNS("http://www.w3.org/2000/svg", kind));
  use.setAttribute("href", `#icon-${name}`);
  svg.append(use);
  return svg;
}

export function iconButton(name, label, onclick) {
  const node = Object.assign(button("", onclick, `icon ${name}`), {title: label, ariaLabel: label});
  node.append(icon(name));
  return node;
}

export function copyButton(label, getText) {
  const node = iconButton("copy", label, async () => {
    if (!await copy(getText(), node)) return alert("The browser does not allow copying: select the text instead.");
    announce("Copied");
    node.replaceChildren(icon("done"));
    setTimeout(() => node.replaceChildren(icon("copy")), COPIED_MS);
  });
  return node;
}

async function copy(text, pressed) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {  // a guest's page has no clipboard API without HTTPS
    const field = element("textarea", text, {className: "unseen", readOnly: true});
    pressed.after(field);
    field.select();
    const isCopied = document.execCommand("copy");
    field.remove();
    pressed.focus();
    return isCopied;
  }
}

/** Calls `actions.Enter` and so on for keys without Shift, unless they belong to an input method. */
export function onKeys(node, actions) {
  node.addEventListener("keydown", event => {
    // Safari ends the composition before it reports the key, and marks that only by its code.
    const isComposing = event.isComposing || event.keyCode == 229;
    if (isComposing || event.shiftKey || !actions[event.key]) return;
    event.preventDefault();
    event.stopPropagation();
    actions[event.key]();
  });
}

/** The first click may put another button under the pointer, or turn Send into Stop. */
export function ignoreDoubleClicks() {
  addEventListener("click", event => {
    if (event.detail < 2 || !event.target.closest("button")) return;
    event.preventDefault();
    event.stopPropagation();
  }, {capture: true});
}

export function field(label, input) {
  const node = element("label", label, {className: "field"});
  node.append(input);
  return node;
}

const unstoredSettings = new Map();  // if storage is disabled or full, they last until the page is closed

export function setting(name) {
  try {
    return unstoredSettings.get(name) ?? localStorage.getItem(name);
  } catch {
    return null;
  }
}

/** A value of null deletes it. */
export function saveSetting(name, value) {
  try {
    if (value === null) localStorage.removeItem(name);
    else localStorage.setItem(name, value);
    unstoredSettings.delete(name);
  } catch {
    unstoredSettings.set(name, value);
  }
}
