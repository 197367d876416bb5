// Makes and reads the inputs for the fields of forms.js.

import {an, copyOf, setText} from "./common.js";

/** A row with a label and an input: a list if there are `choices`, else a checkbox, number or text. */
export function inputFor({name, label, min, placeholder = "", hint = "", isRequired = false, isCheckbox = false}, value, choices) {
  if (isCheckbox) return option({type: "checkbox", name, checked: !!value}, label, hint);
  const row = copyOf("a-field")(), input = an(choices ? "select" : "input")();
  if (choices) input.append(...choices.map(choice => new Option(choice)));
  else Object.assign(input, {placeholder, autocomplete: "off"}, min == null ? {maxLength: 200} : {type: "number", min});
  Object.assign(input, {name, required: isRequired, value: value ?? ""});
  row.firstElementChild.append(label, input);
  setText(row.lastElementChild, hint);
  return row;
}

/** A row with a checkbox before its label. */
export function option(properties, label, hint = "") {
  const row = copyOf("a-field")();
  row.className = "option";
  row.firstElementChild.append(Object.assign(an("input")(), properties), label);
  setText(row.lastElementChild, hint);
  return row;
}

/** The `given` values, with those that are entered in a form. Empty optional fields are left out. */
export function valuesIn(form, given) {
  const values = {...given};
  for (const {name, type, value, checked, required} of form.querySelectorAll("input, select")) {
    if (type == "checkbox") values[name] = checked;
    else if (value.trim() || required) values[name] = type == "number" ? +value : value.trim();
    else delete values[name];
  }
  return values;
}
