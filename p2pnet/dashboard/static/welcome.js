// The first page of a node that is in no community yet: it founds one, or joins one by its link.

import {$, me, reason, redraw, sentence, setButtons, setText, view} from "./common.js";
import {openAction} from "./actions.js";
import {connections} from "./changes.js";
import {valuesIn} from "./fields.js";
import {owner, readAsOwner} from "./owner.js";

const RESTART_MS = 180_000;
let restart = null;  // while the node restarts: {before, connections, timer, isJoining}

export const isRestarting = () => !!restart;
const isJoining = () => !!restart?.isJoining;

export const whyRefused = () => view.community?.refused;

/** A node that has not reached its community, or is refused by it, may need another link. */
export const isWelcome = () => !!owner && (isJoining() || !!view.no_community || view.community?.found === false || !!whyRefused());

export function drawWelcome() {
  if (restart && view.members && hasRestarted()) endRestart("");
  if (!$("welcome").hidden && !isWelcome()) scrollTo(0, 0);  // the next step appears at the top
  $("welcome").hidden = !isWelcome();
  $("welcome-found").hidden = !!view.community || isJoining();
  $("welcome-read-only").hidden = !view.no_community || !!owner;
  $("join-fields").disabled = isJoining();
  $("join-name").placeholder = me()?.machine ?? "";
  setText($("join-status"), isJoining() ? "Joining… The node restarts, which takes a moment." : "");
  setButtons($("found-buttons"), [
    {label: "Found a community", style: "primary", onclick: () => openAction("found", "", {by: me()?.machine ?? "", private: true})},
  ]);
}

/** A node that joins must also have its community. */
const hasRestarted = () => isJoining() ? view.community && view.community != restart.before : connections != restart.connections;

export function expectRestart({isJoining = false} = {}) {
  const timer = setTimeout(endRestart, RESTART_MS, "The node has not come back: its terminal says why.");
  restart = {before: view.community, connections, timer, isJoining};
  redraw();
}

function endRestart(problem) {
  clearTimeout(restart?.timer);
  restart = null;
  setText($("join-error"), problem);
  redraw();
}

$("join-form").onsubmit = async event => {
  event.preventDefault();
  if (restart) return;
  setText($("join-error"), "");
  expectRestart({isJoining: true});
  try {
    await readAsOwner("governing/join", {method: "POST", body: JSON.stringify(valuesIn($("join-form"), {}))});
    $("join-form").elements.link.value = "";  // an invitation is a secret
  } catch (error) {
    endRestart(sentence(reason(error)));
  }
};
