// Draws the Machines tab: what each machine does, and a governor's invitations and bans.

import {$, capitalized, date, isGone, keepCurrent, me, name, part, plural, reason, setButtons, setRows, setText, view} from "./common.js";
import {openAction} from "./actions.js";
import {SCOPES} from "./forms.js";
import {isGovernor, owner, readAsOwner} from "./owner.js";

const NONE = {invitations: [], bans: []};
let known = NONE, problem = "";

const refreshOnChange = keepCurrent(async () => {
  if ($("machines-tab").hidden) return;
  try {
    known = isGovernor() ? await readAsOwner("governing/invitations") : NONE;
    problem = "";
  } catch (error) {
    problem = `Invitations and bans cannot be read now: ${reason(error)}.`;
  }
});

export const inviteButton = () => isGovernor() && {label: "Invite", style: "primary", onclick: () => openAction("invite", "", {machines: 1})};
export const privateButton = ({name, private: isPrivate}) => isGovernor() && !isPrivate && {label: "Make private", onclick: () => openAction("make-private", name, {})};

export function drawMachines() {
  const {community} = view;
  refreshOnChange(isGovernor(), $("machines-tab").hidden, community.members);
  drawList(community);
  drawInvitations(community);
  setText($("fingerprint"), owner?.fingerprint ?? "");
  $("fingerprint").parentElement.hidden = !owner || isGovernor();
}

function drawList({trusted, governors_machines, threshold, members}) {
  const online = part("community", "state")?.machines ?? [];
  const work = new Map(online.map(row => [row.peer_id, row.text]));
  const listed = [...known.invitations.flatMap(row => row.machines), ...known.bans];
  const names = new Map(listed.map(row => [row.peer_id, row.name]));
  const registered = new Set(known.invitations.filter(row => row.registered && row.state != "revoked").flatMap(row => row.machines.map(each => each.peer_id)));
  const ids = new Set([...work.keys(), ...trusted.map(({id}) => id), ...names.keys()]);
  setRows($("machines"), [...ids].map(id => {
    const label = name(id, names.get(id)), isBanned = known.bans.some(ban => ban.peer_id == id);
    const isTrusted = trusted.some(each => each.id == id), governs = governors_machines.includes(id);
    const button = (text, kind, values) => ({label: text, onclick: () => openAction(kind, label, {machine: id, ...values})});
    return {
      key: id, name: label, tooltip: id,
      badges: [id == me()?.id && "you", governs && "governor", isTrusted && "trusted", registered.has(id) && "registered"],
      details: [isBanned ? "Banned" : capitalized(work.get(id) ?? (isGone(id) ? "offline" : "online"))],
      buttons: !isGovernor() || governs ? [] : isBanned ? [button("Lift ban", "ban", {lift: true})]
        : [!isGone(id) && button("Make governor", "appoint", {threshold}), !isTrusted && button("Ban", "ban")],
    };
  }));
  setText($("machines-note"), members > ids.size ? `And ${plural(members - ids.size, "other")}, under Swarm.` : "");
}

function drawInvitations(community) {
  setButtons($("invite-buttons"), [inviteButton(), privateButton(community)]);
  setRows($("invitations"), known.invitations.filter(row => row.state != "revoked").map(row => ({
    key: row.id, name: row.name == row.id ? "Unnamed invitation" : row.name, tooltip: row.id, badges: [row.registered && "registered"],
    details: [`Used by ${row.machines.length} of ${plural(row.seats, "machine")}; ${row.state == "open" ? `open until ${date(row.expires_at_ms)}` : row.state}.`],
    buttons: [{label: "Revoke", onclick: () => openAction("revoke", row.name == row.id ? "the invitation" : row.name, {invitation: row.id})}],
  })));
  setText($("invitations-note"), problem);
  $("link").parentElement.hidden = community.private;  // that link admits nobody
  setText($("link"), community.private ? "" : community.join);
  setText($("link-scope"), community.private ? "This community is private: a machine can join only with a governor's invitation."
    : `Anybody can join with this command, but without an invitation only one machine of a home or school trains. ${SCOPES[community.scope] ?? ""}`);
}
