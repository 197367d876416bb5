// Requests replies, one at a time in each conversation.

import {NO_ANSWER, ask, request} from "./access.js";
import {$, randomId} from "./common.js";
import {checkTold, readers} from "./models.js";
import {keepScrolledDown} from "./rendering.js";

const WAIT_POLL_MS = 2000, STALLED_MS = 10_000;
const UNANSWERED_POLLS_MAX = 5;
const RUNNING_MAX = 3;  // each takes one of the six connections that a browser allows a site

/** The `Generation` that is under way in each conversation. The document gets a "running" event when this changes. */
export const running = new Map();

/** One reply, which goes on while another conversation is open. */
export class Generation {
  text = "";
  dropped = 0;  // how many of the prompt's oldest messages did not fit the context
  isCutOff = true;  // by a limit, an error or Stop
  isComplete = false;  // it was not ended by an error or Stop
  #conversation;
  #controller = new AbortController();
  #told = readers;
  #wait;

  /** `view` is the `ReplyView` that shows it. */
  constructor(conversation, view) {
    this.#conversation = conversation;
    this.view = view;
    this.signal = this.#controller.signal;
    this.#wait = new Wait(view.node);
    running.set(conversation, this);
    document.dispatchEvent(new Event("running"));
  }

  /** Resolves when the reply is complete and shown. */
  async run(prompt, options = {}) {
    if (running.size > RUNNING_MAX) throw new Error("replies are under way in other chats: wait for them, or stop one");
    await checkTold(this.#told, this.signal, this.#wait);
    const body = {model: $("model").value, messages: prompt, stream: true, truncation: "auto", ...options};
    const headers = {"X-Wait-Id": this.#wait.id};
    let shown;
    for await (const chunk of chunksOf(await request("POST", "v1/chat/completions", body, {headers, signal: this.signal}))) {
      if (chunk.error) throw new Error(chunk.error.message);
      const [choice] = chunk.choices;
      this.dropped = chunk.dropped ?? 0;
      if (choice?.finish_reason == "stop") this.isCutOff = false;
      if (choice?.delta.content) {
        this.#wait.restart();
        shown = this.view.grow(this.text += choice.delta.content);
      }
    }
    this.isComplete = true;
    this.#wait.stop();
    await shown;
  }

  /** Stops it if necessary, and calls `onend` at once. Later calls do nothing. */
  end() {
    if (running.get(this.#conversation) != this) return;
    running.delete(this.#conversation);
    this.#controller.abort();
    this.#wait.stop();
    document.dispatchEvent(new Event("running"));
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
class Wait {
  id = randomId();
  #why = "waiting for the model to load, or to read the conversation";
  #since = Date.now();
  #hasBegun = false;
  #unanswered = 0;
  #timer = setInterval(() => this.#poll(), WAIT_POLL_MS);

  constructor(node) {
    this.node = node;
  }

  /** A token has come. Nothing more is shown, unless the reply stalls. */
  restart() {
    this.#why = "waiting for the rest of the reply";
    this.#since = Date.now();
    this.#hasBegun = true;
    this.#unanswered = 0;
    delete this.node.dataset.waiting;
  }

  stop() {
    clearInterval(this.#timer);
    delete this.node.dataset.waiting;
  }

  async #poll() {
    const waitedMs = Date.now() - this.#since;
    if (this.#hasBegun && waitedMs < STALLED_MS) return;
    const why = this.#unanswered > UNANSWERED_POLLS_MAX ? NO_ANSWER : this.#why;
    keepScrolledDown(() => { this.node.dataset.waiting = `${why[0].toUpperCase()}${why.slice(1)} (${Math.round(waitedMs / 1000)} s)`; });
    this.#unanswered++;
    const report = await ask("GET", `waits/${this.id}`, undefined, {signal: AbortSignal.timeout(WAIT_POLL_MS)}).catch(() => null);
    if (report) this.#unanswered = 0;
    // After the first token, the last report may be of a wait that is long over.
    if (report?.waiting && !this.#hasBegun) this.#why = report.waiting;
  }
}
