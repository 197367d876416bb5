// Draws the view model that the node sends (p2pnet/features/dashboard/view_model.py).
//
// The view model arrives in parts, each of which replaces its predecessor. Elements are reused as
// long as their subject exists, so that updates keep the focus. Peers' text is never parsed as HTML.

const $ = id => document.getElementById(id);
const view = {};
const hues = new Map();  // by peer id, in order of appearance

// Helpers

const setText = (element, text) => { if (element.textContent !== `${text}`) element.textContent = text; };
const part = (kind, id) => view[`${kind}/${id}`];
const plural = (count, one) => `${count} ${one}${count == 1 ? "" : "s"}`;
const figure = value => value == null ? "" : value.toPrecision(3);
const time = ms => new Date(ms).toLocaleTimeString();

function size(bytes) {
  const power = bytes && Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${+(bytes / 1024 ** power).toPrecision(3)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// The golden angle gives consecutive peers distinct colours.
function hue(peer) {
  if (!hues.has(peer)) hues.set(peer, Math.round(250 + hues.size * 137.5) % 360);
  return hues.get(peer);
}

let labels = new Map();  // by peer id: the machine's name, if any, and its short id
const name = id => labels.get(id) ?? "…" + id.slice(-8);
let here = new Set();  // ids of live members
const isGone = id => !here.has(id);

/** Reconciles the children of `parent` with `items` by key: `make` creates a child, `fill` updates one. */
function reconcile(parent, items, key, make, fill) {
  const old = new Map([...parent.children].map(child => [child.dataset.key, child]));
  items.forEach((item, place) => {
    const id = key(item);
    const child = old.get(id) ?? make(item);
    old.delete(id);
    child.dataset.key = id;
    if (parent.children[place] != child) parent.insertBefore(child, parent.children[place] ?? null);
    fill(child, item);
  });
  old.forEach(child => child.remove());
}

const copyOf = id => () => $(id).content.firstElementChild.cloneNode(true);
const an = tag => () => document.createElement(tag);

/** Fetches JSON from the node. */
async function read(path) {
  const reply = await fetch(path), body = await reply.json();
  if (!reply.ok) throw new Error(body.error);
  return body;
}

// Members and events

function drawMembers() {
  const rows = view.members ?? [], me = rows.find(member => member.me);
  here = new Set(rows.filter(member => ["alive", "suspect"].includes(member.state)).map(member => member.id));
  labels = new Map(rows.map(member => [member.id, member.name]));
  if (me) setText($("about"), `This node is ${me.name}, in a swarm of ${here.size}`);
  reconcile($("members"), rows, member => member.id, copyOf("a-member"), (row, member) => {
    const cell = (kind, text) => setText(row.querySelector(`.${kind}`), text);
    const colour = row.querySelector(".colour");
    colour.classList.toggle("host", member.memory_used_bytes > 0 && !isGone(member.id));
    colour.style.setProperty("--hue", hue(member.id));
    cell("name", member.me ? `${member.name} (this node)` : member.name);
    row.querySelector(".name").title = member.id;
    row.querySelector(".state").className = `state ${member.state}`;
    cell("state", member.state);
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

// Networks

const HOSTS_NAMED = 16;  // more colours cannot be told apart

function drawNetworks() {
  const rank = id => part("network", id).state == "training" ? 0 : 1;  // a stable order, with networks in training first
  const ids = (view.networks ?? []).filter(id => part("network", id) && part("graph", id))
    .sort((a, b) => rank(a) - rank(b));
  if (view.networks) {
    setText($("no-networks"), view.networks.length ? "" : "There are none yet: submit one with p2pnet submit SPEC.");
  }
  reconcile($("networks"), ids, id => id, copyOf("a-network"), drawNetwork);
}

function drawNetwork(card, id) {
  const network = part("network", id), graph = part("graph", id), find = kind => card.querySelector(kind);
  const hosts = [...new Set(graph.flatMap(vnode => network.hosts[vnode.id] ?? []))];
  setText(find("h3"), network.name);
  setText(find(".facts"), `${network.state[0].toUpperCase()}${network.state.slice(1)}: step ${network.step}, committed up to `
    + `${network.committed_step}. ${plural(graph.length, "VNode")} on ${plural(hosts.length, "host")}, `
    + `orchestrated by ${name(network.orchestrator)}${isGone(network.orchestrator) ? ", which is gone" : ""}.`);
  setText(find(".detail"), network.detail);
  setText(find(".quarantine"), (part("quarantine", id) ?? []).map(entry =>
    `${name(entry.peer_id)} returned a wrong result in step ${entry.step}, and is in quarantine until step ${entry.until_step}.`
  ).join(" "));
  const steps = part("steps", id) ?? [], {training} = network, scores = training?.scores ?? [];
  const [losses, accuracies] = [1, 2].map(at => points => points.map(row => [row[0], row[at]]));
  drawCurve(find(".loss"), "Loss", losses(steps), losses(scores), training);
  drawCurve(find(".accuracy"), "Accuracy", accuracies(steps), accuracies(scores), training, 1);
  setText(find(".best"), training?.best == null ? "" : `Best validation score after step ${training.best}`
    + (training.export ? `: ${training.export}` : ". Its weights are not kept: train with --keep best."));
  reconcile(find(".hosts"), hosts.length > HOSTS_NAMED ? [] : hosts, host => host, an("li"), (row, host) => {
    if (!row.firstChild) row.append(an("span")(), an("span")());
    row.firstChild.className = isGone(host) ? "colour" : "colour host";
    row.firstChild.style.setProperty("--hue", hue(host));
    setText(row.lastChild, name(host) + (isGone(host) ? " is gone" : ""));
  });
  drawGraph(find(".graph"), network, graph);
  drawTraffic(card, network, part("traffic", id) ?? [], hosts.length > 1);
  const credits = find(".credits");
  credits.ontoggle ??= () => credits.open && showCredits(credits, id);
}

async function showCredits(box, id) {
  const of = `credits?of=${encodeURIComponent(id)}`, find = kind => box.querySelector(kind);
  find("a").href = `${of}&as=csv`;
  setText(find("p"), "Reading the log…");
  try {
    const rows = await read(of);
    setText(find("p"), rows.length ? "" : "None yet: contributions count from the first commit.");
    reconcile(find("tbody"), rows, credit => credit.peer_id, copyOf("a-credit"), (row, credit) => {
      const texts = [credit.name ? `${credit.name} (${name(credit.peer_id)})` : name(credit.peer_id), credit.steps,
        figure(credit.flops_per_sample / 1e9), size(credit.stored_bytes)];
      texts.forEach((text, column) => setText(row.children[column], text));
      row.firstChild.title = credit.peer_id;
    });
  } catch (error) {
    setText(find("p"), `The log cannot be read: ${error.message}`);
  }
}

/** The top of a scale, ignoring single outliers; see view_model.py. */
function highest(values) {
  const usual = values.slice(2).map((value, at) => [values[at], values[at + 1], value].sort((a, b) => a - b)[1]);
  return Math.max(values[0], Math.min(...values.slice(-2)), ...usual);
}

/** Draws the training curve as a solid line, and the validation curve dashed. */
function drawCurve(element, what, trained, unseen, training, top) {
  const [seen, validated] = [trained, unseen].map(points => points.filter(([, value]) => value != null));
  element.hidden = seen.length < 2;
  if (element.hidden) return;
  if (!element.firstElementChild) element.append(copyOf("a-curve")());
  const [start, end] = [seen[0], seen.at(-1)], find = kind => element.querySelector(kind);
  const shown = validated.filter(([step]) => step >= start[0]), values = [...seen, ...shown].map(point => point[1]);
  const high = top ?? Math.max(highest(seen.map(point => point[1])), ...shown.slice(-1).map(point => point[1]));
  const lowest = Math.min(...values), low = lowest < 0 || (!top && lowest > high / 2) ? lowest : 0;
  const x = step => 240 * (step - start[0]) / (end[0] - start[0]);
  const y = value => 58 - 56 * Math.min(1, (value - low) / (high - low || 1));
  const line = points => points.map(([step, value]) => `${x(step).toFixed(1)},${y(value).toFixed(1)}`).join(" ");
  const inEpoch = training?.steps && training.steps / training.epochs;
  const epoch = step => inEpoch && step > training.after_step && step <= training.after_step + training.steps
    ? `, epoch ${Math.ceil((step - training.after_step) / inEpoch)}` : "";
  setText(find("figcaption"), `${what} ${figure(end[1])}, from ${figure(start[1])}`
    + (validated.length ? `; validation ${figure(validated.at(-1)[1])} (dashed)` : ""));
  setText(find(".high"), figure(high));
  setText(find(".low"), figure(low));
  setText(find(".first"), `step ${start[0]}${epoch(start[0])}`);
  setText(find(".last"), `step ${end[0]}${epoch(end[0])}`);
  find("polyline").setAttribute("points", line(seen));
  find(".unseen").setAttribute("points", line(shown));
}

// The graph: columns from left to right, wrapped into bands to fit the page's width.

const MANY = 60;  // above this many VNodes, they are drawn small and without text

function drawGraph(box, network, graph) {
  const gone = graph.flatMap(vnode => network.hosts[vnode.id] ?? []).filter(isGone);
  const shown = JSON.stringify([box.clientWidth, network.hosts, network.errors, gone, Object.values(network.hosts).flat().map(name)]);
  if (box.shown == shown) return;  // a step changes nothing here, and there may be hundreds of VNodes
  box.shown = shown;
  const small = graph.length > MANY;
  const [width, height, gap] = small ? [22, 18, 14] : [112, 40, 44];
  const perBand = Math.max(1, Math.floor(box.clientWidth / (width + gap)));
  const columns = [];
  for (const vnode of graph) (columns[vnode.column] ??= []).push(vnode.id);
  const places = new Map();
  let top = gap / 2;
  for (let first = 0; first < columns.length; first += perBand) {
    const band = columns.slice(first, first + perBand), most = Math.max(...band.map(item => item.length));
    band.forEach((column, x) => column.forEach((id, y) => places.set(id, {
      x: gap / 2 + x * (width + gap), y: top + (y + (most - column.length) / 2) * (height + gap / 2), top,
    })));
    top += most * (height + gap / 2) + gap / 2;
  }
  box.style.height = `${top - gap / 2}px`;
  box.setAttribute("aria-label", `VNodes of ${network.name}`);

  const svg = box.firstElementChild, edges = graph.flatMap(({id, from}) => from.map(source => [source, id]));
  svg.classList.toggle("small", small);
  reconcile(svg, edges, edgeKey, edgeGroup, ({children: [path, ...texts]}, [source, id]) => {
    const {line, x, y} = edge(places.get(source), places.get(id), width, height, gap);
    path.setAttribute("d", line);
    texts.forEach((text, row) => {
      text.setAttribute("x", x);
      text.setAttribute("y", y + (row ? 12 : -5));
    });
  });

  let buttons = box.querySelector(".buttons");
  if (!buttons) {
    buttons = document.createElement("div");
    buttons.className = "buttons";
    buttons.onkeydown = move;
    box.append(buttons);
  }
  reconcile(buttons, graph, item => item.id, vnodeButton, (button, vnode) => {
    const {x, y} = places.get(vnode.id), [host, ...replicas] = network.hosts[vnode.id] ?? [];
    const gone = !host || isGone(host), where = gone ? "its host is gone" : name(host);
    button.className = `${small ? "small" : ""} ${gone ? "gone" : ""}`;
    Object.assign(button.style, {left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px`});
    button.style.setProperty("--hue", host ? hue(host) : 0);
    setText(button.firstChild, vnode.id);
    setText(button.lastChild, where + (replicas.length ? ` +${replicas.length}` : ""));
    const all = `${vnode.id}, ${vnode.type}, ${gone ? where : `on ${where}`}`
      + (replicas.length ? `, with ${plural(replicas.length, "more replica")}` : "");
    if (button.title != all) {
      button.title = all;
      button.setAttribute("aria-label", all);
    }
    button.onclick = () => showHistory(network, vnode);
  });
  if (!buttons.querySelector("[tabindex='0']")) buttons.firstChild?.setAttribute("tabindex", 0);
}

function vnodeButton() {
  const button = document.createElement("button"), host = document.createElement("span");
  host.className = "host";
  button.tabIndex = -1;
  button.append(document.createElement("span"), host);
  return button;
}

const edgeKey = ([source, id]) => `${source} ${id}`;

/** An edge with its traffic label: the number above, the unit below. */
function edgeGroup() {
  const [group, ...parts] = ["g", "path", "text", "text"].map(tag => document.createElementNS("http://www.w3.org/2000/svg", tag));
  group.append(...parts);
  return group;
}

const EDGES_NAMED = 100;

/** Shows the traffic between hosts on the graph's edges, and as a list for screen readers. */
function drawTraffic(card, network, traffic, several) {
  const rates = new Map(traffic.map(([source, id, rate]) => [edgeKey([source, id]), rate]));
  for (const group of card.querySelector(".graph svg").children) {
    const rate = rates.get(group.dataset.key), [number, unit] = rate ? `${size(rate)}/s`.split(" ") : ["", ""];
    group.classList.toggle("busy", !!rate);
    group.style.setProperty("--width", rate ? Math.min(6, Math.max(1.5, Math.log10(rate) - 2)) : 1.5);
    setText(group.children[1], number);
    setText(group.children[2], unit);
  }
  const box = card.querySelector(".traffic"), all = traffic.reduce((sum, [, , rate]) => sum + rate, 0);
  box.hidden = !several;
  setText(box.querySelector("summary"), `Traffic between hosts: ${all ? `${size(all)}/s` : "none at the moment"}`);
  const on = id => `${id} on ${network.hosts[id]?.[0] ? name(network.hosts[id][0]) : "no host"}`;
  reconcile(box.querySelector("ul"), traffic.slice(0, EDGES_NAMED), edgeKey, an("li"), (row, [source, id, rate]) =>
    setText(row, `${size(rate)}/s between ${on(source)} and ${on(id)}`));
}

/** The path and midpoint of an edge: direct to the next column, otherwise above the VNodes in between. */
function edge(from, to, width, height, gap) {
  const [x1, y1, x2, y2] = [from.x + width, from.y + height / 2, to.x, to.y + height / 2];
  const near = from.top == to.top && x2 - x1 <= gap;
  if (near) return {line: `M${x1} ${y1}C${x1 + gap / 2} ${y1} ${x2 - gap / 2} ${y2} ${x2} ${y2}`, x: (x1 + x2) / 2, y: (y1 + y2) / 2};
  const over = (from.top == to.top ? Math.min(from.y, to.y) : to.top) - gap / 4;
  const line = `M${x1} ${y1}C${x1 + gap / 2} ${y1} ${x1} ${over} ${x1 + gap / 2} ${over}`
    + `L${x2 - gap / 2} ${over}C${x2} ${over} ${x2 - gap / 2} ${y2} ${x2} ${y2}`;
  return {line, x: (x1 + x2) / 2, y: over};
}

/** Roving tabindex: Tab reaches one VNode of a graph, and the arrow keys reach the others. */
function move(event) {
  const all = [...event.currentTarget.children], at = all.indexOf(document.activeElement);
  const to = {ArrowRight: at + 1, ArrowDown: at + 1, ArrowLeft: at - 1, ArrowUp: at - 1, Home: 0, End: all.length - 1}[event.key];
  if (to === undefined || !all[to]) return;
  event.preventDefault();
  all[at].tabIndex = -1;
  all[to].tabIndex = 0;
  all[to].focus();
}

// The charter: the terms in force, and proposed changes

const CHARTER_EVERY_MS = 30_000;
const TERMS = ["governors", "train", "infer", "export", "datasets", "release", "networks"];
const date = ms => new Date(ms).toLocaleString([], {dateStyle: "medium", timeStyle: "short"});

async function drawCharter() {
  const body = document.hidden ? null : await read("charter").catch(() => null);  // `drawLive` reports the failure
  if (body) fillCharter(body);
  setTimeout(drawCharter, CHARTER_EVERY_MS);
}

function fillCharter({holds, proposals, words}) {
  $("charter").hidden = false;
  setText($("charter-title"), `Charter of ${(holds ?? proposals[0])?.name}`);
  setText($("governed"), holds ? `${holds.threshold} of ${plural(holds.governors.length, "governor")} must sign. Last `
    + `decision: ${date(holds.proposed_at_ms)}${holds.why && `, ${holds.why}`}.` : "It is not in force yet: governors must sign it.");
  setText($("clash"), holds?.contradiction ? "Governors have also signed something that contradicts this. Ask them: a key may be stolen." : "");
  reconcile($("terms"), holds ? TERMS : [], term => term, an("tr"), (row, term) => fillTerm(row, words[term] ?? term, holds[term]));
  setText($("proposed"), proposals.length ? "Proposals" : "Nothing is proposed.");
  reconcile($("proposals"), proposals, proposal => proposal.id, copyOf("a-proposal"), (card, proposal) => {
    const find = kind => card.querySelector(kind);
    setText(find("h4"), proposal.why || `Proposal ${proposal.id}`);
    setText(find(".until"), `By ${name(proposal.proposer)}, until ${date(proposal.lapses_at_ms)}`);
    reconcile(find("tbody"), Object.entries(proposal.changes), ([what]) => what, an("tr"), (row, [what, change]) =>
      fillTerm(row, words[what] ?? what, change.is, change.would_be));
    setText(find(".signed"), `Signed by ${proposal.signatures.map(name).join(", ")}: ${proposal.missing}.`);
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
      setText(line, /^\w{32,}$/.test(item) ? name(item) : item);
      line.title = item;
    });
  });
}

// One VNode

async function showHistory(network, vnode) {
  const [host, ...replicas] = network.hosts[vnode.id] ?? [];
  setText($("vnode-title"), `${network.name}/${vnode.id}`);
  setText($("vnode-now"), `${vnode.type} on ${host ? name(host) : "no host"}`
    + (replicas.length ? `, with replicas on ${replicas.map(name).join(", ")}` : "")
    + (network.errors[vnode.id] ? `. Its last error: ${network.errors[vnode.id]}` : "."));
  setText($("vnode-wait"), "Reading the log…");
  $("vnode-history").replaceChildren();
  $("vnode").showModal();
  try {
    const body = await read(`history?of=${encodeURIComponent(`${network.id}/${vnode.id}`)}`);
    if ($("vnode-title").textContent != `${network.name}/${vnode.id}`) return;  // another VNode was selected meanwhile
    setText($("vnode-wait"), "");
    reconcile($("vnode-history"), body.rows, row => `${row.epoch} ${row.what}`, an("li"), (line, row) => {
      const more = document.createElement("span");
      more.className = "quiet";
      more.textContent = `Claim ${row.epoch ?? "–"}, decided by ${row.by}`
        + (row.commits ? `; ${plural(row.commits, "commit")}, the last of step ${row.last_commit}` : "");
      line.replaceChildren(row.what, more);
    });
  } catch (error) {
    setText($("vnode-wait"), `The log cannot be read: ${error.message}`);
  }
}

// The connection

function draw() {
  drawLive();
  drawMembers();
  drawEvents();
  drawNetworks();
}

let waiting = false;
function drawSoon() {
  if (waiting) return;
  waiting = true;
  setTimeout(() => { waiting = false; draw(); }, 50);  // unlike animation frames, timers also run in hidden tabs
}

let connected = false;

function drawLive() {
  const live = connected && !view.trouble;  // trouble: `p2pnet dashboard` serves the page, but the node is down
  $("live").className = live ? "on" : "";
  setText($("live"), live ? "Live" : "The node does not answer: showing its last known state");
}

const changes = new EventSource("changes");
changes.onmessage = ({data}) => {
  const {name, value} = JSON.parse(data);
  view[name] = value;
  connected = true;
  drawSoon();
};
changes.onerror = () => {
  connected = false;
  drawLive();
};
$("routine").onchange = draw;
addEventListener("resize", drawSoon);
drawCharter();
