// The dialog in which a volunteer changes this machine's limits, or leaves the community (node_settings.py).

import {$, reason, sentence, setButtons, setLines, setText, view} from "./common.js";
import {inputFor} from "./fields.js";
import {owner, readAsOwner} from "./owner.js";
import {expectRestart, isRestarting} from "./welcome.js";

const LIMITS = {
  "memory": {label: "Memory", placeholder: "half of what is free", hint: "Such as 4GiB. With 0, this machine computes nothing."},
  "cpus": {label: "CPUs", placeholder: "all"},
  "hours": {label: "Hours", placeholder: "all day", hint: "Such as 22:00-07:00."},
  "disk": {label: "Disk space", placeholder: "64GiB"},
  "monthly-traffic": {label: "Traffic per month", placeholder: "no limit", hint: "Such as 50GB."},
  "bandwidth-up": {label: "Upload speed", placeholder: "no limit", hint: "Such as 20Mbit."},
  "bandwidth-down": {label: "Download speed", placeholder: "no limit"},
};

export function drawSettings() {
  setButtons($("machine-buttons"), owner && !isRestarting() ? [
    {label: "Change limits", onclick: showLimits},
    view.community && {label: "Leave the community", onclick: showLeave},
  ] : []);
}

const close = () => $("settings").close();
const showError = error => setText($("settings-error"), sentence(reason(error)));

/** Reads `path`, lets `fill` show that, and offers `button`, which sends the fields there with `method`. */
async function show({title, about, path, fill, method, button}) {
  const found = await readAsOwner(path).catch(error => error), hasFailed = found instanceof Error;
  setText($("settings-title"), title);
  setText($("settings-about"), hasFailed ? "" : about);
  for (const id of ["fields", "warnings", "error"]) $(`settings-${id}`).replaceChildren();
  if (hasFailed) showError(found);
  else fill(found);
  setButtons($("settings-buttons"), [{label: "Cancel", onclick: close}, !hasFailed && {...button, type: "submit"}]);
  $("settings-form").onsubmit = async event => {
    event.preventDefault();
    try {
      const body = JSON.stringify(Object.fromEntries(new FormData($("settings-form"))));
      if ((await readAsOwner(path, {method, body})).restarts) expectRestart();
      close();
    } catch (error) {
      showError(error);
    }
  };
  if (!$("settings").open) $("settings").showModal();
  $("settings-title").focus();
}

const showLimits = () => show({
  title: "Limits of this machine", about: "The node restarts with them, and remembers them.",
  path: "limits", method: "PUT", button: {label: "Save", style: "primary"},
  fill: limits => $("settings-fields").append(...Object.entries(LIMITS).map(([name, field]) => {
    const {text, fixed_by} = limits.find(({key}) => key == name);
    const row = inputFor({name, ...field, ...(fixed_by && {hint: `It is set in ${fixed_by}: change it there.`})}, text);
    row.querySelector("input").disabled = !!fixed_by;
    return row;
  })),
});

const showLeave = () => show({
  title: `Leave ${view.community.found ? view.community.name : "this community"}?`,
  about: "This machine deletes the community's models and data, and works for nobody until you join or found one. " +
    "Your keys, chats and examples stay. What you have contributed stays in the community, unless you withdraw it first.",
  path: "membership", method: "DELETE", button: {label: "Leave", style: "danger"},
  fill: ({warnings}) => setLines($("settings-warnings"), "li", warnings.map(sentence)),
});
