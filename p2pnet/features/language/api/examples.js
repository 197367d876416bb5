// Lets the node's owner save replies as training examples, review them, and contribute them
// (examples.py). It uses the helpers of chat.js. No text is ever parsed as HTML.

const COMPARE_TEMPERATURE = 1;  // a model's default may be greedy, which repeats the first reply
const isInDashboard = !!window.frameElement && parent == top;  // another site's frame element is null
let ownerToken = null;

/** Takes the token from the address's fragment, or from an earlier visit. */
function takeOwnerToken() {
  if (window.top != window && !isInDashboard) return;  // a site that frames this page could trick the user into clicks
  const given = new URLSearchParams(location.hash.slice(1)).get("owner");
  if (given) history.replaceState(null, "", location.pathname);
  ownerToken = given ?? ownerToken;
  try {
    if (given) localStorage.setItem("owner", given);
    ownerToken ??= localStorage.getItem("owner");
  } catch {}  // storage is disabled, so the token lasts until the page is closed
  document.body.classList.toggle("owner", !!ownerToken);
}

async function askAsOwner(method, path, body) {
  const reply = await fetch(path, {
    method, headers: {...headers(), "X-Owner-Token": ownerToken}, body: JSON.stringify(body)
  }).catch(() => { throw new Error("the node does not answer"); });
  const result = await reply.json();
  if (!reply.ok) throw new Error(result.error.message);
  return result;
}

const button = (label, onclick) => Object.assign(element("button", label), {type: "button", onclick});
const examplesCount = count => `${count.toLocaleString()} example${count == 1 ? "" : "s"}`;

function box(className, ...children) {
  const node = Object.assign(element("div", ""), {className});
  node.append(...children);
  return node;
}

function setStatus(node, text, isError = false) {
  node.textContent = text;
  node.className = isError ? "error" : "hint";
}

// Judging a reply

/** Puts the buttons below `line`, which shows the reply `message` to the messages of `prompt`. */
function offerFeedback(line, prompt, message) {
  const panel = box("feedback"), status = element("span", "");
  line.after(panel);
  showButtons();

  function showButtons(note = message.isCutOff ? "This reply was cut off." : "", isError = false) {
    line.hidden = false;
    setStatus(status, note, isError);
    panel.replaceChildren(box("row",
      button("Keep", () => store(message.content)), button("Edit", edit), button("Compare", compare), status));
  }

  function showInstead(content, ...buttons) {
    line.hidden = true;
    setStatus(status, "");
    panel.replaceChildren(content, box("row", ...buttons, status));
    panel.scrollIntoView({block: "nearest"});
  }

  /** Saves an example, and continues the conversation from its reply. */
  async function store(reply, rejected) {
    if (message.isCutOff && reply.trim() == message.content.trim()) {
      return setStatus(status, "Not saved: the model would learn to stop where this reply was cut off. " +
        "Complete it with Edit, or ask again.", true);
    }
    try {
      await askAsOwner("POST", "examples", {prompt, reply, rejected, original: message.content});
    } catch (error) {
      return setStatus(status, `Not saved: ${error.message}.`, true);
    }
    write(line, message.content = reply);
    message.isCutOff = false;
    save();
    showButtons("Saved on your machine. Contribute it under Examples.");
  }

  function edit() {
    const editor = Object.assign(element("textarea", message.content), {rows: 5, ariaLabel: "The right reply"});
    showInstead(editor, button("Save", () => store(editor.value.trim())), button("Cancel", () => showButtons()));
    editor.focus();
  }

  async function compare() {
    if (running) return setStatus(status, "Wait for the current reply, or stop it.");
    const texts = [message.content, ""], lines = [box("text"), box("text", "…")];
    const choices = [0, 1].map(at => button("This is better", () => store(texts[at], texts[1 - at])));
    const controller = busy(), wait = showWait(lines[1]);
    choices.forEach(choice => choice.disabled = true);
    write(lines[0], texts[0]);
    showInstead(
      box("candidates", ...[0, 1].map(at => box("card", lines[at], choices[at]))),
      button("Cancel", () => { controller.abort(); showButtons(); }));
    try {
      let isCutOff = true;
      for await (const chunks of generate(prompt, controller.signal, wait, {temperature: COMPARE_TEMPERATURE})) {
        write(lines[1], texts[1] += textOf(chunks));
        if (hasEnd(chunks)) isCutOff = false;
      }
      if (texts[1].trim() && texts[1] != texts[0]) {
        choices[0].disabled = !!message.isCutOff;
        choices[1].disabled = isCutOff;
        if (message.isCutOff || isCutOff) setStatus(status, "A reply that was cut off cannot be the better one.");
      } else showButtons("The model gave no different reply.");
    } catch (error) {
      if (error.name == "AbortError") showButtons();
      else showButtons(error.message, true);
    }
    wait.stop();
    if (running == controller) idle();
  }
}

// Reviewing and contributing

let shownExamples = [];
let contribution = null;  // who can read one, and the last one; null until peers have answered

async function loadExamples() {
  shownExamples = [];
  contribution = null;
  drawExamples();
  setStatus($("outcome"), "Loading…");
  try {
    const {folder, examples} = await askAsOwner("GET", "examples");
    $("folder").title = folder;
    $("folder").textContent = examples.length ? "They stay on your machine until you contribute."
      : "There are none yet. Choose Keep, Edit or Compare below a reply.";
    shownExamples = examples.reverse();
    drawExamples();
    contribution = await askAsOwner("GET", "contribution");
    drawExamples();
    setStatus($("outcome"), contributionText(contribution.last));
  } catch (error) {
    setStatus($("outcome"), `You cannot contribute now: ${error.message}.`, true);
  }
}

function contributionText(last) {
  if (!last) return "";
  const done = `You have contributed ${examplesCount(last.records)} as ${last.name}.`;
  if (!last.community) return `${done} To train on them, use --data ${last.name}.`;
  if (last.in_mix) return `${done} A governor has accepted them.`;
  const until = last.expires_at_ms ? ` until ${new Date(last.expires_at_ms).toLocaleDateString()}` : "";
  return `${done} A governor can accept them for training${until}.`;
}

function drawExamples() {
  const contributed = new Set(contribution?.last?.examples), count = shownExamples.length;
  const isUnchanged = contributed.size == count && shownExamples.every(({id}) => contributed.has(id));
  const canContribute = contribution && count && !isUnchanged;
  $("examples").replaceChildren(...shownExamples.map(each => exampleCard(each, contributed.has(each.id))));
  $("contribute").hidden = !canContribute;
  $("contribute").textContent = `Contribute ${examplesCount(count)}`;
  let notice = "";
  if (canContribute) {
    notice = contribution.readers + (contribution.last ? " They replace your earlier contribution." : "");
  } else if (contribution?.last && !count) {
    notice = `To withdraw your contribution too, run: p2pnet data drop ${contribution.last.name}`;
  }
  $("readers").textContent = notice;
}

/** Shows all of an example's text, unformatted, so that nothing is contributed unseen. */
function exampleCard({id, prompt, completion, chosen, rejected}, isContributed) {
  const turn = (label, {content}) => box("turn", box("hint", label), box("text", content));
  const roles = {system: "System", user: "You", assistant: "Model"};
  const replies = completion ? [turn("Reply", completion[0])] : [turn("Better", chosen[0]), turn("Worse", rejected[0])];
  return box("card",
    ...prompt.map(message => turn(roles[message.role] ?? message.role, message)), ...replies,
    box("row", button("Delete", () => deleteExample(id)), box("hint", isContributed ? "Contributed" : "")));
}

async function deleteExample(id) {
  try {
    await askAsOwner("DELETE", `examples/${id}`);
  } catch (error) {
    return setStatus($("outcome"), `Not deleted: ${error.message}.`, true);
  }
  shownExamples = shownExamples.filter(each => each.id != id);
  drawExamples();
}

async function contribute() {
  $("contribute").disabled = true;
  setStatus($("outcome"), "Uploading…");
  try {
    const last = await askAsOwner("POST", "contribution", {reviewed: shownExamples.map(({id}) => id)});
    if (contribution) contribution.last = last;
    drawExamples();
    setStatus($("outcome"), contributionText(last));
  } catch (error) {
    await loadExamples();
    setStatus($("outcome"), `That failed: ${error.message}.`, true);
  }
  $("contribute").disabled = false;
}

function startExamples() {
  document.body.classList.toggle("in-dashboard", isInDashboard);
  takeOwnerToken();
  addEventListener("hashchange", takeOwnerToken);
  $("open-review").onclick = () => {
    $("review").showModal();
    loadExamples();
  };
  $("close-review").onclick = () => $("review").close();
  $("contribute").onclick = contribute;
}
