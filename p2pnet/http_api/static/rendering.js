// Shows a reply's Markdown. Only what the server has rendered (markdown_worker.py) is ever parsed as HTML.

import {ask} from "./access.js";
import {$, box, copyButton, element} from "./common.js";

const RENDER_EVERY_MS = 150, RENDER_TIMEOUT_MS = 30_000;
const NEAR_END_PIXELS = 50;

/** Makes a change, and then shows the conversation's end, unless the user has scrolled up. */
export function keepScrolledDown(change) {
  const {scrollHeight, scrollTop, clientHeight} = $("talk");
  change();
  if (scrollHeight - scrollTop - clientHeight < NEAR_END_PIXELS) $("talk").scrollTop = $("talk").scrollHeight;
}

export function splitReasoning(text) {
  const [, reasoning = "", answer] = text.match(/^\s*(?:<think>([^]*?)(?:<\/think>\s*|$))?([^]*)/);
  return {reasoning: reasoning.trim(), answer};
}

/** An element, `node`, with a reply that may still be growing. It has one request under way at most. */
export class ReplyView {
  #wanted;
  #rendering = null;

  constructor(className = "") {
    this.node = Object.assign(box(className, "…"), {dir: "auto"});
  }

  /** Resolves when the newest text is shown. */
  show(text) {
    if (this.#wanted === undefined) this.#draw(text, box("text", splitReasoning(text).answer));
    this.#wanted = text;
    return this.#rendering ??= this.#catchUp();
  }

  async #catchUp() {
    while (true) {
      const text = this.#wanted;
      this.#draw(text, await rendered(splitReasoning(text).answer));
      if (text == this.#wanted) break;
      await new Promise(resolve => setTimeout(resolve, RENDER_EVERY_MS));
    }
    this.#rendering = null;
  }

  /** Like `show`, for each token: the text is rendered a few times a second. */
  grow(text) {
    if (this.#wanted !== undefined) {
      this.#rendering ??= new Promise(resolve => setTimeout(resolve, RENDER_EVERY_MS)).then(() => this.#catchUp());
    }
    return this.show(text);
  }

  #draw(text, answer) {
    const {reasoning} = splitReasoning(text);
    const before = reasoning ? [element("em", reasoning, {className: "reasoning"})] : [];
    keepScrolledDown(() => this.node.replaceChildren(...before, answer));
  }
}

async function rendered(text) {
  const node = box("markdown");
  // To Markdown, a reply such as "1969." is an empty list.
  if (/^(\d+[.)]|[-+*#>])?\s*$/.test(text)) return box("text", text);
  try {
    node.innerHTML = (await ask("POST", "markdown", {text}, {signal: AbortSignal.timeout(RENDER_TIMEOUT_MS)})).html;
  } catch (error) {
    return box("text", text, box("hint unrendered", `Shown as plain text, because ${error.message}.`));
  }
  for (const code of node.querySelectorAll("pre")) {
    const copy = copyButton("Copy code", () => code.textContent.replace(/\n$/, ""));
    wrap(code, box("code", box("row", box("hint", code.dataset.language ?? ""), copy)));
  }
  for (const table of node.querySelectorAll("table")) wrap(table, box("table"));
  for (const scrollable of node.querySelectorAll("pre, .table")) scrollable.tabIndex = 0;
  return node;
}

function wrap(node, wrapper) {
  node.replaceWith(wrapper);
  wrapper.append(node);
}
