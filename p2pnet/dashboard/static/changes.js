// Keeps the view model current. It arrives in parts, each of which replaces its predecessor.
//
// A browser has only six connections to a server, so all tabs share one event stream: the tab that
// holds a lock reads it, and passes it on to the others.

import {redraw, view} from "./common.js";
import {readAsOwner, tokenQuery} from "./owner.js";

const RECONNECT_MS = 1000, ANSWER_MS = 5000;
const SILENCE_MS = 25_000;  // the node sends a heartbeat every 10 s
const tabs = new BroadcastChannel("changes");
let stream = null, unanswered, queued, silence;

export let connected = null;  // until the first attempt has ended
export let refused = false;
export let connections = 0;  // how often the view model has begun anew

function apply({parts = {}, isWhole = false, isConnected, isRefused = false}) {
  if (isWhole) {
    Object.keys(view).forEach(name => delete view[name]);
    connections++;
  }
  Object.assign(view, parts);
  connected = isConnected;
  refused = isRefused;
  redraw();
}

function share(update) {
  apply(update);
  tabs.postMessage(update);
  // A frozen node, or a broken tunnel, leaves the connection open.
  clearTimeout(silence);
  if (update.isConnected) silence = setTimeout(() => stream && share({isConnected: false}), SILENCE_MS);
}

function connect() {
  const opened = stream = new EventSource(`changes${tokenQuery()}`);
  // After a restart the node does not send the parts that it no longer has.
  opened.onopen = () => share({isWhole: true, isConnected: true});
  opened.onmessage = ({data}) => {
    const {name, value} = JSON.parse(data);
    share({parts: {[name]: value}, isConnected: true});
  };
  opened.onerror = async () => {
    share({isConnected: false, isRefused: refused});
    if (opened.readyState != EventSource.CLOSED) return;  // the browser tries again
    const error = await readAsOwner("charter").then(() => null, error => error);  // a stream does not tell its status
    if (stream != opened) return;
    share({isConnected: false, isRefused: error?.status == 403});
    setTimeout(() => stream == opened && connect(), RECONNECT_MS);
  };
}

/** Waits for the lock, or takes it away, and then holds it until this tab is closed. */
async function lead({steal = false} = {}) {
  queued?.abort();
  const {signal} = queued = new AbortController();
  try {
    await navigator.locks.request("changes", steal ? {steal} : {signal}, () => new Promise(() => {
      clearTimeout(unanswered);
      if (!stream) connect();
    }));
  } catch (error) {
    if (signal.aborted) return;
    stream?.close();
    stream = null;
    if (error.name == "AbortError") lead();  // another tab has taken it
    else connect();  // the browser blocks storage, and locks with it
  }
}

/** Asks for the whole view model. The browser may have suspended the tab that has the stream. */
function ask() {
  if (stream) return;
  tabs.postMessage("ask");
  clearTimeout(unanswered);
  unanswered = setTimeout(() => !stream && !document.hidden && lead({steal: true}), ANSWER_MS);
}

tabs.onmessage = ({data}) => {
  if (data == "ask") {
    if (stream) tabs.postMessage({parts: view, isWhole: true, isConnected: connected, isRefused: refused});
  } else if (!stream) {
    clearTimeout(unanswered);
    apply(data);
  }
};
addEventListener("visibilitychange", ask);
ask();
lead();
