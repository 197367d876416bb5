// Draws the comparison of two models' replies (governing/comparison_view.py).

import {$, capitalized, copyOf, sentence, setLines, setText, visible} from "./common.js";

const CHANGES = {learned: "Learned", gained: "Now right", forgotten: "Forgotten", lost: "Now wrong"};

export function drawComparison(comparison) {
  $("comparison").hidden = !comparison;
  if (!comparison) return;
  const {against, counts, changes, warnings, notes} = comparison;
  setLines($("comparison-warnings"), "p", warnings.map(warning => `Warning: ${warning}.`));
  setText($("comparison-against"), counts.length ? `Right replies, compared with ${against}:` : "");
  $("comparison-counts").replaceChildren(...counts.map(countTile));
  $("comparison-changes").replaceChildren(...changes.map(changeItem));
  setLines($("comparison-notes"), "p", notes.map(sentence));
}

function countTile({title, asked, before, after, gained, lost, may_be_chance}) {
  const tile = copyOf("a-count")(), [what, figures, detail] = tile.children;
  setText(what, capitalized(title));
  setText(figures, `${before} → ${after} of ${asked}`);
  setText(detail, gained || lost ? `${gained} gained, ${lost} lost${may_be_chance ? "; may be chance" : ""}` : "no change");
  return tile;
}

function changeItem({kind, question, before, after}) {
  const item = copyOf("a-change")(), find = selector => item.querySelector(selector);
  setText(find(".badge"), CHANGES[kind]);
  find(".badge").classList.toggle("bad", ["forgotten", "lost"].includes(kind));
  setText(find("bdi"), visible(question));
  setText(find(".before"), visible(before));
  setText(find(".after"), visible(after));
  return item;
}
