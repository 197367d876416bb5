// Shows the tab that the address names, as in #/chat. The chat is the API's page, in a frame.

import {$, part, redraw, view} from "./common.js";
import {owner} from "./owner.js";
import {isWelcome} from "./welcome.js";

let hadChat = false;  // networks are not listed while the trusted nodes are off

export const canChat = () => !!owner?.holds_model ||
  (view.networks ?? []).some(id => part("network", id)?.is_language_model);

/** Lets the chat focus its message box, which is otherwise behind every conversation's buttons. */
const tellChat = () => $("chat-frame").contentDocument?.dispatchEvent(new Event("shown"));

export function drawTabs() {
  const isMember = !!view.community?.found, frame = $("chat-frame");
  hadChat ||= canChat();
  const exists = {overview: true, chat: hadChat, machines: isMember, swarm: isMember || isWelcome()};
  const wanted = location.hash.slice(2), current = exists[wanted] === true ? wanted : "overview";
  for (const link of $("tabs").children) {
    const tab = link.hash.slice(2);
    link.hidden = !exists[tab];
    link.ariaCurrent = tab == current ? "page" : null;
    $(`${tab}-tab`).hidden = tab != current;
  }
  if (!exists.swarm) $("swarm-tab").hidden = current != "overview";  // then the swarm is the overview
  $("tabs").hidden = !exists.swarm && !exists.chat;
  if (current == "chat" && document.body.dataset.tab != "chat") tellChat();
  document.body.dataset.tab = current;
  // A token that arrives later changes only the fragment, so the chat is not reloaded.
  const chat = owner?.chat ?? "chat/#";
  if (current == "chat" && frame.getAttribute("src") != chat) frame.src = chat;
}

$("chat-frame").addEventListener("load", tellChat);
addEventListener("hashchange", redraw);
