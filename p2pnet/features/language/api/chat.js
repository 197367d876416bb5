// The conversation of page.html. No text is ever parsed as HTML.

const $ = id => document.getElementById(id);
const WAIT_POLL_MS = 2000;
let messages = [], running = null;
let release;  // the community's release when the page last looked; null if it had none
let readers;  // who sees prompts, as the page says: {local, text}; null outside a community
let readersAsked = 0;
const LOCAL_ONLY = {"X-Local-Only": "1"};
const apiKey = () => $("token").value || (isInDashboard && ownerToken);
const headers = () => ({
  "Content-Type": "application/json",
  ...(apiKey() && {Authorization: "Bearer " + apiKey()})
});
const element = (kind, text) => {
  const node = document.createElement(kind);
  node.textContent = text;
  return node;
};
const inline = text => text.split(/(`[^`\n]+`|\*\*[^*\n]+\*\*)/).map(part =>
  /^`.+`$/.test(part) ? element("code", part.slice(1, -1)) :
  /^\*\*.+\*\*$/.test(part) ? element("b", part.slice(2, -2)) : part);
const write = (line, text) => {
  const [, reasoning, reply] = text.match(/^\s*(?:<think>([^]*?)(?:<\/think>\s*|$))?([^]*)/);
  line.replaceChildren(  // odd parts are code blocks
    ...(reasoning?.trim() ? [element("em", reasoning.trim())] : []),
    ...reply.split(/^ *```.*\n?/m).flatMap((part, n) => n % 2 ? element("pre", part) : inline(part)));
};
const show = (kind, text) => {
  const line = element("p", text);
  line.className = kind;
  if (kind == "assistant") write(line, text);
  $("talk").append(line);
  line.scrollIntoView();
  return line;
};
const save = () => {  // so that the conversation survives a reload
  try {
    localStorage.setItem("talk", JSON.stringify({model: $("model").value, messages, release}));
  } catch {}  // storage is disabled or full
};
/** The messages to send, or to save in an example. */
const promptOf = (system, turns) => [
  ...(system ? [{role: "system", content: system}] : []),
  ...turns.map(({role, content}) => ({role, content}))
];
async function models() {
  const reply = await fetch("v1/models", {headers: headers()}).catch(() => null);
  if (!reply) return;  // the request for a reply will say why
  $("token").hidden = reply.status != 401 && !$("token").value;
  if (!reply.ok) return;
  const data = (await reply.json()).data.filter(model => model.capabilities.includes("chat"));
  $("model").replaceChildren(...data.map(({id}) => new Option(id, id, false, id == saved.model)));
  if (!data.length) show("error", "This swarm has no chat model online: start the machines that have one, or add one with p2pnet import.");
  refreshReaders();
}
/** Moves to a community's first release, and says when its name has come to mean another one. */
async function followRelease(question) {
  const reply = await fetch("community", {headers: headers()});
  if (!reply.ok) return;  // the request for a reply will say why
  const community = await reply.json(), before = release;
  release = community?.release;
  if (!release || before === undefined || before == release) return;
  if (before === null) {
    const isListed = [...$("model").options].some(({value}) => value == community.name);
    if (!isListed) $("model").add(new Option(community.name), 0);
    $("model").value = saved.model = community.name;
  }
  if ($("model").value == community.name) {
    question.before(show("note", `${community.name} has switched to another release, which answers from here on.`));
  }
}
/** Asks who would see a prompt, shows that, and returns it. It waits while this machine loads the model. */
async function checkReaders(signal, wait) {
  const number = ++readersAsked;
  const reply = await fetch(`readers?${new URLSearchParams({model: $("model").value})}`, {
    signal, headers: {...headers(), ...($("local").checked && LOCAL_ONLY), ...(wait && {"X-Wait-Id": wait.id})}
  });
  const found = await reply.json();
  if (number == readersAsked) {
    readers = reply.ok ? found : undefined;
    const isElsewhere = !/^(localhost|127(\.\d+){3}|\[::1\])$/.test(location.hostname);
    const server = isElsewhere ? `The server ${location.hostname} sees your prompts. It says: ` : "";
    $("privacy").hidden = !found;
    $("who-reads").textContent = found ? server + (found.text ?? found.error.message) : "";
  }
  if (!reply.ok) throw new Error(found.error.message);
  return found;
}
function refreshReaders() {
  if (!$("model").value) return;
  readers = undefined;
  $("who-reads").textContent = "Checking who would see your prompts…";
  checkReaders().catch(() => {});  // the request for a reply will say why
}
/** Returns whether a prompt must stay here. Throws if others would see it, and the page had not said so. */
async function mustStayHere(told, signal, wait) {
  const now = $("model").value && await checkReaders(signal, wait);
  if (now && !now.local && (!told || told.local)) throw new Error(`Not sent. ${now.text} Repeat it to agree.`);
  return $("local").checked || !!now?.local;
}
/** Shows in `line` what a request waits for, until `stop` is called. The request must carry `id`. */
function showWait(line) {
  const id = crypto.getRandomValues(new Uint32Array(4)).join("-"), began = Date.now();
  let why = "waiting for the model to load, or to read the conversation";
  const timer = setInterval(async () => {
    const seconds = Math.round((Date.now() - began) / 1000);
    line.dataset.waiting = `${why[0].toUpperCase()}${why.slice(1)} (${seconds} s)`;
    const asked = fetch(`waits/${id}`, {headers: headers(), signal: AbortSignal.timeout(WAIT_POLL_MS)});
    why = (await asked.then(reply => reply.json()).catch(() => null))?.waiting ?? why;
  }, WAIT_POLL_MS);
  return {id, stop() {
    clearInterval(timer);
    delete line.dataset.waiting;
  }};
}
/** Requests a reply, and yields its chunks as lists of those that have arrived together. */
async function* generate(prompt, signal, wait, options = {}, told = readers) {
  const isLocal = await mustStayHere(told, signal, wait);
  const reply = await fetch("v1/chat/completions", {
    method: "POST", headers: {...headers(), ...(isLocal && LOCAL_ONLY), "X-Wait-Id": wait.id}, signal,
    body: JSON.stringify({
      model: $("model").value, messages: prompt, stream: true, truncation: "auto", ...options
    })
  });
  if (!reply.ok) throw new Error((await reply.json()).error.message);
  const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read()).done;) {
    const events = (rest + part.value).split("\n\n");
    rest = events.pop();
    const chunks = events
      .map(event => event.match(/^data: ([^]*)/m)?.[1])  // keep-alives have none
      .filter(data => data && data != "[DONE]")
      .map(data => JSON.parse(data));
    if (textOf(chunks.filter(chunk => !chunk.error))) wait.stop();
    yield chunks.filter(chunk => !chunk.error);
    const failed = chunks.find(chunk => chunk.error);
    if (failed) throw new Error(failed.error.message);
  }
}
const textOf = chunks => chunks.map(chunk => chunk.choices[0]?.delta.content ?? "").join("");
const hasEnd = chunks => chunks.some(chunk => chunk.choices[0]?.finish_reason == "stop");
async function answer(content) {
  const conversation = messages;  // "New chat" replaces `messages`
  const system = $("system").value.trim(), told = readers;
  conversation.push({role: "user", content});
  const question = show("user", content), line = show("assistant", "…");
  let text = "", dropped = 0, isCutOff = true;  // by a limit, an error or "Stop"
  const controller = busy(), wait = showWait(line);
  try {
    if (!$("model").value) await listed;
    if (!$("model").value) await models();  // one may have been imported since
    await followRelease(question);
    for await (const chunks of generate(promptOf(system, conversation), controller.signal, wait, {}, told)) {
      for (const chunk of chunks) {
        if (chunk.dropped && !dropped) {
          dropped = conversation.splice(0, chunk.dropped).length;
          question.before(show("note", "The conversation exceeds the model's context, so " +
            "the messages above are no longer sent."));
        }
      }
      text += textOf(chunks);
      if (hasEnd(chunks)) isCutOff = false;
      if (text) keepScrolledDown(() => write(line, text));
    }
  } catch (error) {
    const why = error instanceof TypeError ? "The node does not answer: check that it is running." : error.message;
    if (error.name != "AbortError" && conversation == messages) show("error", why);
  }
  wait.stop();
  if (text) {
    // A reply keeps its system prompt, which may have changed by the time it is corrected.
    const prompt = promptOf(system, conversation), reply = {role: "assistant", content: text, system, isCutOff};
    conversation.push(reply);
    keepScrolledDown(() => offerFeedback(line, prompt, reply));
  } else {  // no reply: take the question back
    conversation.pop();
    question.remove();
    line.remove();
    if (conversation == messages) $("text").value ||= content;
  }
  if (conversation == messages) save();
  if (running == controller) idle();
}
/** Makes a change, and then shows the conversation's end, unless the user has scrolled up. */
function keepScrolledDown(change) {
  const {scrollHeight, scrollTop, clientHeight} = $("talk");
  change();
  if (scrollHeight - scrollTop - clientHeight < 50) $("talk").scrollTop = $("talk").scrollHeight;
}
function busy() {
  $("send").textContent = "Stop";
  return running = new AbortController();
}
function idle() {
  running = null;
  $("send").textContent = "Send";
}
$("form").onsubmit = event => {
  event.preventDefault();
  if (running) return running.abort();
  const content = $("text").value.trim();
  if (!content) return;
  $("text").value = "";
  answer(content);
};
$("text").onkeydown = event => {
  if (event.key == "Enter" && !event.shiftKey && !event.isComposing) {
    event.preventDefault();
    $("form").requestSubmit();
  }
};
$("new").onclick = () => {
  running?.abort();
  idle();
  messages = [];
  $("talk").replaceChildren();
  save();
};
$("system").oninput = () => {
  $("system-preview").textContent = $("system").value;
  try {
    localStorage.setItem("system", $("system").value);  // it outlasts the conversation
  } catch {}
};
$("model").onchange = refreshReaders;
$("local").onchange = () => {
  try {
    localStorage.setItem("local", $("local").checked ? "1" : "");
  } catch {}
  refreshReaders();
};
let saved = {};
try {
  $("local").checked = !!localStorage.getItem("local");
  $("system-preview").textContent = $("system").value = localStorage.getItem("system") ?? "";
  saved = JSON.parse(localStorage.getItem("talk")) ?? {};
} catch {}
messages = saved.messages ?? [];
if (saved.model) $("model").add(new Option(saved.model));  // the first listing takes seconds
release = saved.release;
startExamples();
messages.forEach((message, at) => {
  const line = show(message.role, message.content);
  if (message.role == "assistant") {
    keepScrolledDown(() => offerFeedback(line, promptOf(message.system, messages.slice(0, at)), message));
  }
});
let listed = models();
$("token").onchange = () => { listed = models() };
