// Shows what a request waits for (request_waits.py).

import {NO_ANSWER, ask} from "./access.js";
import {randomId} from "./common.js";
import {keepScrolledDown} from "./rendering.js";

const WAIT_POLL_MS = 2000, STALLED_MS = 10_000;
const UNANSWERED_POLLS_MAX = 5;

/** Shows in `node` what a request waits for, until `stop` is called. The request must carry `id`. */
export class Wait {
  id = randomId();
  #why;
  #since = Date.now();
  #hasBegun = false;
  #unanswered = 0;
  #timer = setInterval(() => this.#poll(), WAIT_POLL_MS);

  constructor(node, why) {
    this.#why = why;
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
