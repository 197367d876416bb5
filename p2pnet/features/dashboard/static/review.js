// Lists the datasets that wait for a governor and those in the training mix, and shows one of them
// as conversations (dataset_review.py).

import {$, an, copyOf, drawNote, keepCurrent, me, name, part, plural, read, reason, setButtons, setCode, setLines, setRows, setText, size, view, visible} from "./common.js";
import {commandOf, openAction} from "./actions.js";
import {isGovernor, owner, readAsOwner} from "./owner.js";

const datasetOf = id => part("community", "data")?.[id];
const contributor = ({by}) => by ? name(by.id, by.name) : "an anonymous member";
const unitOf = ({unit}) => unit == "record" ? "example" : unit;
const fileText = dataset => `${dataset.name || dataset.id}, ${size(dataset.size_bytes)}`;
export const offerText = dataset => `${plural(dataset.samples, unitOf(dataset))} from ${contributor(dataset)}`;

export function datasetText(id) {
  const dataset = datasetOf(id);
  return dataset ? `${offerText(dataset)} (${fileText({id, ...dataset})})` : `the dataset ${id}`;
}

let contributions = null, problem = "";

const refreshOnChange = keepCurrent(async () => {
  try {
    contributions = await read("contributions");
    problem = "";
  } catch (error) {
    problem = `This cannot be read now: ${reason(error)}.`;
  }
});

/** The contributions that no governor has accepted or proposed. */
export function waiting() {
  const proposed = part("community", "decisions")?.proposals.flatMap(proposal => proposal.added_data) ?? [];
  const taken = new Set([...proposed, ...view.community.mix.map(([id]) => id)]);
  return (contributions ?? []).filter(row => !taken.has(row.id));
}

/** The button that opens a dataset. Only the owner may read one. */
export function reviewButton(id, isNamed = false) {
  const offered = waiting().find(row => row.id == id), dataset = offered ?? datasetOf(id);
  const canDecide = offered && isGovernor();
  return owner && dataset && {
    label: canDecide ? "Review" : isNamed ? `Read ${dataset.name} …${id.slice(-4)}` : "Read",
    onclick: () => openReview({id, ...dataset}, canDecide),
  };
}

function rowOf(id, dataset, weight = 1, moreButtons = []) {
  return {
    key: id, name: dataset ? offerText(dataset) : id,
    badges: [dataset?.by && dataset.by.id == me()?.id && "you"],
    details: [dataset ? fileText({id, ...dataset}) : dataset === null && "no online trusted node has it", weight != 1 && `weight ${weight}`],
    buttons: [reviewButton(id), ...moreButtons],
  };
}

export function drawData() {
  const {mix} = view.community, isLoaded = part("community", "data");
  refreshOnChange(mix);
  setRows($("waiting"), waiting().map(row => rowOf(row.id, row)));
  setText($("waiting-note"), problem || (!contributions ? "Asking peers…" : waiting().length ? "" : "Nothing is waiting."));
  setRows($("data"), (isLoaded ? mix : []).map(([id, weight]) => rowOf(id, datasetOf(id), weight, [
    isGovernor() && {label: "Remove", onclick: () => openAction("remove", datasetOf(id) ? offerText(datasetOf(id)) : id, {dataset: id})},
  ])));
  drawNote("data-note", "data", isLoaded, mix.length ? "" : "None yet.");
}

// One dataset

const ROLES = new Map([["user", "Question"], ["assistant", "Reply"], ["system", "System"]]);
let reading = new AbortController();

async function openReview(row, canDecide) {
  reading.abort();
  reading = new AbortController();
  setText($("review-title"), offerText(row));
  setText($("review-about"), fileText(row));
  $("review-summary").replaceChildren();
  $("review-records").replaceChildren();
  $("review-add").hidden = true;
  $("review-more").onclick = () => showMore(row.id);
  $("review").showModal();
  const {signal} = reading;
  await showMore(row.id);
  if (canDecide) offerDecision(row, signal);
}

async function offerDecision(row, signal) {
  const values = {dataset: row.id};
  const decide = kind => () => {
    $("review").close();
    openAction(kind, offerText(row), values);
  };
  const command = await commandOf("accept", values).catch(() => "");  // pressing a button says why
  if (signal.aborted) return;
  setCode($("review-command"), command);
  setButtons($("review-buttons"), [{label: "Reject", onclick: decide("reject")}, {label: "Accept", style: "primary", onclick: decide("accept")}]);
  $("review-add").hidden = false;
}

async function showMore(id) {
  const list = $("review-records"), {signal} = reading;
  $("review-more").hidden = true;
  setText($("review-status"), "Downloading and comparing…");
  try {
    const page = await readAsOwner(`contributions/${id}?start=${list.children.length}`, {signal});
    setLines($("review-summary"), "li", summaryLines(page.summary));
    list.append(...page.shown.map(recordItem));
    setText($("review-status"), `${list.children.length.toLocaleString()} of ${plural(page.total, unitOf(page))} shown.`);
    $("review-more").hidden = list.children.length >= page.total;
  } catch (error) {
    if (signal.aborted) return;
    setText($("review-status"), `This cannot be read: ${reason(error)}.`);
    $("review-more").hidden = !list.children.length;
  }
}

function summaryLines(summary) {
  if (!summary) return ["It was not checked for duplicates or overlap, since it has no conversations or is too large."];
  const {repeated, in_mix, in_validation, validation, replaces, removed, gaps} = summary;
  return [
    replaces && `It replaces ${replaces}: ${plural(summary.new, "example")} added, ${removed} removed.`,
    repeated || in_mix ? `Duplicates: ${repeated} among these, ${in_mix} of accepted examples.` : "It has no duplicates.",
    validation.length && `Overlap with ${validation.join(", ")}: ${plural(in_validation, "example")}.`,
    in_validation && "Training on these would make validation overrate the model.",
    gaps.length && `Not compared with ${gaps.join("; ")}.`,
  ];
}

function recordItem({number, fields, repeats, in_mix, in_validation, is_accepted}) {
  const item = copyOf("a-record")();
  setText(item.querySelector(".quiet"), `Example ${number + 1}${is_accepted ? ", accepted before" : ""}`);
  setText(item.querySelector(".detail"), [
    repeats != null && `Duplicate of example ${repeats + 1}.`,
    in_mix && `Duplicate of an example in ${in_mix}.`,
    in_validation && `Overlaps with ${in_validation}.`,
  ].filter(Boolean).join(" "));
  for (const {name, text} of fields) {
    const label = an("dt")(), content = an("dd")();
    setText(label, ROLES.get(name) ?? visible(name));
    setText(content, visible(text));
    content.dir = "auto";
    content.classList.toggle("question", ["user", "prompt"].includes(name));
    item.querySelector("dl").append(label, content);
  }
  return item;
}

$("review").onclose = () => { if (!$("review").open) reading.abort(); };
