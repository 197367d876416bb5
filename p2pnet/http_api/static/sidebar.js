// The list of conversations, which is a drawer on a phone.

import {$, button, element, iconButton, onKeys} from "./common.js";
import {TITLE_CHARS_MAX, newestFirst, save, titleOf} from "./conversations.js";

let actions;  // see `startSidebar`
let isRenaming = false, postponed = null;  // the list is not drawn while a name is being typed

export function drawSidebar(current) {
  postponed = isRenaming ? current : null;
  if (postponed) return;
  $("conversations").replaceChildren(...newestFirst().map(each => item(each, each.id == current.id)));
}

function item(conversation, isCurrent) {
  const node = element("li", "", {className: isCurrent ? "current" : ""});
  const title = button(titleOf(conversation), () => {
    showDrawer(false);
    actions.open(conversation);
  }, "title");
  Object.assign(title, {dir: "auto", title: title.textContent, ariaCurrent: isCurrent ? "true" : null});
  const buttons = [title, iconButton("edit", "Rename chat", rename), iconButton("delete", "Delete chat", confirmDelete)];
  node.append(...buttons);
  return node;

  function rename() {
    const field = element("input", "", {value: titleOf(conversation), maxLength: TITLE_CHARS_MAX, ariaLabel: "Name of the chat"});
    const finish = name => {
      field.onblur = null;
      isRenaming = false;
      if (name.trim()) {
        title.textContent = title.title = conversation.title = name.trim();
        save(conversation);
      }
      node.replaceChildren(...buttons);
    };
    const finishByKey = name => {
      finish(name);
      if (postponed) drawSidebar(postponed);
      (title.isConnected ? title : $("conversations").querySelector("button"))?.focus();
    };
    isRenaming = true;
    field.onblur = () => {
      finish(field.value);
      // Drawing at once would take away a button that is being clicked.
      addEventListener("click", () => postponed && drawSidebar(postponed), {once: true});
    };
    onKeys(field, {Enter: () => finishByKey(field.value), Escape: () => finishByKey("")});
    node.replaceChildren(field);
    field.focus();
    field.select();
  }

  function confirmDelete() {
    $("delete-name").textContent = `“${titleOf(conversation)}” cannot be restored.`;
    $("delete").onclick = () => {
      $("confirm-delete").close();
      actions.remove(conversation);
      const first = $("conversations").querySelector("button");
      if (!first) showDrawer(false);
      (first ?? $("text")).focus();
    };
    $("confirm-delete").showModal();
  }
}

function showDrawer(isOpen) {
  if ($("chat").inert == isOpen) return;
  document.body.classList.toggle("drawer-open", isOpen);
  $("chat").inert = $("open-sidebar").ariaExpanded = isOpen;
  $(isOpen ? "close-sidebar" : "open-sidebar").focus();
}

/** `given.open` and `given.remove` get the conversation that the user has chosen. */
export function startSidebar(given) {
  actions = given;
  addEventListener("pagehide", () => $("conversations").querySelector("input")?.onblur());
  const close = () => showDrawer(false);
  $("open-sidebar").onclick = () => showDrawer(true);
  $("close-sidebar").onclick = $("backdrop").onclick = matchMedia("(max-width: 48rem)").onchange = close;
  onKeys($("sidebar"), {Escape: close});
}
