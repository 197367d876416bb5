// Draws the picture of the swarm that the node sends (p2pnet/features/dashboard/view_model.py).
//
// The picture comes in parts, each whole. Elements stay as long as what they show exists, so that
// nobody loses the focus when something changes. Text from peers only ever becomes text.

const $ = id => document.getElementById(id);
const picture = {};
const hues = new Map();  // by peer id, in the order in which they are seen

// Helpers

const say = (element, text) => { if (element.textContent !== `${text}`) element.textContent = text; };
const part = (kind, id) => picture[`${kind}/${id}`];
const plural = (count, one) => `${count} ${one}${count == 1 ? "" : "s"}`;
const figure = value => value == null ? "" : value.toPrecision(3);
const time = ms => new Date(ms).toLocaleTimeString();

function size(bytes) {
  const power = bytes && Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${+(bytes / 1024 ** power).toPrecision(3)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// Neighbouring numbers get colours that are far apart.
function hue(peer) {
  if (!hues.has(peer)) hues.set(peer, Math.round(250 + hues.size * 137.5) % 360);
  return hues.get(peer);
}

let labels = new Map();  // by peer id: the machine's name, if any, and its short id
const name = id => labels.get(id) ?? "…" + id.slice(-8);
let here = new Set();  // ids of live members
const isGone = id => !here.has(id);

/** Has `parent` show one child for each item: new ones come from `make`, all are filled in. */
function keep(parent, items, key, make, fill) {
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

/** What the node answers, as JSON. */
async function read(path) {
  const reply = await fetch(path), told = await reply.json();
  if (!reply.ok) throw new Error(told.error);
  return told;
}

// Members and events

function drawMembers() {
  const rows = picture.members ?? [], me = rows.find(it => it.me);
  here = new Set(rows.filter(it => ["alive", "suspect"].includes(it.state)).map(it => it.id));
  labels = new Map(rows.map(it => [it.id, it.name]));
  if (me) say($("about"), `This node is ${me.name}, in a swarm of ${here.size}`);
  keep($("members"), rows, it => it.id, copyOf("a-member"), (row, it) => {
    const cell = (kind, text) => say(row.querySelector(`.${kind}`), text);
    const colour = row.querySelector(".colour");
    colour.classList.toggle("host", it.memory_used_bytes > 0 && !isGone(it.id));
    colour.style.setProperty("--hue", hue(it.id));
    cell("name", it.me ? `${it.name} (this node)` : it.name);
    row.querySelector(".name").title = it.id;
    row.querySelector(".state").className = `state ${it.state}`;
    cell("state", it.state);
    const gone = isGone(it.id);
    cell("reach", gone ? "" : it.reach || "not known yet");
    cell("round-trip", gone || it.round_trip_ms == null ? "" : `${it.round_trip_ms} ms`);
    cell("vnodes", gone ? "" : it.vnodes);
    cell("memory", `${size(it.memory_used_bytes)} of ${size(it.memory_bytes)}`);
    cell("cpus", it.cpus);
    cell("speed", it.gflops ? `${it.gflops} GFLOP/s` : "");
  });
}

function drawEvents() {
  const shown = (picture.events ?? []).filter(it => $("routine").checked || !it.routine).reverse();
  keep($("events"), shown, it => it.at, an("li"), (row, it) => {
    if (row.firstChild) return;
    const at = document.createElement("time"), text = document.createElement("span");
    at.textContent = time(it.ms);
    text.textContent = it.text;
    row.append(at, text);
  });
  // What was there before is not read out.
  if (picture.events) requestAnimationFrame(() => $("log").setAttribute("aria-live", "polite"));
}

// Networks

const HOSTS_NAMED = 16;  // more colours cannot be told apart

function drawNetworks() {
  const rank = id => part("network", id).state == "training" ? 0 : 1;  // stable, but for those in training
  const ids = (picture.networks ?? []).filter(id => part("network", id) && part("graph", id))
    .sort((a, b) => rank(a) - rank(b));
  if (picture.networks) {
    say($("no-networks"), picture.networks.length ? "" : "There are none yet: submit one with p2pnet submit SPEC.");
  }
  keep($("networks"), ids, id => id, copyOf("a-network"), drawNetwork);
}

function drawNetwork(card, id) {
  const it = part("network", id), graph = part("graph", id), find = kind => card.querySelector(kind);
  const hosts = [...new Set(graph.flatMap(vnode => it.hosts[vnode.id] ?? []))];
  say(find("h3"), it.name);
  say(find(".facts"), `${it.state[0].toUpperCase()}${it.state.slice(1)}: step ${it.step}, safe up to `
    + `${it.committed_step}. ${plural(graph.length, "VNode")} on ${plural(hosts.length, "host")}, `
    + `orchestrated by ${name(it.orchestrator)}${isGone(it.orchestrator) ? ", which is gone" : ""}.`);
  say(find(".detail"), it.detail);
  say(find(".quarantine"), (part("quarantine", id) ?? []).map(lie =>
    `${name(lie.peer_id)} has lied about step ${lie.step}, and gets nothing of this network until step ${lie.until_step}.`
  ).join(" "));
  const steps = part("steps", id) ?? [], {training} = it, scores = training?.scores ?? [];
  const [losses, rights] = [1, 2].map(at => points => points.map(row => [row[0], row[at]]));
  drawCurve(find(".loss"), "Loss", losses(steps), losses(scores), training);
  drawCurve(find(".accuracy"), "Accuracy", rights(steps), rights(scores), training, 1);
  say(find(".best"), training?.best == null ? "" : `Best on unseen data after step ${training.best}`
    + (training.export ? `: ${training.export}` : ". Its weights are not kept: train with --keep best."));
  keep(find(".hosts"), hosts.length > HOSTS_NAMED ? [] : hosts, host => host, an("li"), (row, host) => {
    if (!row.firstChild) row.append(an("span")(), an("span")());
    row.firstChild.className = isGone(host) ? "colour" : "colour host";
    row.firstChild.style.setProperty("--hue", hue(host));
    say(row.lastChild, name(host) + (isGone(host) ? " is gone" : ""));
  });
  drawGraph(find(".graph"), it, graph);
  drawTraffic(card, it, part("traffic", id) ?? [], hosts.length > 1);
  const credits = find(".credits");
  credits.ontoggle ??= () => credits.open && showCredits(credits, id);
}

async function showCredits(box, id) {
  const of = `credits?of=${encodeURIComponent(id)}`, find = kind => box.querySelector(kind);
  find("a").href = `${of}&as=csv`;
  say(find("p"), "Reading the log…");
  try {
    const rows = await read(of);
    say(find("p"), rows.length ? "" : "Nobody yet: the first commit counts.");
    keep(find("tbody"), rows, it => it.peer_id, copyOf("a-credit"), (row, it) => {
      const texts = [it.name ? `${it.name} (${name(it.peer_id)})` : name(it.peer_id), it.steps,
        figure(it.flops_per_sample / 1e9), size(it.stored_bytes)];
      texts.forEach((text, column) => say(row.children[column], text));
      row.firstChild.title = it.peer_id;
    });
  } catch (error) {
    say(find("p"), `The log cannot be read: ${error.message}`);
  }
}

/** The top of a scale, which a single bad point does not change; see picture.py. */
function highest(values) {
  const usual = values.slice(2).map((value, at) => [values[at], values[at + 1], value].sort((a, b) => a - b)[1]);
  return Math.max(values[0], Math.min(...values.slice(-2)), ...usual);
}

/** What was trained on as a line, unseen data as a dashed one. */
function drawCurve(element, what, trained, unseen, training, top) {
  const [seen, judged] = [trained, unseen].map(points => points.filter(([, value]) => value != null));
  element.hidden = seen.length < 2;
  if (element.hidden) return;
  if (!element.firstElementChild) element.append(copyOf("a-curve")());
  const [start, end] = [seen[0], seen.at(-1)], find = kind => element.querySelector(kind);
  const shown = judged.filter(([step]) => step >= start[0]), values = [...seen, ...shown].map(it => it[1]);
  const high = top ?? Math.max(highest(seen.map(it => it[1])), ...shown.slice(-1).map(it => it[1]));
  const lowest = Math.min(...values), low = lowest < 0 || (!top && lowest > high / 2) ? lowest : 0;
  const x = step => 240 * (step - start[0]) / (end[0] - start[0]);
  const y = value => 58 - 56 * Math.min(1, (value - low) / (high - low || 1));
  const line = points => points.map(([step, value]) => `${x(step).toFixed(1)},${y(value).toFixed(1)}`).join(" ");
  const inEpoch = training?.steps && training.steps / training.epochs;
  const epoch = step => inEpoch && step > training.after_step && step <= training.after_step + training.steps
    ? `, epoch ${Math.ceil((step - training.after_step) / inEpoch)}` : "";
  say(find("figcaption"), `${what} ${figure(end[1])}, from ${figure(start[1])}`
    + (judged.length ? `; on unseen data ${figure(judged.at(-1)[1])} (dashed)` : ""));
  say(find(".high"), figure(high));
  say(find(".low"), figure(low));
  say(find(".first"), `step ${start[0]}${epoch(start[0])}`);
  say(find(".last"), `step ${end[0]}${epoch(end[0])}`);
  find("polyline").setAttribute("points", line(seen));
  find(".unseen").setAttribute("points", line(shown));
}

// The graph: columns from left to right, in as many bands as the page's width makes necessary.

const MANY = 60;  // VNodes; then they are small, and without text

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
    const band = columns.slice(first, first + perBand), most = Math.max(...band.map(it => it.length));
    band.forEach((column, x) => column.forEach((id, y) => places.set(id, {
      x: gap / 2 + x * (width + gap), y: top + (y + (most - column.length) / 2) * (height + gap / 2), top,
    })));
    top += most * (height + gap / 2) + gap / 2;
  }
  box.style.height = `${top - gap / 2}px`;
  box.setAttribute("aria-label", `VNodes of ${network.name}`);

  const svg = box.firstElementChild, edges = graph.flatMap(({id, from}) => from.map(source => [source, id]));
  svg.classList.toggle("small", small);
  keep(svg, edges, edgeKey, edgeGroup, ({children: [path, ...texts]}, [source, id]) => {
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
  keep(buttons, graph, it => it.id, vnodeButton, (button, vnode) => {
    const {x, y} = places.get(vnode.id), [host, ...copies] = network.hosts[vnode.id] ?? [];
    const gone = !host || isGone(host), where = gone ? "its host is gone" : name(host);
    button.className = `${small ? "small" : ""} ${gone ? "gone" : ""}`;
    Object.assign(button.style, {left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px`});
    button.style.setProperty("--hue", host ? hue(host) : 0);
    say(button.firstChild, vnode.id);
    say(button.lastChild, where + (copies.length ? ` +${copies.length}` : ""));
    const all = `${vnode.id}, ${vnode.type}, ${gone ? where : `on ${where}`}`
      + (copies.length ? `, with ${plural(copies.length, "copy").replace("copys", "copies")}` : "");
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

/** A line, and how much goes over it: the number above, the unit below. */
function edgeGroup() {
  const [group, ...parts] = ["g", "path", "text", "text"].map(tag => document.createElementNS("http://www.w3.org/2000/svg", tag));
  group.append(...parts);
  return group;
}

const EDGES_NAMED = 100;

/** How much goes between hosts: on the graph's edges, and as a list that can be read out. */
function drawTraffic(card, network, traffic, several) {
  const rates = new Map(traffic.map(([source, id, rate]) => [edgeKey([source, id]), rate]));
  for (const group of card.querySelector(".graph svg").children) {
    const rate = rates.get(group.dataset.key), [number, unit] = rate ? `${size(rate)}/s`.split(" ") : ["", ""];
    group.classList.toggle("busy", !!rate);
    group.style.setProperty("--width", rate ? Math.min(6, Math.max(1.5, Math.log10(rate) - 2)) : 1.5);
    say(group.children[1], number);
    say(group.children[2], unit);
  }
  const box = card.querySelector(".traffic"), all = traffic.reduce((sum, [, , rate]) => sum + rate, 0);
  box.hidden = !several;
  say(box.querySelector("summary"), `Traffic between hosts: ${all ? `${size(all)}/s` : "none just now"}`);
  const on = id => `${id} on ${network.hosts[id]?.[0] ? name(network.hosts[id][0]) : "no host"}`;
  keep(box.querySelector("ul"), traffic.slice(0, EDGES_NAMED), edgeKey, an("li"), (row, [source, id, rate]) =>
    say(row, `${size(rate)}/s between ${on(source)} and ${on(id)}`));
}

/** A line between two VNodes, and its middle: straight on to the next column, else above what is between them. */
function edge(from, to, width, height, gap) {
  const [x1, y1, x2, y2] = [from.x + width, from.y + height / 2, to.x, to.y + height / 2];
  const near = from.top == to.top && x2 - x1 <= gap;
  if (near) return {line: `M${x1} ${y1}C${x1 + gap / 2} ${y1} ${x2 - gap / 2} ${y2} ${x2} ${y2}`, x: (x1 + x2) / 2, y: (y1 + y2) / 2};
  const over = (from.top == to.top ? Math.min(from.y, to.y) : to.top) - gap / 4;
  const line = `M${x1} ${y1}C${x1 + gap / 2} ${y1} ${x1} ${over} ${x1 + gap / 2} ${over}`
    + `L${x2 - gap / 2} ${over}C${x2} ${over} ${x2 - gap / 2} ${y2} ${x2} ${y2}`;
  return {line, x: (x1 + x2) / 2, y: over};
}

/** One VNode of a graph is in the order of Tab; arrow keys lead to the others. */
function move(event) {
  const all = [...event.currentTarget.children], at = all.indexOf(document.activeElement);
  const to = {ArrowRight: at + 1, ArrowDown: at + 1, ArrowLeft: at - 1, ArrowUp: at - 1, Home: 0, End: all.length - 1}[event.key];
  if (to === undefined || !all[to]) return;
  event.preventDefault();
  all[at].tabIndex = -1;
  all[to].tabIndex = 0;
  all[to].focus();
}

// The charter: what holds, and what would change beside it

const CHARTER_EVERY_MS = 30_000;
const TERMS = ["governors", "train", "infer", "export", "datasets", "release", "networks"];
const date = ms => new Date(ms).toLocaleString([], {dateStyle: "medium", timeStyle: "short"});

async function drawCharter() {
  const told = document.hidden ? null : await read("charter").catch(() => null);  // `drawLive` says why
  if (told) fillCharter(told);
  setTimeout(drawCharter, CHARTER_EVERY_MS);
}

function fillCharter({holds, proposals, words}) {
  $("charter").hidden = false;
  say($("charter-title"), `Charter of ${(holds ?? proposals[0])?.name}`);
  say($("governed"), holds ? `${holds.threshold} of ${plural(holds.governors.length, "governor")} must sign. Last `
    + `decision: ${date(holds.proposed_at_ms)}${holds.why && `, ${holds.why}`}.` : "It has not begun: governors must sign it.");
  say($("clash"), holds?.contradiction ? "Governors have also signed something that contradicts this. Ask them: a key may be stolen." : "");
  keep($("terms"), holds ? TERMS : [], it => it, an("tr"), (row, it) => fillTerm(row, words[it] ?? it, holds[it]));
  say($("proposed"), proposals.length ? "Proposals" : "Nothing is proposed.");
  keep($("proposals"), proposals, it => it.id, copyOf("a-proposal"), (card, it) => {
    const find = kind => card.querySelector(kind);
    say(find("h4"), it.why || `Proposal ${it.id}`);
    say(find(".until"), `By ${name(it.proposer)}, until ${date(it.lapses_at_ms)}`);
    keep(find("tbody"), Object.entries(it.changes), ([what]) => what, an("tr"), (row, [what, change]) =>
      fillTerm(row, words[what] ?? what, change.is, change.would_be));
    say(find(".signed"), `Signed by ${it.signatures.map(name).join(", ")}: ${it.missing}.`);
    keep(find(".objections"), Object.entries(it.objections), ([who]) => who, an("li"), (row, [who, why]) =>
      say(row, `${name(who)} objects: ${why}`));
    say(find("code"), `p2pnet sign ${it.id}`);
  });
}

/** A row with a term of a charter, and its values; of keys and ids the end. */
function fillTerm(row, what, ...values) {
  if (!row.firstChild) row.append(an("th")(), ...values.map(an("td")));
  row.firstChild.scope = "row";
  say(row.firstChild, what);
  values.forEach((value, column) => {
    const lines = [value ?? "none"].flat().map(it => `${it.name ?? it}`);
    keep(row.children[column + 1], lines.length ? lines : ["none"], it => it, an("div"), (line, it) => {
      say(line, /^\w{32,}$/.test(it) ? name(it) : it);
      line.title = it;
    });
  });
}

// One VNode

async function showHistory(network, vnode) {
  const [host, ...copies] = network.hosts[vnode.id] ?? [];
  say($("vnode-title"), `${network.name}/${vnode.id}`);
  say($("vnode-now"), `${vnode.type} on ${host ? name(host) : "no host"}`
    + (copies.length ? `, with copies on ${copies.map(name).join(", ")}` : "")
    + (network.errors[vnode.id] ? `. Its last error: ${network.errors[vnode.id]}` : "."));
  say($("vnode-wait"), "Reading the log…");
  $("vnode-history").replaceChildren();
  $("vnode").showModal();
  try {
    const told = await read(`history?of=${encodeURIComponent(`${network.id}/${vnode.id}`)}`);
    if ($("vnode-title").textContent != `${network.name}/${vnode.id}`) return;  // another by now
    say($("vnode-wait"), "");
    keep($("vnode-history"), told.rows, row => `${row.epoch} ${row.what}`, an("li"), (line, row) => {
      const more = document.createElement("span");
      more.className = "quiet";
      more.textContent = `Claim ${row.epoch ?? "–"}, decided by ${row.by}`
        + (row.commits ? `; ${plural(row.commits, "commit")}, the last of step ${row.last_commit}` : "");
      line.replaceChildren(row.what, more);
    });
  } catch (error) {
    say($("vnode-wait"), `The log cannot be read: ${error.message}`);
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
  setTimeout(() => { waiting = false; draw(); }, 50);  // also in a tab that nobody sees
}

let connected = false;

function drawLive() {
  const live = connected && !picture.trouble;  // trouble: the page is served, but not by the node
  $("live").className = live ? "on" : "";
  say($("live"), live ? "Live" : "The node does not answer: this is the last that it said");
}

const changes = new EventSource("changes");
changes.onmessage = ({data}) => {
  const {name, value} = JSON.parse(data);
  picture[name] = value;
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
