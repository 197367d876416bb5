// The card of an example or a suggestion. It shows all of the text, unformatted, so that nothing is
// contributed unseen. No text is ever parsed as HTML.

import {box, button, element, field, onKeys, setStatus} from "./common.js";
import {Draft, discardDrafts} from "./drafts.js";

/**
 * Shows `turns`, each {label, content}, with a `heading` above and `actions` below. With `save`, which gets the
 * turns' new texts and must discard the drafts of `id`, they can be edited.
 */
export function card({id, heading = [], turns, actions, save, saveLabel = "Save"}) {
  const node = box("card"), drafts = turns.map((_, at) => new Draft(id, at));
  const edit = save && button("Edit", () => showEditor().at(-1).focus());
  if (save && drafts.some(draft => draft.text !== null)) showEditor();
  else showTurns();
  return node;

  function showTurns() {
    const rows = turns.map(({label, content}) => box("turn", box("hint", label), box("text", content)));
    node.replaceChildren(...heading, ...rows, box("row", edit ?? "", ...actions));
  }

  function showEditor() {
    const editors = turns.map(({content}, at) => drafts[at].bind(element("textarea", "", {rows: 3, dir: "auto"}), content));
    const status = element("span", "", {role: "status"});
    const cancel = () => {
      discardDrafts(id);
      showTurns();
      edit.focus();
    };
    const submit = async () => {
      // A text area changes line breaks, so what was not touched is taken from the original.
      const texts = turns.map(({content}, at) => drafts[at].text?.trim() ?? content);
      try {
        await save(texts);
      } catch (error) {
        setStatus(status, `Not saved: ${error.message}.`, true);
      }
    };
    const form = box("", ...turns.map(({label}, at) => field(label, editors[at])),
      box("row", button(saveLabel, submit, "primary"), button("Cancel", cancel), status));
    onKeys(form, {Escape: cancel});
    node.replaceChildren(...heading, form);
    return editors;
  }
}
