// Contributes a spreadsheet (governing/spreadsheets.py). It stays on this machine until its user has
// chosen the columns, and has seen what would be shared.

import {$, plural, reason, sentence, setButtons, setLines, setText, size, view, visible} from "./common.js";
import {openAction} from "./actions.js";
import {option} from "./fields.js";
import {owner, readAsOwner} from "./owner.js";
import {recordItem} from "./records.js";

let chosenFile = null;
let table = null;  // as the node has described it
let isTask = null;  // the user's answer, if the table could be facts or a task
let mergesSpellings = null;  // likewise, if two spellings could be one label
let request = new AbortController();

const canUpload = () => !!owner && !!view.community?.found;

const names = texts => texts.map(text => `“${visible(text)}”`).join(", ");

export function drawUpload() {
  $("drop").hidden = !canUpload();
}

/** Forgets the preview, and any answer that is under way. */
function reset(status) {
  request.abort();
  request = new AbortController();
  setText($("upload-status"), status);
  setText($("upload-error"), "");
  $("upload-preview").hidden = true;
  $("upload-kind").hidden = isTask === null;
  $("upload-spelling").hidden = mergesSpellings === null;
  offer(null);
}

function offer(button) {
  setButtons($("upload-buttons"), [{label: "Cancel", onclick: () => $("upload").close()}, button]);
}

function refuse(why) {
  reset("");
  setText($("upload-error"), sentence(why));
  offer(!table && {label: "Choose another file", style: "primary", onclick: () => $("file").click()});
}

/** Returns the node's answer, or null after showing why there is none. */
async function post(path, body, status) {
  reset(status);
  const {signal} = request;
  try {
    return await readAsOwner(`governing/${path}`, {method: "POST", body, signal});
  } catch (error) {
    if (!signal.aborted) refuse(reason(error));
    return null;
  }
}

async function open([file, ...others]) {
  if (!file) return;
  table = isTask = mergesSpellings = null;
  setText($("upload-title"), `Contribute ${file.name}`);
  $("upload-columns").hidden = $("upload-sheets").hidden = $("upload-header").hidden = true;
  if (!$("upload").open) $("upload").showModal();
  if (others.length) return refuse("drop one file at a time");
  // A browser may not show the node's refusal before it has sent everything.
  if (file.size > owner.upload_bytes_max) {
    return refuse(`this file has ${size(file.size)}, and the page takes up to ${size(owner.upload_bytes_max)}: split it, or use \`p2pnet data register\``);
  }
  const isReadable = await file.slice(0, 1).arrayBuffer().then(() => true, () => false);
  if (!isReadable) return refuse("this is a folder, or cannot be read: choose a file");
  chosenFile = file;
  describe({sheet: ""});
}

/** Offers the columns of the file, or of one `sheet`. Without `header`, the node decides whether there is one. */
async function describe(choice) {
  table = isTask = mergesSpellings = null;
  $("upload-columns").hidden = true;
  const described = await post(`uploads?${new URLSearchParams({name: chosenFile.name, ...choice})}`, chosenFile, "Reading the file…");
  if (!described) return;
  table = {sheet: "", sheets: [], ...described};
  $("upload-sheet").replaceChildren(...table.sheets.map(name => new Option(visible(name), name, false, name == table.sheet)));
  $("upload-sheets").hidden = table.sheets.length < 2;
  $("upload-header").hidden = !("has_names" in table);
  $("upload-has-names").checked = table.has_names;
  const labelOf = column => visible(table.first_cells ? `${column}: ${table.first_cells[column] ?? ""}` : column);
  $("upload-inputs").replaceChildren(...table.columns.map(value => option({type: "checkbox", value, checked: table.inputs.includes(value)}, labelOf(value))));
  $("upload-reply").replaceChildren(new Option("Choose…", ""), ...table.columns.map(column => new Option(labelOf(column), column, false, column == table.reply)));
  $("upload-columns").hidden = false;
  preview();
}

async function preview() {
  const reply = $("upload-reply").value, boxes = [...$("upload-inputs").querySelectorAll("input")];
  for (const box of boxes) {
    box.disabled = box.value == reply;
    box.checked &&= !box.disabled;
  }
  const inputs = boxes.filter(box => box.checked).map(box => box.value);
  if (!reply || !inputs.length) return reset("Choose the columns to see what would be learned.");
  const values = {upload: table.upload, file: table.file, sheet: table.sheet, has_names: table.has_names, inputs, reply, is_task: isTask, merges_spellings: mergesSpellings};
  const found = await post("uploads/preview", JSON.stringify(values), "Reading the rows…");
  if (!found) return;
  if (found.is_unclear) return askForKind();
  if (found.unclear_spellings) return askForSpellings(found.unclear_spellings);
  const unshared = table.columns.filter(column => column != reply && !inputs.includes(column));
  setText($("upload-status"), "");
  setLines($("upload-shared"), "li", [
    `Shared: ${names([...inputs, reply])}${table.sheet && ` of the sheet ${names([table.sheet])}`}, and the file's name.`,
    unshared.length && `Not shared: ${names(unshared)}.`,
    table.hidden_rows && `Not shared: ${plural(table.hidden_rows, "hidden row")}.`,
    found.readers,
  ]);
  $("upload-records").replaceChildren(...found.shown.map(({fields, place}) => recordItem(fields, place)));
  setText($("upload-rest"), [
    found.total > found.shown.length && `And ${(found.total - found.shown.length).toLocaleString()} more.`,
    found.incomplete && `Shared but not learned, for an empty input or reply: ${plural(found.incomplete, "row")}.`,
    table.unsupported_formats && `Cells have their plain values or ISO dates where the number format is not supported: ${names(table.unsupported_formats.slice(0, 3))}.`,
    ...(found.merged ?? []).map(([spelling, label]) => `${names([spelling])} is learned as ${names([label])}.`),
    found.is_task && "These replies are labels or fields. A model that learns only such tables does that task, and no longer chats.",
  ].filter(Boolean).join(" "));
  $("upload-preview").hidden = false;
  offer({label: `Contribute ${plural(found.total, found.incomplete ? "row" : "example")}`, style: "primary", onclick: () => {
    $("upload").close();
    openAction("contribute", values.file, values);
  }});
}

function askForKind() {
  const kind = (value, label, hint) => option({type: "radio", name: "upload-kind", onchange: () => { isTask = value; preview(); }}, label, hint);
  $("upload-kinds").replaceChildren(
    kind(false, "Facts", "The model learns every row, as of a price list, and still chats."),
    kind(true, "A task", "The model learns to give such replies to new inputs, as in sorting e-mails."),
  );
  reset("Choose one to see what would be learned.");
  $("upload-kind").hidden = false;
}

function askForSpellings([one, other]) {
  const answer = (value, label, hint) => option({type: "radio", name: "upload-spelling", onchange: () => { mergesSpellings = value; preview(); }}, label, hint);
  setText($("upload-spelling-question"), `Are ${names([one])} and ${names([other])} the same label?`);
  $("upload-spellings").replaceChildren(
    answer(false, "Different labels", "Every label is learned as it is written."),
    answer(true, "The same label", "Labels that differ only in case, spacing or order are learned in their commonest spelling."),
  );
  reset("Choose one to see what would be learned.");
  $("upload-spelling").hidden = false;
}

function acceptDrops(target) {
  for (const type of ["dragover", "dragleave", "drop"]) {
    target.addEventListener(type, event => {
      if (!canUpload() || !event.dataTransfer.types.includes("Files")) return;
      event.preventDefault();
      $("drop").classList.toggle("over", type == "dragover");
      if (type == "drop") open([...event.dataTransfer.files]);
    });
  }
}

$("upload-sheet").onchange = ({target}) => describe({sheet: target.value});
$("upload-has-names").onchange = ({target}) => describe({sheet: $("upload-sheet").value, header: target.checked ? "yes" : "no"});
$("upload-columns").onchange = () => { isTask = mergesSpellings = null; preview(); };
$("upload").onclose = () => { if (!$("upload").open) request.abort(); };
$("choose-file").onclick = () => $("file").click();
$("file").onchange = () => {
  open([...$("file").files]);
  $("file").value = "";  // so that it can be chosen again after a correction
};
acceptDrops(window);
$("chat-frame").addEventListener("load", ({target}) => { if (target.contentDocument) acceptDrops(target.contentDocument); });
