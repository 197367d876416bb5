// The words and fields of each action in governing/actions.py.
//
// A form is a function of the action's subject and values. `title` and `about` ask, `doing` and
// `meanwhile` are shown while it runs, and `done` and `details` put its result into words. One
// without a `button` starts at once. With `hasRoutineNotes`, the command's warnings are folded away.
// With `canCancel`, it may be interrupted.

import {date, percent, plural, view} from "./common.js";
import {isGovernor, owner} from "./owner.js";

export const SCOPES = {
  private: "Its addresses are private, so it works only on this local network.",
  loopback: "It has only loopback addresses, so it works only on this machine.",
};

const decision = whenDecided => result => result.stage == "decided" ? whenDecided(result)
  : result.stage == "withdrawn" ? "Your proposal is withdrawn."
  : "You have signed. It takes effect when enough governors have signed too, in their own dashboards.";
const BEYOND_REACH = "Backups, and copies that people have exported, cannot be deleted from here.";
const note = {name: "why", label: "Note for members (optional)"};

const comparing = subject => ({
  title: `Compare ${subject}`,
  meanwhile: "The old and the new model answer the same questions, which takes a few minutes. Nothing is signed yet.",
  doing: `Comparing the replies of ${subject}`, canCancel: true,
  done: () => `The comparison of ${subject} is ready.`,
});

export const FORMS = {
  found: () => ({
    title: "Found a community",
    about: "You become its governor, who decides what is trained and released. This machine keeps its model and data.",
    fields: [
      {name: "name", label: "Name of the community", isRequired: true, hint: "Its model gets this name too."},
      {name: "by", label: "Your name, which members see"},
      {name: "private", label: "Only for people whom I invite", isCheckbox: true,
        hint: "Otherwise anybody who reaches it can join, read its training mix and use its model. A private community can never become public."},
    ],
    button: "Create community", hasRoutineNotes: true,
    doing: "Founding the community",
    done: ({name}) => `You have founded ${name}.`,
    details: result => `Back up your key, since nothing can be decided without it: ${owner?.key_file}. `
      + (result.invitation ? `Up to ${plural(result.invitation.seats, "machine")} can join with this line until ${date(result.invitation.expires_at_ms)}. `
        + "It is shown only once, and “Invite” makes another. Send it only to people you know. " : "Anybody can join with this line. ")
      + `${SCOPES[result.scope] ?? ""} ` + (result.outsiders && !result.private
      ? `Strangers with the link can also reach ${plural(result.outsiders, "other machine")} under Swarm: have those join before you share it.` : ""),
  }),
  import: subject => ({
    title: `Import ${subject || "a model"}`,
    about: "This machine downloads it from Hugging Face, after checking that it fits.",
    fields: [
      !subject && {name: "source", label: "Its name on Hugging Face", placeholder: "Qwen/Qwen3-0.6B", isRequired: true, hint: "Choose one that can chat. Those often have Instruct in their name."},
      {name: "name", label: "Its name in the community", isRequired: true, isAdvanced: true},
      {name: "context", label: "Longest conversation, in tokens", min: 1, placeholder: "the model's own", isAdvanced: true},
    ],
    button: "Import",
    doing: `Importing ${subject || "the model"}`, canCancel: true,
    meanwhile: "You can close this page, but keep the node running.",
    done: ({network}) => `The model is ready, under the name ${network}.`,
    details: () => view.community?.mix.length ? "To teach it the accepted data, press “Train” beside it, under Releases." : "Try it under Chat.",
  }),
  export: subject => ({
    title: `Download ${subject}`,
    doing: `Preparing ${subject} as a GGUF file`, canCancel: true,
    done: () => `The file of ${subject} is ready.`,
    details: ({files}) => `A GGUF file runs in llama.cpp, LM Studio and Ollama. ${files.length > 1 ? "Keep these files in one folder. " : ""}You can save it for an hour, or until you prepare another.`,
  }),
  contribute: subject => ({
    title: `Contribute ${subject}`, hasRoutineNotes: true,
    doing: `Contributing ${subject}`,
    done: ({samples}) => `You have contributed ${plural(samples, "example")}.`,
    details: () => isGovernor() ? "Accept them under “Data to review”." : "They wait for a governor, under “Data to review”.",
  }),
  accept: (subject, {without}) => ({
    title: `Accept ${subject}`, hasRoutineNotes: !!without?.length,
    doing: `Accepting ${subject}`,
    done: decision(() => `Accepted${without?.length ? `, without ${plural(without.length, "example")}` : ""}. The next training learns from it.`),
    details: () => without?.length && "What you have left out stays out when its author contributes again.",
  }),
  reject: subject => ({
    title: `Reject ${subject}`,
    about: "The community's copy is deleted. Its author keeps theirs, and can contribute again.",
    button: "Reject", isDangerous: true,
    doing: `Deleting ${subject}`,
    done: () => "The contribution is deleted.",
  }),
  withdraw: (subject, {author, examples}) => ({
    title: `Withdraw ${subject}`,
    about: `${author ? "Do this if the author asks for it. " : ""}It leaves the training data at once, without a vote, and every machine deletes it. A training that uses it is stopped. This cannot be undone.`,
    fields: [!examples && {name: "everything", label: `Withdraw everything that ${author ? "this person has" : "I have"} contributed`, isCheckbox: true}],
    button: "Withdraw", isDangerous: true,
    doing: `Withdrawing ${subject}`,
    done: () => "It is withdrawn.",
    details: ({lines}) => lines.join("\n"),
  }),
  remove: subject => ({
    title: `Remove ${subject}`,
    about: "Later trainings leave it out. Releases that have learned from it stay as they are.",
    button: "Remove", isDangerous: true,
    doing: `Removing ${subject}`,
    done: decision(() => "Removed from the training data."),
  }),
  train: (subject, {name}) => ({
    title: "Train a new version",
    about: "The members' machines train on all accepted data. Members keep the current model until you release the result.",
    fields: [
      name && {name: "name", label: "Name of the new version", isRequired: true},
      {name: "model", label: "Start from", isRequired: true},
      {name: "epochs", label: "Passes over the data (epochs)", min: 1, placeholder: name ? "automatic" : "1", isAdvanced: !!name},
      {name: "batch_size", label: "Batch size", min: 1, placeholder: "automatic", isAdvanced: true},
      name && {name: "adapter", label: "LoRA adapter", placeholder: "r=8", hint: "To adapt only some modules, name them: r=8,target_modules=q_proj,v_proj", isAdvanced: true},
      name && {name: "rehearsal", label: "Rehearsed conversations per step", min: 0, placeholder: "automatic", isAdvanced: true},
    ],
    button: "Start training", hasRoutineNotes: true,
    doing: "Preparing the training", canCancel: true,
    meanwhile: name && "For conversations, the model first writes conversations to rehearse, so that it keeps what it knew. That can take a few minutes.",
    done: ({network, steps}) => `${network} trains for ${plural(steps, "step")}. You can close this page, but keep the node running.`,
  }),
  stop: subject => ({
    title: `Stop training ${subject}`,
    about: "It keeps what it has learned so far, and you can still release that.",
    button: "Stop training", isDangerous: true,
    doing: `Stopping ${subject}`,
    done: () => "The training is stopped.",
  }),
  compare: comparing,
  "compare-proposal": comparing,
  release: (subject, {release}) => typeof release == "number" ? {
    title: `Release ${subject}`,
    about: "All members then use this version. You can roll back to any release that has not learned withdrawn data.",
    fields: [note],
    button: "Release",
    doing: `Releasing ${subject}`,
    done: decision(({number}) => `Released${number ? ` as v${number}` : ""}. Members get it with their next question.`),
  } : {
    title: `Switch to ${subject}`,
    about: "All members then use that version. The current one is kept, so you can return to it.",
    fields: [release == "latest" && note, {name: "compare", label: "Compare it with the current release first", isCheckbox: true,
      hint: "That takes a few minutes. If it is clearly worse, you are asked again."}],
    button: "Switch",
    doing: `Switching to ${subject}`,
    done: decision(() => `Members get ${subject} with their next question.`),
  },
  prune: subject => ({
    title: "Delete what has learned withdrawn data",
    about: `This deletes ${subject} for good, so nobody can roll back to them. ${BEYOND_REACH}`,
    button: "Delete", isDangerous: true,
    doing: "Deleting the weights",
    done: ({networks}) => `Deleted ${plural(networks.filter(each => !each.stays).length, "model")}.`,
    details: ({networks}) => networks.filter(each => each.stays).map(({name, stays}) => `${name} stays: ${stays}. `).join("")
      + `Members delete their copies once they are online and have the current release. ${BEYOND_REACH}`,
  }),
  sign: (subject, values) => ({
    title: `Sign: ${subject}`,
    about: "You can withdraw your signature only until enough governors have signed.",
    fields: ["fingerprints" in values && {
      name: "fingerprints", label: "Fingerprints of those who are added, with commas between", isRequired: true,
      hint: "Any machine can take any name, so ask its owner to read you what `p2pnet charter fingerprint` prints.",
    }],
    button: "Sign",
    doing: "Checking and signing the proposal",
    meanwhile: values.compare !== false && "A release is first compared with the current one, which takes a few minutes.",
    done: decision(() => "Signed. The proposal has taken effect."),
  }),
  object: subject => ({
    title: `Object: ${subject}`,
    fields: [{name: "why", label: "Your reason, which all members see", isRequired: true}],
    button: "Object", isDangerous: true,
    doing: "Publishing your objection",
    done: ({stage}) => stage == "rejected" ? "The proposal is rejected." : "Your objection is published. The others can still decide it.",
  }),
  "withdraw-signature": subject => ({
    title: `Withdraw: ${subject}`,
    about: "Your signature no longer counts. If you have proposed it, nobody can sign it any more.",
    fields: [{name: "why", label: "Your reason, which all members see", isRequired: true}],
    button: "Withdraw", isDangerous: true, hasRoutineNotes: true,
    doing: "Withdrawing your signature",
    done: ({stage}) => stage == "open" ? "Your signature is withdrawn. The others can still decide it." : "The proposal is withdrawn.",
  }),
  invite: () => ({
    title: "Invite machines",
    about: "You get one line to send to the people you invite. They paste it into their own first page, or run it in a terminal. It works for a week.",
    fields: [
      {name: "machines", label: "Number of machines", min: 1, isRequired: true},
      {name: "name", label: "Name of the invitation (optional)"},
      {name: "registered", label: "Register these machines: I vouch for them", isCheckbox: true,
        hint: "Only a tenth of their training is then checked by another machine, instead of all, so it goes faster. That finds a broken machine, "
          + "but not somebody who carefully poisons the model. They get no say in decisions, and see nobody's chats."},
    ],
    button: "Create invitation",
    doing: "Creating the invitation",
    done: ({invitation}) => `The invitation for ${plural(invitation.seats, invitation.registered ? "registered machine" : "machine")} is ready.`,
    details: ({invitation, scope, share, proposal}) => `Copy this line now: it is shown only once, and works until ${date(invitation.expires_at_ms)}. `
      + `Send it only to people you know, since they will have ${percent(share)} of the machines that check each other's work. ${SCOPES[scope] ?? ""}`
      + (proposal ? " All their work is checked until enough governors have signed the proposal to allow registered machines." : ""),
  }),
  "make-private": subject => ({
    title: `Make ${subject} private`,
    about: "Its present members keep working, also those that are off now. New machines need a governor's invitation, and others get no data, weights or answers. This cannot be undone.",
    button: "Make private",
    doing: `Making ${subject} private`,
    done: decision(() => `${subject} is private now.`),
    details: () => "Its members are listed under Machines, where you can ban those that you do not know.",
  }),
  revoke: subject => ({
    title: `Revoke ${subject}`,
    about: `Its link stops working, and the machines that joined by it ${view.community?.private ? "are shut out" : "count as uninvited"}. This cannot be undone.`,
    button: "Revoke", isDangerous: true,
    doing: `Revoking ${subject}`,
    done: () => "The invitation is revoked.",
  }),
  ban: (subject, {lift}) => lift ? {
    title: `Lift the ban of ${subject}`,
    button: "Lift ban",
    doing: `Lifting the ban of ${subject}`,
    done: () => `${subject} is no longer banned.`,
  } : {
    title: `Ban ${subject}`,
    about: `It can no longer ${view.community?.private ? "connect, " : ""}train or contribute data. You can lift the ban later.`,
    button: "Ban", isDangerous: true,
    doing: `Banning ${subject}`,
    done: () => `${subject} is banned.`,
    details: ({open_invitation}) => open_invitation && `Its owner can still join anew by the invitation ${open_invitation}, unless you revoke that.`,
  },
  appoint: subject => ({
    title: "Add a governor",
    about: `The owner of ${subject} can then accept data, train, release, invite and ban.`,
    fields: [
      {name: "fingerprint", label: "Their fingerprint", isRequired: true, hint: "Any machine can take any name, so ask them to read it to you from their own Machines tab."},
      {name: "threshold", label: "Governors who must sign each decision", min: 1, isRequired: true},
    ],
    button: "Make governor",
    doing: "Proposing the new governor",
    done: decision(() => "They are a governor now."),
  }),
};
