// The buttons below a reply. The owner's save a training example, and a guest's suggests one.

import {ask, askAsOwner, isGuest} from "./access.js";
import {box, button, copyButton, element, field, iconButton, onKeys, saveSetting, sentence, setStatus, setting} from "./common.js";
import {promptOf, revise, save, textsOf} from "./conversations.js";
import {Draft} from "./drafts.js";
import {Generation, running} from "./generation.js";
import {ReplyView, splitReasoning} from "./rendering.js";

const COMPARE_TEMPERATURE = 1;  // a model's default may be greedy, which repeats the first reply
const GUEST_NAME_CHARS_MAX = 40;

const ownersButton = (label, title, onclick) => Object.assign(button(label, onclick, "for-owner"), {title});

/** Returns the panel for `view`, which shows the conversation's message with index `at`. */
export function feedbackPanel(view, conversation, at, onRetry) {
  const {messages} = conversation, message = messages[at], draft = new Draft(conversation.id, at);
  const prompt = () => promptOf(messages, at, message);  // earlier replies may be corrected at any time
  const panel = box("feedback"), status = element("span", "", {role: "status"});
  const buttons = [
    copyButton("Copy", () => splitReasoning(message.content).answer),
    iconButton("retry", "Retry", onRetry),
    ...(isGuest ? [button("Suggest a correction", () => focusOn(suggest))] : [
      ownersButton("Keep", "Save this reply as a good example", () => store(message.content)),
      ownersButton("Edit", "Write the right reply, and save it as an example", () => focusOn(edit)),
      ownersButton("Compare", "Get a second reply, and choose the better one", () => focusOn(compare))
    ])
  ];
  let pressed;  // it gets the focus back
  for (const each of buttons) each.addEventListener("click", () => { pressed = each; });
  if (draft.text === null) showButtons();
  else if (isGuest) suggest();
  else edit();
  return panel;

  function showButtons(note = message.isCutOff ? "This reply was cut off." : "", isError = false) {
    const hadFocus = panel.contains(document.activeElement);
    view.node.hidden = false;
    setStatus(status, note, isError);
    panel.replaceChildren(box("row", ...buttons, status));
    if (hadFocus) pressed?.focus();
  }

  function closeEditor(note) {
    draft.text = null;
    showButtons(note);
  }

  function showInstead(content, actions, cancel = () => closeEditor()) {
    const form = box("", ...content, box("row", ...actions, button("Cancel", cancel), status));
    view.node.hidden = true;
    setStatus(status, "");
    onKeys(form, {Escape: cancel});
    panel.replaceChildren(form);
  }

  function focusOn(showForm) {
    showForm();
    panel.querySelector("textarea, button:enabled").focus();
    panel.scrollIntoView({block: "nearest"});
  }

  /** Continues the conversation from another reply, once `send` has stored that. */
  async function replaceReply(reply, note, send) {
    const earlier = textsOf(messages.slice(0, at));
    await revise([...earlier, message.content], [...earlier, reply], send);
    message.isSaved = true;
    save(conversation);
    view.show(reply);
    closeEditor(note);
  }

  async function store(reply, rejected) {
    if (message.isCutOff && reply.trim() == message.content.trim()) {
      return setStatus(status, "Not saved: the model would learn to stop where this reply was cut off. " +
        "Complete it with Edit, or ask again.", true);
    }
    setStatus(status, "Saving…");
    try {
      await replaceReply(reply, "Saved on your machine. Contribute it under Examples.", revisions =>
        askAsOwner("POST", "examples", {prompt: prompt(), reply, rejected, original: message.content, revisions}));
    } catch (error) {
      setStatus(status, `Not saved: ${error.message}.`, true);
    }
  }

  function replyEditor() {
    return draft.bind(element("textarea", "", {rows: 5, dir: "auto"}), message.content);
  }

  function edit() {
    const editor = replyEditor();
    showInstead([field("The right reply", editor)], [button("Save", () => store(editor.value.trim()), "primary")]);
  }

  function suggest() {
    const editor = replyEditor();
    const name = element("input", "", {value: setting("name") ?? "", maxLength: GUEST_NAME_CHARS_MAX});
    name.oninput = () => saveSetting("name", name.value);
    const notice = box("hint", "The person who invited you will see your name and this chat up to here. " +
      "They may share the chat with others, to train the model.");
    const send = async () => {
      const reply = editor.value.trim();
      if (reply == message.content.trim()) return setStatus(status, "Not sent: change the reply first.", true);
      setStatus(status, "Sending…");
      try {
        await replaceReply(reply, "Thank you. Your suggestion waits for review.", (revisions, hasEarlier) => {
          const change = hasEarlier && {original: message.content, revisions};  // a guest's requests must be small
          return ask("POST", "suggestions", {name: name.value, prompt: prompt(), reply, ...change});
        });
      } catch (error) {
        setStatus(status, `Not sent: ${error.message}.`, true);
      }
    };
    onKeys(name, {Enter: send});
    showInstead([field("The right reply", editor), field("Your name", name), notice], [button("Send suggestion", send, "primary")]);
  }

  async function compare() {
    if (running.has(conversation)) return setStatus(status, "Wait for the current reply, or stop it.");
    const views = [new ReplyView(), new ReplyView()], other = new Generation(conversation, views[1]);
    const choices = [
      button("This is better", () => store(message.content, other.text)),
      button("This is better", () => store(other.text, message.content))
    ];
    choices.forEach(choice => choice.disabled = true);
    views[0].show(message.content);
    showInstead([box("candidates", ...[0, 1].map(at => box("card", views[at].node, choices[at])))], [], () => {
      other.end();
      showButtons();
    });
    try {
      await other.run(prompt(), {temperature: COMPARE_TEMPERATURE});
      if (other.text.trim() && other.text != message.content) {
        choices[0].disabled = !!message.isCutOff;
        choices[1].disabled = other.isCutOff;
        if (message.isCutOff || other.isCutOff) setStatus(status, "A reply that was cut off cannot be the better one.");
      } else showButtons("The model gave no different reply.");
    } catch (error) {
      if (other.signal.aborted) showButtons();
      else showButtons(sentence(error.message), true);
    }
    other.end();
  }
}
