// Shows what the server sends, and sends it the verdicts. Each action is a button, and its key presses it.

import {at, button, figures, make, rendered} from "./elements.js";
import {holdKeys, listen, noteNewItem, releaseKeys} from "./input.js";
import {Notes} from "./notes.js";
import {drawOrder} from "./ranking.js";
import {OUTDATED, attempt, numRetries, request} from "./requests.js";
import {drawScales, drawVerdicts} from "./verdicts.js";

// Each returns its buttons, given the state with `marks`, and the functions `mark(next)`, `save(answer)` and `redraw()`.
const MODES = {compare: drawVerdicts, rate: drawScales, rank: drawOrder};

const main = document.querySelector("main");
const footer = document.querySelector("footer");
const notes = new Notes(draw);
let state = null;  // as the server has sent it; null before that, and after submitting
let steps = [];  // the marks of an unfinished rating or ranking after each step, so that undo can go back
let shownAt = 0;
let isBusy = false;
let numInputs = 0;

function show(next) {
  const {showing} = next;
  steps = [];
  document.body.classList.toggle("one", !showing || showing.responses.length === 1);
  if (showing) main.replaceChildren(...itemParts(showing));
  else if (next.is_submitted) main.replaceChildren(ending("Thank you!", "Everything is saved."));
  else main.replaceChildren(ending("All done", "Submit your judgements, or go back to change one."));
  update(next);
  scrollTo(0, 0);
  shownAt = performance.now();
  noteNewItem();
}

function itemParts({images, prompt, responses}) {
  const cards = responses.map(html => make("article", {}, make("h2"), rendered(html)));
  return [
    ...images.length ? [figures(images)] : [],
    ...prompt ? [make("section", {className: "prompt", ariaLabel: "prompt"}, rendered(prompt))] : [],
    make("section", {className: "responses"}, ...cards),
  ];
}

function ending(title, text) {
  return make("div", {className: "end"}, make("h1", {}, title), make("p", {}, text));
}

// Everything but the item itself.
function update(next) {
  state = next;
  const minutes = Math.round(state.seconds_left / 60);
  const time = minutes < 90 ? `${minutes} min` : `${(minutes / 60).toFixed(1)} h`;
  Object.assign(document.querySelector("progress"), {max: state.total || 1, value: state.judged});
  at("pace").textContent = `${state.judged} of ${state.total}` + (minutes ? ` · about ${time} left` : "");
  const isWithdrawn = Object.keys(state.showing?.earlier ?? {}).length > 0;
  at("notice").textContent = isWithdrawn ? "Your verdict on this item is withdrawn until you give one again." : "";
  notes.show(state.showing);
  draw();
}

function draw() {
  const focusedName = footer.querySelector("button:focus-visible")?.name;
  const undoButton = button("Backspace", "undo", undo, {disabled: !steps.length && !state.last});
  if (state.showing) {
    at("answer").replaceChildren(...MODES[state.mode]({...state, marks: steps.at(-1) ?? [], mark, save, redraw: draw}));
    at("tools").replaceChildren(undoButton, ...notes.buttons(state.flags));
  } else {
    const submitButton = button("Enter", "submit", submit, {className: "chosen", decidesAlone: true});
    at("answer").replaceChildren(...state.is_submitted ? [] : [make("div", {className: "choices"}, submitButton)]);
    at("tools").replaceChildren(undoButton);
  }
  [...footer.querySelectorAll("button")].find(made => made.name === focusedName)?.focus({preventScroll: true});
  // So that the space bar scrolls by what is visible, and skips no line behind the buttons. With an open box, the
  // padding would make each letter scroll the page.
  document.documentElement.style.scrollPaddingBottom = at("writing").hidden ? `${footer.offsetHeight}px` : "";
}

function mark(next) {
  steps.push(next);
  draw();
}

function undo() {
  if (steps.pop()) draw();
  else save(null, state.last);
}

// Sends the notes and then a request, and takes no input meanwhile. Returns the reply, which is {} if the notes are
// rejected. It has `pressKeys` for what was typed ahead, unless a notice has told the rater that the page is stuck.
async function send(path, body, failure) {
  const numBefore = numRetries;
  setBusy(true);
  holdKeys();
  const reply = await notes.flush() ? await request(path, body, failure) : {};
  const pressKeys = releaseKeys();
  setBusy(false);
  return numRetries === numBefore ? {...reply, pressKeys} : reply;
}

function setBusy(value) {
  isBusy = value;
  at("text").readOnly = value;
  document.body.classList.toggle("saving", value);
}

// The page moves on when the server has the judgement on its disk. A repeated one has the same id, and counts once.
// judged: {ticket} of the item, and to take a verdict back also its `last_id`.
async function save(answer, judged = {ticket: state.showing.ticket}) {
  const id = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const seconds = (performance.now() - shownAt) / 1000;
  const {status, value, pressKeys} = await send("judge", {...judged, id, seconds, answer}, "Not saved");
  if (value) show(value);
  else draw();
  if (status === OUTDATED) at("notice").textContent = "Not saved: this page was out of date, and has been updated.";
  else if (value) pressKeys?.();
}

async function submit() {
  const {status, value} = await send("finish", {}, "Saved, but not submitted");
  if (status === OUTDATED) show(value);
  if (status === OUTDATED || !value) return;
  state = null;
  const others = value.awaited.length ? ` The run still waits for ${value.awaited.join(", ")}.` : "";
  main.replaceChildren(ending("Thank you!", `Everything is saved, and you can close this window.${others}`));
  at("answer").replaceChildren();
  at("tools").replaceChildren();
  footer.hidden = true;
}

// Catches up with what the rater has done in another window, unless they act in this one meanwhile.
async function refresh() {
  if (!state || document.hidden || isBusy || !notes.isSaved) return;
  const numBefore = numInputs;
  const {value} = await attempt("next");
  if (!value || numInputs !== numBefore || JSON.stringify(value) === JSON.stringify(state)) return;
  if (value.showing && value.showing.ticket === state.showing?.ticket) update(value);
  else show(value);
}

for (const type of ["click", "input"]) {
  footer.addEventListener(type, event => {
    numInputs += 1;
    if (isBusy) event.stopPropagation();
  }, true);
}
addEventListener("focus", refresh);
document.addEventListener("visibilitychange", refresh);
listen(() => {
  numInputs += 1;
  if (!isBusy) notes.close();
});

const {value} = await request("next", null, "Not loaded");
if (value) show(value);
