// Draws an example as a conversation, and marks what a model would learn of it (record_view.py).

import {an, copyOf, setText, visible} from "./common.js";

const ROLES = new Map([["user", "Question"], ["assistant", "Reply"], ["system", "System"], ["chosen", "Better"], ["rejected", "Worse"]]);

export function recordItem(fields, title, remarks = []) {
  const item = copyOf("a-record")(), isPair = fields.some(({name}) => name == "chosen");
  setText(item.querySelector(".quiet"), isPair ? `${title}: a preference, used only by training with DPO` : title);
  setText(item.querySelector(".detail"), remarks.filter(Boolean).join(" "));
  for (const {name, text, is_trained} of fields) {
    const label = an("dt")(), content = an("dd")(), isContext = name == "assistant" && is_trained === false;
    setText(label, ROLES.get(name) ?? visible(name));
    if (is_trained || isContext) label.append(" ", Object.assign(an("small")(), {textContent: is_trained ? "trained on" : "context only"}));
    setText(content, visible(text));
    content.dir = "auto";
    label.className = content.className = is_trained ? "trained" : isContext ? "context" : ["user", "prompt"].includes(name) ? "question" : "";
    item.querySelector("dl").append(label, content);
  }
  return item;
}
