// The owner's token (http_owner.py), which comes in the fragment of the address that the node prints.

import {read, redraw, view} from "./common.js";

const RETRY_MS = 5000;
let token = null;

/** Once the node has accepted the token: the owner's `key`, and the rest of GET /owner (server.py). */
export let owner = null;
export const isGovernor = () => !!view.community?.governors?.some(({id}) => id == owner?.key);

export const authorization = () => ({Authorization: `Bearer ${token}`});
/** For an event stream, which cannot send a header. */
export const tokenQuery = () => token ? `?${new URLSearchParams({token})}` : "";

/** Like `read`, with the token. Without a valid one, the node answers only a browser of its own user. */
export const readAsOwner = (path, options = {}) => read(path, {...options, headers: authorization()});

function takeToken() {
  token = new URLSearchParams(location.hash.slice(1)).get("token") ?? token;
  if (location.hash.startsWith("#token=")) history.replaceState(null, "", location.pathname);
  try {
    if (token) localStorage.setItem("token", token);
    token ??= localStorage.getItem("token");
  } catch {
    // The browser blocks storage, so the token lasts until the page is closed.
  }
  loadOwner();
}

async function loadOwner() {
  try {
    owner = token && await readAsOwner("owner");
  } catch (error) {
    owner = null;
    if (error.status != 403) setTimeout(loadOwner, RETRY_MS);
  }
  redraw();
}

addEventListener("hashchange", () => { if (location.hash.startsWith("#token=")) takeToken(); });
// After a restart, the new address usually opens in another tab.
addEventListener("storage", ({key, newValue}) => {
  if (key != "token" || !newValue) return;
  token = newValue;
  loadOwner();
});
takeToken();
