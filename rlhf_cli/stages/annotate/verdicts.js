// The buttons of annotate.mode=compare and annotate.mode=rate. page.js describes their argument.

import {button, make} from "./elements.js";

const VERDICTS = [  // the ranks are those of A and B
  {key: "1", title: "A much better", verdict: "much better", ranks: [1, 2]},
  {key: "2", title: "A better", verdict: "better", ranks: [1, 2]},
  {key: "3", title: "equal", verdict: "equal", ranks: [1, 1]},
  {key: "4", title: "B better", verdict: "better", ranks: [2, 1]},
  {key: "5", title: "B much better", verdict: "much better", ranks: [2, 1]},
  {key: "0", title: "both bad", verdict: "both bad", ranks: [1, 1]},
];

export function drawVerdicts({showing: {earlier}, save}) {
  document.querySelectorAll("article > h2").forEach((head, index) => { head.textContent = "AB"[index]; });
  const buttons = VERDICTS.map(({key, title, verdict, ranks}) => {
    const wasChosen = earlier.verdict === verdict && String(earlier.ranks) === String(ranks);
    const press = event => {
      event.currentTarget.className = "chosen";
      save({verdict, ranks});
    };
    return button(key, title, press, {className: wasChosen ? "before" : "", decidesAlone: true});
  });
  return [make("div", {className: "choices verdicts"}, ...buttons)];
}

// The marks are the points given on each scale. The digits rate the first scale without any.
export function drawScales({showing: {earlier}, scales, marks, mark, save}) {
  const open = scales.findIndex((_, number) => !marks[number]);

  function rate(number, points) {
    const next = scales.map((_, other) => other === number ? points : marks[other]);
    mark(next);
    if (next.every(Boolean)) save({ratings: Object.fromEntries(scales.map(([scale], other) => [scale, next[other]]))});
  }

  function choice(number, points) {
    const [scale, highest] = scales[number];
    const name = `${scale}: ${points} of ${highest}`;
    const made = make("button", {type: "button", name, ariaLabel: name, onclick: () => rate(number, points)}, points);
    if (marks[number] === points) made.className = "chosen";
    else if (earlier.ratings?.[scale] === points) made.className = "before";
    made.decidesAlone = scales.length === 1;
    if (number === open) made.dataset.key = points;
    return made;
  }

  const rows = scales.map(([scale, highest], number) => {
    const choices = Array.from({length: highest}, (_, index) => choice(number, index + 1));
    const className = number === open ? "scale now" : "scale";
    return make("div", {className}, make("span", {}, scale), make("div", {className: "choices"}, ...choices));
  });
  return [make("div", {className: "order"}, make("span", {}, "Rate the framed text; 1 is the lowest:")), ...rows];
}
