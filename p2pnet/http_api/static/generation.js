// Requests replies, one at a time in each conversation.

import {NO_ANSWER, ask, request} from "./access.js";
import {$} from "./common.js";
import {checkTold, readers} from "./models.js";
import {Wait} from "./waits.js";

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
    this.#wait = new Wait(view.node, "waiting for the model to load, or to read the conversation");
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
