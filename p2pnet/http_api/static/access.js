// Who uses the page (the node's owner, a guest, or a user of the API), and requests with their tokens.

import {$, saveSetting, setting} from "./common.js";

export const isGuest = document.body.classList.contains("guest");
export const isInDashboard = !!window.frameElement && parent == top;  // another site's frame element is null
export const isElsewhere = !/^(localhost|127(\.\d+){3}|\[::1\])$/.test(location.hostname);
export const NO_ANSWER = isGuest
  ? "the computer that invited you does not answer: check your network, or ask for a new link"
  : "the node does not answer: check that it is running";
export let ownerToken = null;

const inFragment = name => new URLSearchParams(location.hash.slice(1)).get(name);

/** Takes the token from the address's fragment, or from an earlier visit. */
export function takeOwnerToken() {
  if (isGuest) return;
  if (window.top != window && !isInDashboard) return;  // a site that frames this page could trick the user into clicks
  const given = inFragment("owner");
  if (given) {
    history.replaceState(null, "", location.pathname);
    saveSetting("owner", given);
  }
  ownerToken = setting("owner");
  document.body.classList.toggle("owner", !!ownerToken);
}

/** Like `fetch`, with a JSON body. A refusal throws an error with the server's message and `status`. */
export async function request(method, path, body, {headers, signal} = {}) {
  const key = isGuest ? inFragment("guest") : $("token").value || ownerToken;
  const reply = await fetch(path, {
    method, signal, body: JSON.stringify(body),
    headers: {"Content-Type": "application/json", ...(key && {Authorization: `Bearer ${key}`}), ...headers}
  }).catch(error => { throw error.name == "AbortError" ? error : new Error(NO_ANSWER); });
  if (reply.ok) return reply;
  const {error} = await reply.json().catch(() => ({error: NO_ANSWER}));  // a proxy's own page
  throw Object.assign(new Error(error.message ?? error), {status: reply.status});
}

export const ask = async (...given) => (await request(...given)).json();
export const askAsOwner = (method, path, body) => ask(method, path, body, {headers: {"X-Owner-Token": ownerToken}});
