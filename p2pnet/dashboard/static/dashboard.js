// Draws the view model (view_model.py) whenever it changes.

import {$, an, copyOf, date, hue, indexMembers, isGone, me, name, part, plural, reconcile, setText, size, time, view} from "./common.js";
import {drawActions} from "./actions.js";
import {connected, refused} from "./changes.js";
import {drawCommunity} from "./community.js";
import {drawMachine} from "./machine.js";
import {drawNetworks} from "./networks.js";
import {readAsOwner} from "./owner.js";
import {drawSettings} from "./settings.js";
import {drawTabs} from "./tabs.js";
import {drawWelcome, isRestarting} from "./welcome.js";

// Members and events

function drawMembers() {
  const rows = view.members ?? [], live = rows.filter(member => !isGone(member.id));
  if (me()) setText($("about"), `This node is ${me().name}, in a swarm of ${live.length}`);
  reconcile($("members"), rows, member => member.id, copyOf("a-member"), (row, member) => {
    const cell = (kind, text) => setText(row.querySelector(`.${kind}`), text);
    const colour = row.querySelector(".colour");
    colour.classList.toggle("host", member.memory_used_bytes > 0 && !isGone(member.id));
    colour.style.setProperty("--hue", hue(member.id));
    cell("name", member.me ? `${member.name} (this node)` : member.name);
    row.querySelector(".name").title = member.id;
    row.querySelector(".state").className = `state ${member.state}`;
    cell("state", member.state == "alive" && member.paused ? "paused" : member.state);
    const gone = isGone(member.id);
    cell("reach", gone ? "" : member.reach || "not known yet");
    cell("round-trip", gone || member.round_trip_ms == null ? "" : `${member.round_trip_ms} ms`);
    cell("vnodes", gone ? "" : member.vnodes);
    cell("memory", `${size(member.memory_used_bytes)} of ${size(member.memory_bytes)}`);
    cell("cpus", member.cpus);
    cell("speed", member.gflops ? `${member.gflops} GFLOP/s` : "");
  });
}

function drawEvents() {
  const shown = (view.events ?? []).filter(event => $("routine").checked || !event.routine).reverse();
  reconcile($("events"), shown, event => event.at, an("li"), (row, event) => {
    if (row.firstChild) return;
    const at = document.createElement("time"), text = document.createElement("span");
    at.textContent = time(event.ms);
    text.textContent = event.text;
    row.append(at, text);
  });
  // Screen readers announce only events that arrive after the first batch.
  if (view.events) requestAnimationFrame(() => $("log").setAttribute("aria-live", "polite"));
}

// The charter: the terms in force, and proposed changes

const CHARTER_EVERY_MS = 30_000;
const TERMS = ["governors", "train", "infer", "export", "datasets", "release", "networks"];

let charter = null;

async function drawCharter() {
  const body = document.hidden ? null : await readAsOwner("charter").catch(() => null);  // `drawLive` reports the failure
  if (body) fillCharter(charter = body);
  setTimeout(drawCharter, CHARTER_EVERY_MS);
}

function fillCharter({holds, proposals, words}) {
  $("charter").hidden = false;
  setText($("charter-title"), `Charter of ${(holds ?? proposals[0])?.name}`);
  setText($("governed"), holds ? `${holds.threshold} of ${plural(holds.governors.length, "governor")} must sign. Last `
    + `decision: ${date(holds.proposed_at_ms)}${holds.why && `, ${holds.why}`}.` : "It is not in force yet: governors must sign it.");
  setText($("clash"), holds?.contradiction ? "Governors have also signed something that contradicts this. Ask them: a key may be stolen." : "");
  reconcile($("terms"), holds ? TERMS : [], term => term, an("tr"), (row, term) => fillTerm(row, words[term] ?? term, holds[term]));
  const isShownAbove = holds && holds.id == view.community?.id;
  setText($("proposed"), proposals.length ? "Proposals" : "Nothing is proposed.");
  $("proposed").hidden = isShownAbove;
  reconcile($("proposals"), isShownAbove ? [] : proposals, proposal => proposal.id, copyOf("a-proposal"), (card, proposal) => {
    const find = kind => card.querySelector(kind);
    setText(find("h4"), proposal.why || `Proposal ${proposal.id}`);
    setText(find(".until"), `By ${name(proposal.proposer)}, until ${date(proposal.lapses_at_ms)}`);
    reconcile(find("tbody"), Object.entries(proposal.changes), ([what]) => what, an("tr"), (row, [what, change]) =>
      fillTerm(row, words[what] ?? what, change.is, change.would_be));
    setText(find(".signed"), `Signed by ${proposal.signatures.map(id => name(id)).join(", ")}: ${proposal.missing}.`);
    reconcile(find(".objections"), Object.entries(proposal.objections), ([who]) => who, an("li"), (row, [who, why]) =>
      setText(row, `${name(who)} objects: ${why}`));
    setText(find("code"), `p2pnet sign ${proposal.id}`);
  });
}

/** Fills a row with a charter's term and its values; keys and ids are shortened. */
function fillTerm(row, what, ...values) {
  if (!row.firstChild) row.append(an("th")(), ...values.map(an("td")));
  row.firstChild.scope = "row";
  setText(row.firstChild, what);
  values.forEach((value, column) => {
    const lines = [value ?? "none"].flat().map(item => `${item.name ?? item}`);
    reconcile(row.children[column + 1], lines.length ? lines : ["none"], item => item, an("div"), (line, item) => {
      const named = part("community", "data")?.[item] ?? part("network", item);
      const text = item == "anyone" && view.community?.private ? "any member" : item;
      setText(line, /^\w{32,}$/.test(item) ? name(item, named?.name) : text);
      line.title = item;
    });
  });
}

// The connection

function draw() {
  indexMembers();
  drawWelcome();
  drawLive();
  drawTabs();
  drawCommunity();
  drawActions();
  drawMachine();
  drawSettings();
  if ($("swarm-tab").hidden) return;
  drawMembers();
  drawEvents();
  drawNetworks();
  if (charter) fillCharter(charter);
}

let waiting = false;
function drawSoon() {
  if (waiting) return;
  waiting = true;
  setTimeout(() => { waiting = false; draw(); }, 50);  // unlike animation frames, timers also run in hidden tabs
}

function drawLive() {
  const live = connected && !view.trouble && !isRestarting();  // trouble: `p2pnet dashboard` serves the page, but the node is down
  document.body.classList.toggle("stale", !live);
  $("live").className = live ? "on" : "";
  $("refused").hidden = !refused;
  setText($("live"), live ? "Live" : refused ? "Not connected" : isRestarting() ? "Restarting…" : connected === null ? "Connecting…" : "The node does not answer: showing its last known state");
}

// The first click may put another button under the pointer.
addEventListener("click", event => {
  if (event.detail < 2 || !event.target.closest("button")) return;
  event.preventDefault();
  event.stopPropagation();
}, {capture: true});
$("routine").onchange = draw;
addEventListener("redraw", drawSoon);
addEventListener("resize", drawSoon);
drawCharter();
