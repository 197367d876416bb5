// Draws the networks: their curves, their graphs of VNodes, and a VNode's history.

import {$, an, capitalized, copyOf, figure, hue, isGone, name, part, plural, reconcile, setText, size, view} from "./common.js";
import {authorization, readAsOwner} from "./owner.js";

const HOSTS_NAMED = 16;  // more colours cannot be told apart
const FAULTS = ["recovering", "lost", "no orchestrator"];

export function drawNetworks() {
  const rank = id => part("network", id).state == "training" ? 0 : 1;  // a stable order, with networks in training first
  const ids = (view.networks ?? []).filter(id => part("network", id) && part("graph", id))
    .sort((a, b) => rank(a) - rank(b));
  if (view.networks) {
    setText($("no-networks"), view.networks.length ? "" : "There are none yet. An imported model, or a submitted network, appears here.");
  }
  reconcile($("networks"), ids, id => id, copyOf("a-network"), drawNetwork);
}

function drawNetwork(card, id) {
  const network = part("network", id), graph = part("graph", id), find = kind => card.querySelector(kind);
  const hosts = [...new Set(graph.flatMap(vnode => network.hosts[vnode.id] ?? []))];
  setText(find("h3"), network.name);
  const progress = network.training?.state == "running" ? network.training.progress : `step ${network.step}`;
  setText(find(".facts"), `${capitalized(network.state)}: ${progress}, committed up to `
    + `${network.committed_step}. ${plural(graph.length, "VNode")} on ${plural(hosts.length, "host")}, `
    + `orchestrated by ${name(network.orchestrator)}${isGone(network.orchestrator) ? ", which is gone" : ""}.`);
  setText(find(".detail"), network.detail);
  find(".detail").classList.toggle("quiet", !FAULTS.includes(network.state));  // else it is loading, or a round's progress
  setText(find(".quarantine"), (part("quarantine", id) ?? []).map(entry =>
    `${name(entry.peer_id)} returned a wrong result in step ${entry.step}, and is in quarantine until step ${entry.until_step}.`
  ).join(" "));
  const {training} = network;
  drawCurves(card, network);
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

/** Downloads the table. A link alone cannot send the token. */
async function saveCredits(url) {
  const reply = await fetch(url, {headers: authorization()});
  if (!reply.ok) throw new Error((await reply.json()).error);
  const download = decodeURIComponent(reply.headers.get("Content-Disposition").split("''")[1]);
  Object.assign(an("a")(), {href: URL.createObjectURL(await reply.blob()), download}).click();
}

async function showCredits(box, id) {
  const of = `credits?of=${encodeURIComponent(id)}`, find = kind => box.querySelector(kind);
  find("a").href = `${of}&as=csv`;
  find("a").onclick = event => {
    event.preventDefault();
    saveCredits(event.target.href).catch(error => setText(find("p"), `The log cannot be read: ${error.message}`));
  };
  setText(find("p"), "Reading the log…");
  try {
    const rows = await readAsOwner(of);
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

export function drawCurves(card, {id, training}) {
  const steps = part("steps", id) ?? [], scores = training?.scores ?? [];
  const column = (rows, at) => rows.map(row => [row[0], row[at]]), rounds = training?.rollouts;
  const curves = rounds ? [
    ["Reward", column(rounds, 1), scores.map(([step, loss]) => [step, loss == null ? null : 1 - loss]), 1],
    ["Tokens a reply", column(rounds, 2), []],
    ["Groups without signal", column(rounds, 3), [], 1],
  ] : [["Loss", column(steps, 1), column(scores, 1)], ["Accuracy", column(steps, 2), column(scores, 2), 1]];
  card.querySelectorAll(".curves > figure").forEach((element, at) => {
    const [what, trained = [], unseen = [], top] = curves[at] ?? [];
    drawCurve(element, what, trained, unseen, training, top);
  });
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
  const shown = JSON.stringify([box.clientWidth, network.hosts, network.errors, gone, Object.values(network.hosts).flat().map(id => name(id))]);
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

  let buttons = box.querySelector(".vnodes");
  if (!buttons) {
    buttons = document.createElement("div");
    buttons.className = "vnodes";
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

// One VNode

async function showHistory(network, vnode) {
  const [host, ...replicas] = network.hosts[vnode.id] ?? [];
  setText($("vnode-title"), `${network.name}/${vnode.id}`);
  setText($("vnode-now"), `${vnode.type} on ${host ? name(host) : "no host"}`
    + (replicas.length ? `, with replicas on ${replicas.map(id => name(id)).join(", ")}` : "")
    + (network.errors[vnode.id] ? `. Its last error: ${network.errors[vnode.id]}` : "."));
  setText($("vnode-wait"), "Reading the log…");
  $("vnode-history").replaceChildren();
  $("vnode").showModal();
  try {
    const body = await readAsOwner(`history?of=${encodeURIComponent(`${network.id}/${vnode.id}`)}`);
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
