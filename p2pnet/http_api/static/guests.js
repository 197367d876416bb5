// The owner's dialog for the guests' link (guests/routes.py).

import {askAsOwner, isInDashboard, ownerToken} from "./access.js";
import {$, copyButton, element, saveSetting, sentence, setting} from "./common.js";

const GUESTS_POLL_MS = 10_000;
const LOOPBACK = "127.0.0.1";
let link = null;
let changes = 0;  // a status that was requested before a change is outdated

export const canHaveGuests = () => isInDashboard && !!ownerToken;

export function showWaiting(count) {
  $("waiting").textContent = count || "";
  $("open-review").title = count ? `Suggestions from guests: ${count}` : "";
}

export async function refreshGuests() {
  $("open-guests").hidden = !canHaveGuests();
  if (!canHaveGuests()) return;
  const before = changes;
  try {
    const status = await askAsOwner("GET", "guests");
    if (changes == before) draw(status);
  } catch (error) {
    $("guests-error").textContent = sentence(error.message);
  }
}

function draw(status) {
  if (status.link?.url != link?.url) drawLink(status);
  const chosen = $("guest-host").value || setting("guest-host");
  $("guest-host").replaceChildren(...status.hosts.map(host =>
    new Option(`${host} (${host == LOOPBACK ? "only this machine" : "your network"})`, host, false, host == chosen)));
  $("guests-error").textContent = sentence(status.problem);
  showWaiting(status.suggestions);
  warnIfUnencrypted();
}

function drawLink(status) {
  link = status.link;
  $("guests-on").hidden = !link;
  $("guests-off").hidden = !!link;
  $("open-guests").classList.toggle("on", !!link);
  $("open-guests").title = link ? "Guests: your link is on" : "Guests";
  if (!link) return;
  $("guest-code").replaceChildren(element("img", "", {id: "guest-qr", src: link.qr, alt: "The link as a QR code"}));
  $("guest-url").textContent = link.url;
  const expiry = new Date(link.expires_at_ms).toLocaleString([], {dateStyle: "medium", timeStyle: "short"});
  const earlier = status.persistent ? "" : ", or when you end p2pnet dashboard";
  $("guest-reach").textContent = `${reachOf(link)} The link expires on ${expiry}${earlier}.`;
  // Browsers store chats by address, so guests keep theirs if the next link has the same one.
  saveSetting("guest-host", link.host);
  saveSetting("guest-port", $("guest-port").value = link.port);
}

function reachOf({host, port, has_proxy}) {
  if (has_proxy) return `Your proxy must forward to port ${port} of ${host}.`;
  if (host == LOOPBACK) return "Only browsers on this machine can open it.";
  return `Guests must be on your network, and your firewall must allow port ${port}.`;
}

function warnIfUnencrypted() {
  $("guests-unencrypted").hidden = (link?.url ?? $("guest-proxy").value).startsWith("https://");
}

async function change(method, address) {
  try {
    const status = await askAsOwner(method, "guests", address);
    changes++;
    draw(status);
    (link ? $("guest-link").querySelector("button") : $("guest-host")).focus();
  } catch (error) {
    $("guests-error").textContent = sentence(error.message);
  }
}

export function startGuests() {
  $("open-guests").onclick = () => {
    $("guests").showModal();
    refreshGuests();
  };
  $("guests-off").onsubmit = event => {
    event.preventDefault();
    change("POST", {
      host: $("guest-host").value, port: Number($("guest-port").value), proxy_url: $("guest-proxy").value,
      hours: Number($("guest-hours").value),
    });
  };
  $("revoke-link").onclick = () => change("DELETE");
  $("guest-port").value = setting("guest-port") ?? "";
  $("guest-proxy").oninput = warnIfUnencrypted;
  $("guest-link").append(copyButton("Copy link", () => link.url));
  setInterval(() => { if (link && !document.hidden) refreshGuests(); }, GUESTS_POLL_MS);
  refreshGuests();
}
