// The words and fields of each action in governing/actions.py.
//
// A form is a function of the action's subject and values. `title` and `about` ask, `doing` and
// `meanwhile` are shown while it runs, and `done` and `details` put its result into words. One
// without a `button` starts at once. With `hasRoutineNotes`, the command's warnings are folded away.

import {date, percent, plural, view} from "./common.js";

export const SCOPES = {
  private: "Its addresses are private, so it works only on this local network.",
  loopback: "It has only loopback addresses, so it works only on this machine.",
};

const decision = whenDecided => result => result.stage == "decided" ? whenDecided(result)
  : "You have signed. It takes effect when enough governors have signed too, in their own dashboards.";
const note = {name: "why", label: "Note for members (optional)"};

const comparing = subject => ({
  title: `Compare ${subject}`,
  meanwhile: "The old and the new model answer the same questions, which takes a few minutes. Nothing is signed yet.",
  doing: `Comparing the replies of ${subject}`,
  done: () => `The comparison of ${subject} is ready.`,
});

export const FORMS = {
  accept: subject => ({
    title: `Accept ${subject}`,
    doing: `Accepting ${subject}`,
    done: decision(() => "Accepted. The next training learns from it."),
  }),
  reject: subject => ({
    title: `Reject ${subject}`,
    about: "The community's copy is deleted. Its author keeps theirs, and can contribute again.",
    button: "Reject", isDangerous: true,
    doing: `Deleting ${subject}`,
    done: () => "The contribution is deleted.",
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
      name && {name: "adapter", label: "LoRA adapter", placeholder: "r=8", isAdvanced: true},
      name && {name: "rehearsal", label: "Rehearsed conversations per step", min: 0, placeholder: "automatic", isAdvanced: true},
    ],
    button: "Start training", hasRoutineNotes: true,
    doing: "Preparing the training",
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
    about: "All members then use this version. You can roll back at any time.",
    fields: [note],
    button: "Release",
    doing: `Releasing ${subject}`,
    done: decision(({number}) => `Released${number ? ` as v${number}` : ""}. Members get it with their next question.`),
  } : {
    title: `Switch to ${subject}`,
    about: "All members then use that version. The current one is kept, so you can return to it.",
    fields: release == "latest" ? [note] : [],
    button: "Switch",
    doing: `Switching to ${subject}`,
    done: decision(() => `Members get ${subject} with their next question.`),
  },
  sign: (subject, values) => ({
    title: `Sign: ${subject}`,
    about: "A signature cannot be withdrawn.",
    fields: ["fingerprints" in values && {
      name: "fingerprints", label: "Fingerprints of those who are added, with commas between", isRequired: true,
      hint: "Any machine can take any name, so ask its owner to read you what `p2pnet charter fingerprint` prints.",
    }],
    button: "Sign",
    doing: "Checking and signing the proposal",
    done: decision(() => "Signed. The proposal has taken effect."),
  }),
  object: subject => ({
    title: `Object: ${subject}`,
    fields: [{name: "why", label: "Your reason, which all members see", isRequired: true}],
    button: "Object", isDangerous: true,
    doing: "Publishing your objection",
    done: ({stage}) => stage == "rejected" ? "The proposal is rejected." : "Your objection is published. The others can still decide it.",
  }),
  invite: () => ({
    title: "Invite machines",
    about: "You get one command to send to the people you invite. It works for a week.",
    fields: [
      {name: "machines", label: "Number of machines", min: 1, isRequired: true},
      {name: "name", label: "Name of the invitation (optional)"},
    ],
    button: "Create invitation",
    doing: "Creating the invitation",
    done: ({invitation}) => `The invitation for ${plural(invitation.seats, "machine")} is ready.`,
    details: ({invitation, scope, share}) => `Copy this command now: it is shown only once, and works until ${date(invitation.expires_at_ms)}. `
      + `Send it only to people you know, since they will have ${percent(share)} of the machines that check each other's work. ${SCOPES[scope] ?? ""}`,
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
