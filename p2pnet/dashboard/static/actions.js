// The dialog in which the owner starts and follows an action (governing/routes.py), and the
// notices for the actions that it does not show. The node keeps them, so a reload loses nothing.

import {$, an, copyOf, duration, part, reason, reconcile, redraw, sentence, setButtons, setCode, setLines, setText, size, withNames} from "./common.js";
import {drawComparison} from "./comparison.js";
import {inputFor, valuesIn} from "./fields.js";
import {FORMS} from "./forms.js";
import {isGovernor, owner, readAsOwner} from "./owner.js";

const POLL_EVERY_MS = 1000, POLL_TIMEOUT_MS = 25_000;
const RESTARTED = "The node has restarted. To use all of this page's buttons, open the address that it printed, or run `p2pnet dashboard`.";

export let runs = [];
let changes = 0;  // that this page has made to `runs`; an older listing lacks them
let hasListed = false;
let problem = "";  // why `runs` cannot be read
let draft = null;  // the form in the dialog: {kind, subject, values, compared}
let shownId = null;  // or else the run that it shows
let choices = {};  // of the last form, by field

const formOf = ({kind, subject, values}) => FORMS[kind](subject, values);
const comparisonOf = ({kind, result}) => kind.startsWith("compare") ? result : result?.stopped_by;
const post = (path, body) => readAsOwner(`governing/${path}`, {method: "POST", body: JSON.stringify(body)});
export const commandOf = async (kind, values) => (await post(`commands/${kind}`, {values})).command;

function isCurrentComparison(run) {
  const current = part("community", "decisions")?.releases.find(release => release.current);
  return !!comparisonOf(run) && (!current || current.name == comparisonOf(run).against);
}

/** Whether a notice at the top already says what comes next. */
export const isBusy = () => runs.some(run => run.state == "running" || isCurrentComparison(run));

/** Opens an action's form, with `values` filled in. `options` has the choices of a field. */
export function openAction(kind, subject, values, options = {}) {
  const same = runs.find(run => run.kind == kind && run.subject == subject && (run.state == "running" || isCurrentComparison(run)));
  if (same) return showRun(same);
  choices = options;
  showForm({kind, subject, values});
  if (!formOf(draft).button && !displacedBy(draft).length) start();
}

/** The titles of the open proposals that must be made again if this action is decided. */
function displacedBy({kind, values}) {
  const open = part("community", "decisions")?.proposals ?? [];
  if (kind == "sign") return open.find(({decision}) => decision == values.proposal)?.displaces ?? [];
  if (kind == "accept" || kind == "remove") return open.filter(each => !each.accumulates_for.includes(owner.key)).map(each => each.title);
  return ["release", "appoint", "make-private"].includes(kind) ? open.map(each => each.title) : [];
}

// The form

/** Whether a form signs despite a comparison's warnings. Only its button does that, not Enter. */
const overridesWarnings = form => !!form?.compared?.result.warnings.length;

function showForm(wanted) {
  [draft, shownId] = [wanted, null];
  const form = formOf(draft), {compared} = draft;
  const fields = (form.fields ?? []).filter(field => field && !(compared && field.name == "compare"));
  const displaced = displacedBy(draft).map(title => `If this is decided, ${title} must be proposed again`);
  const hasWarnings = overridesWarnings(draft);
  const rowOf = field => inputFor(field, draft.values[field.name], choices[field.name]);
  showDialog(form);
  setText($("action-about"), form.about ?? "");
  drawComparison(compared?.result);
  setLines($("action-warnings"), "li", [...displaced, ...(compared ? warningsOf(compared) : [])].map(sentence));
  $("action-notes").open ||= displaced.length > 0;
  $("action-fields").replaceChildren(...fields.filter(field => !field.isAdvanced).map(rowOf));
  $("action-more-fields").replaceChildren(...fields.filter(field => field.isAdvanced).map(rowOf));
  $("action-more").hidden = !fields.some(field => field.isAdvanced);
  setButtons($("action-buttons"), [
    {label: compared ? "Not now" : "Cancel", onclick: () => $("action").close()},
    {label: `${form.button ?? (displaced.length ? "Continue" : "Start")}${hasWarnings ? " anyway" : ""}`, style: form.isDangerous || hasWarnings ? "danger" : "primary", ...(hasWarnings ? {onclick: start} : {type: "submit"})},
  ]);
  showCommand();
}

function showDialog({title, hasRoutineNotes}) {
  setText($("action-title"), title);
  for (const id of ["about", "status", "detail", "error", "warnings", "fields", "more-fields", "files"]) $(`action-${id}`).replaceChildren();
  $("action-more").hidden = $("action-join").hidden = $("action-progress").hidden = true;
  $("action-more").open = false;
  $("action-status").className = "";
  $("action-notes").open = !hasRoutineNotes;
  drawComparison(null);
  setCommand("");
  if (!$("action").open) $("action").showModal();
  $("action-title").focus();
}

const enteredValues = () => valuesIn($("action-form"), draft.values);

let commandsAsked = 0;

async function showCommand() {
  const asked = ++commandsAsked;
  const command = await commandOf(draft.kind, enteredValues()).catch(() => "");  // `start` says why
  if (asked == commandsAsked && draft) setCommand(command);
}

function setCommand(command) {
  setCode($("action-command"), command);
  $("action-terminal").hidden = !command;
}

async function start() {
  const started = draft;
  if (!started || started.isStarting) return;
  started.isStarting = true;
  try {
    const run = await post(`actions/${started.kind}`, {values: enteredValues(), subject: started.subject});
    runs = [...runs.filter(({id}) => id != run.id), run];
    changes++;
    if (started.compared) dismiss(started.compared);
    if (draft == started) showRun(run);
  } catch (error) {
    if (draft == started) setText($("action-error"), sentence(reason(error)));
  }
  started.isStarting = false;
}

// A run

const warningsOf = run => run.warnings.filter(text => !run.result?.warnings?.includes(text));

function statusOf(run) {
  const form = formOf(run);
  if (run.result?.stopped_by) return "Nothing was signed, since that model is clearly worse, or could not be compared.";
  return run.state == "done" ? form.done(run.result) : run.state == "failed" ? `${form.doing} failed.` : `${form.doing}…`;
}

const progressOf = ({progress, waiting, seconds}) => problem ||
  [progress?.[0], waiting && withNames(waiting), `running for ${duration(seconds)}`].filter(Boolean).map(sentence).join(" ");

/** The notice that a job has begun is right only while that is under way. */
const isOutdated = ({kind, result}) => kind == "train" && !!result && !part("community", "state")?.jobs.some(job => job.network == result.network);

function drawFiles({folder, files = []}) {
  reconcile($("action-files"), files, file => file.name, an("a"), (link, {name, size_bytes}) => {
    Object.assign(link, {href: `downloads/${folder}/${encodeURIComponent(name)}`, download: name});
    setText(link, `Save ${name} (${size(size_bytes)})`);
  });
}

function showRun(run) {
  [draft, shownId] = [null, run.id];
  showDialog(formOf(run));
  drawActions();
}

/** The form that shows a comparison, and signs without another unless a release came between. */
function formAfter(run) {
  const {kind, subject, values, result} = run, compared = {...run, result: comparisonOf(run)};
  const next = kind == "compare" ? {kind: "release", subject, values: {model: values.model, release: result.step}}
    : kind == "compare-proposal" ? {kind: "sign", subject: `release ${subject}`, values} : {kind, subject, values};
  return {...next, values: {...next.values, compare: !result.stopped_by && !isCurrentComparison(run)}, compared};
}

function drawRun(run) {
  const form = formOf(run), {state, result, subject, values} = run;
  if (comparisonOf(run)) return showForm(formAfter(run));
  setText($("action-about"), (state == "running" && form.meanwhile) || "");
  setText($("action-status"), statusOf(run));
  $("action-status").className = `status ${state}`;
  setText($("action-detail"), state == "running" ? progressOf(run) : (result && form.details?.(result)) || "");
  setText($("action-error"), run.error ? sentence(run.error) : "");
  setLines($("action-warnings"), "li", warningsOf(run).map(sentence));
  $("action-join").hidden = !result?.join;
  setText($("action-join").firstElementChild, result?.join ?? "");
  Object.assign($("action-progress"), {hidden: state != "running" || !run.progress, value: run.progress?.[1] ?? 0});
  drawFiles(result ?? {});
  setCommand(result?.join ? "" : run.command);  // an invitation is the only line to copy
  const close = () => $("action").close();
  setButtons($("action-buttons"), {
    running: [
      form.canCancel && {label: "Cancel", onclick: () => { close(); dismiss(run); }},
      {label: "Run in background", onclick: close},
    ],
    failed: [{label: "Close", onclick: close}, {label: "Try again", style: "primary", onclick: () => { dismiss(run); showForm(run); }}],
    done: [{label: "Done", style: result?.files ? "" : "primary", onclick: close}],
  }[state]);
}

async function dismiss(run) {
  runs = runs.filter(({id}) => id != run.id);
  changes++;
  redraw();
  await readAsOwner(`governing/runs/${run.id}`, {method: "DELETE"}).catch(() => {});  // it then reappears
  changes++;
}

export function drawActions() {
  const compared = runs.find(run => run.id == draft?.compared?.id);
  if (compared?.error) return showRun(compared);  // a withdrawal has deleted the comparison
  const shown = runs.find(run => run.id == shownId);
  if (shown) drawRun(shown);
  else if (shownId) $("action").close();  // another tab has dismissed it
  setText($("actions-problem"), isGovernor() ? problem : "");
  const others = runs.filter(run => run != shown && run.id != draft?.compared?.id && !isOutdated(run));
  reconcile($("runs"), others, run => run.id, copyOf("a-run"), (row, run) => {
    const status = row.querySelector(".status");
    status.className = `status ${run.state}`;
    setText(status, statusOf(run));
    setText(row.querySelector(".quiet"), run.state == "running" ? progressOf(run) : "");
    setButtons(row.querySelector(".buttons"), [
      {label: "Show", onclick: () => showRun(run)},
      run.state != "running" && {label: "Dismiss", onclick: () => dismiss(run)},
    ]);
  });
}

/** A restart ends the running actions, and deletes the prepared files. */
const afterRestart = run => run.state == "running" || run.result?.files ? {...run, state: "failed", result: null, error: RESTARTED} : run;

async function poll() {
  if (owner && !document.hidden && (isGovernor() || runs.length || !hasListed)) {
    const before = changes, running = runs.filter(run => run.state == "running");
    try {
      const listed = await readAsOwner("governing/runs", {signal: AbortSignal.timeout(POLL_TIMEOUT_MS)});
      if (changes == before) runs = listed;
      hasListed = true;
      problem = "";
    } catch (error) {
      const hasRestarted = error.status == 403;
      hasListed ||= hasRestarted;
      if (hasRestarted) runs = runs.map(afterRestart);
      problem = hasRestarted ? RESTARTED : running.length ? sentence(`${reason(error)}: check that it is running`) : "";
    }
    if (runs.some(run => run.state != "running" && running.some(({id}) => id == run.id))) dispatchEvent(new Event("acted"));
    redraw();
  }
  setTimeout(poll, POLL_EVERY_MS);
}

$("action-form").oninput = showCommand;
$("action-form").onsubmit = event => {
  event.preventDefault();
  if (!overridesWarnings(draft)) start();
};
$("action").onclose = () => {
  if ($("action").open) return;  // it was reopened before this event
  const seen = runs.find(run => run.id == shownId && run.state != "running");
  draft = shownId = null;
  if (seen) dismiss(seen);
  redraw();
};
poll();
