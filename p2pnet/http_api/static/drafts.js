// What has been typed, but not yet sent or saved. It is stored at every keystroke, so that no reload
// or redraw loses it. A draft belongs to a chat or an example, and has a name within that.

import {saveSetting, setting} from "./common.js";

const PREFIX = "draft:";

export class Draft {
  #key;

  constructor(ownerId, name) {
    this.#key = `${PREFIX}${ownerId}:${name}`;
  }

  /** It is null if there is no draft. */
  get text() { return setting(this.#key); }

  set text(text) { saveSetting(this.#key, text); }

  /** Shows the draft in a field, or else `initial`, and stores what is typed there. */
  bind(field, initial) {
    field.value = this.text ?? initial;
    field.addEventListener("input", () => { this.text = field.value; });
    return field;
  }
}

export function discardDrafts(ownerId) {
  try {
    for (const key of Object.keys(localStorage)) if (key.startsWith(`${PREFIX}${ownerId}:`)) saveSetting(key, null);
  } catch {}  // storage is disabled
}
