// Turns keys into presses of buttons. Each key counts once, unless it alone would judge an item that nobody has seen.

import {at} from "./elements.js";

const DOUBLE_CLICK_MS = 250;  // the pointer again within this time is one press
const UNREAD_MS = 250;  // nobody judges an item that came this very moment
const CONTROLS = "button, a, summary";

// These are compared with an event's own time, which does not depend on how busy the browser is.
let clickTime = -Infinity;
let itemTime = -Infinity;
let heldKeys = null;  // typed while the page waits for the server
let closeBox;

export function noteNewItem() {
  itemTime = performance.now();
}

export function holdKeys() {
  heldKeys = [];
}

// Ends `holdKeys`, and returns a function that presses them.
export function releaseKeys() {
  const keys = heldKeys;
  heldKeys = null;
  return () => keys.forEach(event => takeKey(event, true));
}

function buttonFor(event) {
  // French keyboards have the digits above other signs; capital letters are the same keys.
  const digit = !event.shiftKey && event.code.startsWith("Digit") && event.code.at(-1);
  const keys = [event.key.toLowerCase(), digit];
  return [...document.querySelectorAll("button[data-key]")].find(made => keys.includes(made.dataset.key.toLowerCase()));
}

// Enter presses the control that has the focus, so only one that the rater has just reached with Tab may keep it.
function leaveControl() {
  if (document.activeElement.matches(CONTROLS)) document.activeElement.blur();
}

function takeKey(event, wasHeld) {
  if (!at("writing").hidden) return write(event, wasHeld);
  const button = buttonFor(event);
  if (button) event.preventDefault();
  if (event.repeat) return;
  if (heldKeys) return heldKeys.push(event);
  if (!button || (button.decidesAlone && event.timeStamp - itemTime < UNREAD_MS)) return;
  leaveControl();
  button.click();
}

// While a box is open, keys are text, even if a click took the focus from it.
function write(event, wasHeld) {
  if (event.key === "Escape") closeBox();
  else if (wasHeld && event.key.length === 1) document.execCommand("insertText", false, event.key);
  else if (event.key.length === 1 && !event.target.matches(CONTROLS)) at("text").focus({preventScroll: true});
}

// onEscape: is called for Esc while a text box is open.
export function listen(onEscape) {
  closeBox = onEscape;
  document.addEventListener("keydown", event => {
    const isComposing = event.isComposing || event.keyCode === 229;  // Safari gives only the code for the last key
    if (isComposing || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key !== "Enter" || !event.target.matches(CONTROLS)) takeKey(event, false);
    else if (event.repeat) event.preventDefault();
  });

  document.addEventListener("click", event => {
    if (!event.isTrusted) return;  // it comes from `takeKey`
    if (event.detail) leaveControl();  // Enter and Space give no count of clicks
    if (!event.target.closest("footer button")) return;
    const isDouble = event.timeStamp - clickTime < DOUBLE_CLICK_MS;
    const isUnread = at("answer").contains(event.target) && event.timeStamp - itemTime < UNREAD_MS;
    if (isDouble || isUnread) event.stopPropagation();
    else clickTime = event.timeStamp;
  }, true);
}
