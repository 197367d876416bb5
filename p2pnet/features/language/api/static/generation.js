// Requests replies, one at a time.

import {NO_ANSWER, ask, request} from "./access.js";
import {$, randomId} from "./common.js";
import {LOCAL_ONLY, mustStayHere, readers} from "./models.js";

const WAIT_POLL_MS = 2000;

/** The `Generation` that is under way, or null. */
export let running = null;

/** One reply. Until `end` is called, Send is Stop. */
export class Generation {
  text = "";
  dropped = 0;  // how many of the prompt's oldest messages did not fit the context
  isCutOff = true;  // by a limit, an error or Stop
  #controller = new AbortController();
  #told = readers;
  #wait;

  /** `view` is the `ReplyView` that shows it. */
  constructor(view) {
    this.view = view;
    this.signal = this.#controller.signal;
    this.#wait = showWait(view.node);
    running = this;
    $("send").textContent = "Stop";
  }

  /** Resolves when the reply is complete and shown. */
  async run(prompt, options = {}) {
    const isLocal = await mustStayHere(this.#told, this.signal, this.#wait);
    const body = {model: $("model").value, messages: prompt, stream: true, truncation: "auto", ...options};
    const headers = {...(isLocal && LOCAL_ONLY), "X-Wait-Id": this.#wait.id};
    let shown;
    for await (const chunk of chunksOf(await request("POST", "v1/chat/completions", body, {headers, signal: this.signal}))) {
      if (chunk.error) throw new Error(chunk.error.message);
      const [choice] = chunk.choices;
      this.dropped = chunk.dropped ?? 0;
      if (choice?.finish_reason == "stop") this.isCutOff = false;
      if (choice?.delta.content) {
        this.#wait.stop();
        shown = this.view.grow(this.text += choice.delta.content);
      }
    }
    await shown;
  }

  /** Stops it if necessary, and calls `onend` at once. Later calls do nothing. */
  end() {
    if (running != this) return;
    running = null;
    this.#controller.abort();
    this.#wait.stop();
    $("send").textContent = "Send";
    this.onend?.();
  }
}

async function* chunksOf(reply) {
  const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader();
  const read = () => reader.read().catch(() => { throw new Error(NO_ANSWER); });
  for (let rest = "", part; !(part = await read()).done;) {
    const events = (rest + part.value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      const data = event.match(/^data: ([^]*)/m)?.[1];  // keep-alives have none
      if (data && data != "[DONE]") yield JSON.parse(data);
    }
  }
}

/** Shows in `node` what a request waits for, until `stop` is called. The request must carry `id`. */
function showWait(node) {
  const id = randomId(), began = Date.now();
  let why = "waiting for the model to load, or to read the conversation";
  const timer = setInterval(async () => {
    const seconds = Math.round((Date.now() - began) / 1000);
    node.dataset.waiting = `${why[0].toUpperCase()}${why.slice(1)} (${seconds} s)`;
    const asked = ask("GET", `waits/${id}`, undefined, {signal: AbortSignal.timeout(WAIT_POLL_MS)});
    why = (await asked.catch(() => null))?.waiting ?? why;
  }, WAIT_POLL_MS);
  return {id, stop() {
    clearInterval(timer);
    delete node.dataset.waiting;
  }};
}
