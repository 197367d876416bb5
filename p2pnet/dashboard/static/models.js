// Offers a governor the models that fit the community's trusted nodes.

import {$, isGone, ownNetworks, part, redraw, setRows, setText, size, view} from "./common.js";
import {openAction, runs} from "./actions.js";
import {isGovernor} from "./owner.js";

const GIB = 2 ** 30;
// `memory` is what a founder needs to chat and to train: see "Which model suits a machine" in docs/machines/resources.md.
const MODELS = [
  {size: "135M", download: "260 MiB", memory: 0.9 * GIB, about: "The fastest. Good for trying things out, but often wrong."},
  {size: "360M", download: "690 MiB", memory: 1.6 * GIB, about: "Better replies, and still quick to train on a laptop."},
  {size: "1.7B", download: "3.2 GiB", memory: 3.2 * GIB, about: "Much better replies, but training it takes an hour or more.", isSlow: true},
];

let hasImported = false;  // the model is listed a moment later
let isChoosing = false;  // another base model

export function needsModel() {
  const states = runs.filter(run => run.kind == "import").map(run => run.state);
  hasImported ||= states.includes("done");
  return isGovernor() && part("community", "networks")?.length === 0 && !hasImported && !states.includes("running");
}

/** The button that shows or hides the models, once the community has one. */
export const changeModelButton = () => isGovernor() && ownNetworks().some(network => network.is_language_model) && {
  label: isChoosing ? "Keep the base model" : "Change the base model",
  onclick: () => {
    isChoosing = !isChoosing;
    drawModels();
    $("models-section").scrollIntoView({block: "nearest"});  // it opens above this button
    redraw();
  },
};

function openImport(subject, values) {
  const taken = ownNetworks().map(network => network.name);
  let {name} = values;
  for (let number = 2; taken.includes(name); number++) name = `${values.name}${number}`;
  isChoosing = false;
  openAction("import", subject, {...values, name});
}

export function drawModels() {
  $("models-section").hidden = !needsModel() && !isChoosing;
  if ($("models-section").hidden) return;
  const trusted = (view.members ?? []).filter(({id}) => !isGone(id) && view.community.trusted.some(each => each.id == id));
  const memory = Math.max(0, ...trusted.map(member => member.memory_bytes));
  const fitting = MODELS.filter(model => model.memory <= memory), best = fitting.findLast(model => !model.isSlow);
  const offered = fitting.map(model => {
    const name = `SmolLM2-${model.size}-Instruct`, values = {source: `HuggingFaceTB/${name}`, name: "smol"};
    return {
      key: name, name, badges: [model == best && "recommended"],
      details: [model.about, `English. A download of ${model.download}, under the Apache 2.0 licence.`],
      buttons: [{label: "Choose", style: model == best ? "primary" : "", onclick: () => openImport(name, values)}],
    };
  });
  setRows($("models"), [...offered, {
    key: "other", name: "Another model", details: ["One from Hugging Face, such as a Qwen. Gemma and Llama are gated: they need an account there, and a login in a terminal."],
    buttons: [{label: "Name a model", onclick: () => openImport("", {name: "base"})}],
  }]);
  const advice = fitting.length < MODELS.length ? " For a larger model, close other programs and start the node again, or give it more with --memory." : "";
  const who = trusted.every(member => member.me) ? "this machine" : "the largest trusted machine";
  setText($("models-note"), `${fitting.length ? "These fit" : "No suggested model fits"} the ${size(memory)} of memory that ${who} contributes.${advice}`);
}
