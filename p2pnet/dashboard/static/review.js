// Lists the datasets that wait for a governor and those in the training mix, and shows one of them
// as conversations (dataset_review.py).

import {$, drawNote, keepCurrent, me, name, part, plural, reason, setButtons, setCode, setLines, setRows, setText, size, view} from "./common.js";
import {commandOf, openAction} from "./actions.js";
import {option} from "./fields.js";
import {isGovernor, owner, readAsOwner} from "./owner.js";
import {recordItem} from "./records.js";

const datasetOf = id => part("community", "data")?.[id];
const contributor = ({by}) => by ? name(by.id, by.name) : "an anonymous member";
const unitOf = ({unit}) => unit == "record" ? "example" : unit;
const fileText = dataset => `${dataset.name || dataset.id}, ${size(dataset.size_bytes)}`;
export const offerText = dataset => `${plural(dataset.samples, unitOf(dataset))} from ${contributor(dataset)}`;

export function datasetText(id) {
  const dataset = datasetOf(id);
  return dataset ? `${offerText(dataset)} (${fileText({id, ...dataset})})` : `the dataset ${id}`;
}

let contributions = null, rejections = [], problem = "";

const refreshOnChange = keepCurrent(async () => {
  try {
    contributions = await readAsOwner("contributions");
    problem = "";
    if (owner) rejections = await readAsOwner("rejections").catch(() => rejections);
  } catch (error) {
    problem = `This cannot be read now: ${reason(error)}.`;
  }
});

/** The contributions that are neither in the mix nor proposed for it. */
function unaccepted() {
  const proposed = part("community", "decisions")?.proposals.flatMap(proposal => proposal.added_data) ?? [];
  const taken = new Set([...proposed, ...view.community.mix.map(([id]) => id)].flatMap(id => [id, datasetOf(id)?.excerpt_of]));
  return (contributions ?? []).filter(row => !taken.has(row.id));
}

export const waiting = () => unaccepted().filter(row => !row.is_removed);

/** Authors can withdraw their data, and governors that of other members. */
const canWithdraw = ({author}) => !!owner && (author == owner.key || (isGovernor() && !view.community.governors.some(({id}) => id == author)));

function withdrawButton(id, dataset, examples) {
  const subject = examples ? `${plural(examples.length, "example")} from ${contributor(dataset)}` : offerText(dataset);
  return canWithdraw(dataset) && {label: examples ? `Withdraw ${examples.length.toLocaleString()}` : "Withdraw", onclick: () => {
    $("review").close();
    openAction("withdraw", subject, {dataset: id, ...(examples && {examples}), ...(dataset.author != owner.key && {author: dataset.author})});
  }};
}

/** The button that opens a dataset. Outside the mix, only governors and its author may read one. */
export function reviewButton(id, isNamed = false) {
  const offered = unaccepted().find(row => row.id == id), dataset = offered ?? datasetOf(id);
  const isInMix = view.community.mix.some(([each]) => each == id);
  const isAccepted = part("community", "decisions")?.proposals.some(each => each.added_data.includes(id) && each.signatures.includes(owner?.key));
  const canDecide = offered && isGovernor(), canChange = isGovernor() && (isInMix || isAccepted);
  // An excerpt lacks the examples that a governor may want to put back.
  const shownId = canChange && datasetOf(dataset?.excerpt_of) ? dataset.excerpt_of : id;
  return owner && dataset && (isInMix || isGovernor() || dataset.author == owner.key) && {
    label: canDecide ? "Review" : isNamed ? `Read ${dataset.name} …${id.slice(-4)}` : "Read",
    onclick: () => openReview({id: shownId, ...(offered ?? datasetOf(shownId))}, {canDecide, canChange, listedId: id}),
  };
}

function rowOf(id, dataset, weight = 1, moreButtons = []) {
  return {
    key: id, name: dataset ? offerText(dataset) : id,
    badges: [dataset?.by && dataset.by.id == me()?.id && "you"],
    details: [dataset ? fileText({id, ...dataset}) : dataset === null && "no online trusted node has it",
      dataset?.is_removed && "A governor has removed it from the training data.",
      dataset?.excerpt_of && "A governor has left out the rest.", weight != 1 && `weight ${weight}`],
    buttons: [reviewButton(id), ...moreButtons, dataset && withdrawButton(id, dataset)],
  };
}

export function drawData() {
  const {mix} = view.community, isLoaded = part("community", "data");
  refreshOnChange(mix, !!owner);
  const listed = unaccepted().filter(row => !row.is_removed || isGovernor() || row.author == owner?.key);
  setRows($("waiting"), [...listed.map(row => rowOf(row.id, row)), ...rejections.map(({dataset_id, name, state, text}) =>
    ({key: dataset_id, name, badges: [state], details: [text], buttons: []}))]);
  setText($("waiting-note"), problem || (!contributions ? "Asking peers…" : waiting().length ? "" : "Nothing is waiting."));
  setRows($("data"), (isLoaded ? mix : []).map(([id, weight]) => rowOf(id, datasetOf(id), weight, [
    isGovernor() && {label: "Remove", onclick: () => openAction("remove", datasetOf(id) ? offerText(datasetOf(id)) : id, {dataset: id})},
  ])));
  drawNote("data-note", "data", isLoaded, mix.length ? "" : "None yet.");
}

// One dataset

let reading = new AbortController();
let review = null;  // {row, canDecide, canChange, listedId}, and once it is read: the `leftOut` examples' numbers, and those `before`

async function openReview(row, rights) {
  reading.abort();
  reading = new AbortController();
  review = {row, ...rights};
  setText($("review-title"), offerText(row));
  setText($("review-about"), fileText(row));
  $("review-summary").replaceChildren();
  $("review-records").replaceChildren();
  $("review-add").hidden = true;
  $("review-more").onclick = () => showMore(row.id);
  $("review").showModal();
  const {signal} = reading;
  await showMore(row.id);
  if (!signal.aborted) offerDecision();
}

async function offerDecision() {
  const {row, canDecide, canChange, listedId, leftOut = [], before} = review, without = [...leftOut].sort((a, b) => a - b), kept = row.samples - without.length;
  const values = review.values = {dataset: row.id, ...((without.length || before?.size) && {without})};
  const decide = (kind, given) => () => {
    $("review").close();
    openAction(kind, offerText(row), given);
  };
  const chosen = without.filter(number => !before?.has(number));
  $("review-add").hidden = !canDecide && !chosen.length && without.length == (before?.size ?? 0);
  if ($("review-add").hidden) return;
  const label = without.length || !canDecide ? `${canDecide ? "Accept" : "Keep"} ${kept.toLocaleString()} of ${row.samples.toLocaleString()}` : "Accept";
  const withdrawal = chosen.length && withdrawButton(row.id, row, chosen), governs = canDecide || canChange;
  $("review-command").closest(".terminal").hidden = !governs;
  if (!governs) return setButtons($("review-buttons"), [withdrawal]);
  setButtons($("review-buttons"), [
    withdrawal,
    canDecide && !row.is_removed && {label: "Reject", onclick: decide("reject", {dataset: row.id})},
    !canDecide && !kept && {label: "Remove", onclick: decide("remove", {dataset: listedId})},
    kept && {label, style: "primary", onclick: decide("accept", values)},
  ]);
  setCode($("review-command"), "");
  const command = await commandOf("accept", values).catch(() => "");  // pressing a button says why
  if (review.values == values) setCode($("review-command"), command);
}

async function showMore(id) {
  const list = $("review-records"), {signal} = reading;
  $("review-more").hidden = true;
  setText($("review-status"), "Downloading and comparing…");
  try {
    const page = await readAsOwner(`contributions/${id}?start=${list.children.length}`, {signal});
    setLines($("review-summary"), "li", summaryLines(page.summary));
    review.before ??= page.summary && new Set(page.summary.left_out);
    review.leftOut ??= page.summary && new Set(review.before);
    list.append(...page.shown.map(reviewedItem));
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
  const {repeated, in_mix, in_validation, validation, replaces, removed, gaps, left_out = []} = summary;
  return [
    replaces && (summary.new || removed) && `It replaces ${replaces}: ${plural(summary.new, "example")} added, ${removed} removed.`,
    left_out.length && `Left out by a governor before: ${plural(left_out.length, "example")}.`,
    repeated || in_mix ? `Duplicates: ${repeated} among these, ${in_mix} of accepted examples.` : "It has no duplicates.",
    validation.length && `Overlap with ${validation.join(", ")}: ${plural(in_validation, "example")}.`,
    in_validation && "Training on these would make validation overrate the model.",
    gaps.length && `Not compared with ${gaps.join("; ")}.`,
  ];
}

function reviewedItem({number, fields, repeats, in_mix, in_validation, is_accepted}) {
  const {row, canDecide, canChange, leftOut, before} = review;
  const history = before?.has(number) ? ", left out before" : is_accepted ? ", accepted before" : "";
  const item = recordItem(fields, `Example ${number + 1}${history}`, [
    repeats != null && `Duplicate of example ${repeats + 1}.`,
    in_mix && `Duplicate of an example in ${in_mix}.`,
    in_validation && `Overlaps with ${in_validation}.`,
  ]);
  if (leftOut && (canDecide || canChange || canWithdraw(row))) {
    const label = canDecide || canChange ? "Leave out" : "Withdraw";
    const onchange = ({target}) => {
      if (target.checked) leftOut.add(number);
      else leftOut.delete(number);
      offerDecision();
    };
    item.firstElementChild.append(option({type: "checkbox", checked: leftOut.has(number), ariaLabel: `${label} example ${number + 1}`, onchange}, label));
  }
  return item;
}

$("review").onclose = () => { if (!$("review").open) reading.abort(); };
