// Turns keys into presses of buttons, and drops the presses that the rater cannot have meant.

import {at} from "./elements.js";

const DOUBLE_PRESS_MS = 250;  // the same key or the pointer again within this time is one press
const UNREAD_MS = 200;  // nobody judges an item that came this very moment

let lastPress = {source: null, time: -Infinity};
let itemTime = -Infinity;

export function noteNewItem() {
  itemTime = performance.now();
}

// An event's own time is used, so that a busy browser does not turn one press into two.
function isMeant(button, source, time) {
  const isDouble = source === lastPress.source && time - lastPress.time < DOUBLE_PRESS_MS;
  const isUnread = at("answer").contains(button) && time - itemTime < UNREAD_MS;
  if (isDouble || isUnread) return false;
  lastPress = {source, time};
  return true;
}

function buttonFor(event) {
  // French keyboards have the digits above other signs; capital letters are the same keys.
  const digit = !event.shiftKey && event.code.startsWith("Digit") && event.code.at(-1);
  const keys = [event.key.toLowerCase(), digit];
  return [...document.querySelectorAll("button[data-key]")].find(made => keys.includes(made.dataset.key.toLowerCase()));
}

// closeBox: is called for Esc while a text box is open.
export function listen(closeBox) {
  document.addEventListener("keydown", event => {
    const isComposing = event.isComposing || event.keyCode === 229;  // Safari gives only the code for the last key
    if (isComposing || event.ctrlKey || event.metaKey || event.altKey) return;
    if (event.key === "Enter" && event.target.matches("button, a, summary")) {  // the browser presses what has the focus
      if (event.repeat) event.preventDefault();
      return;
    }
    if (!at("writing").hidden) {  // keys are meant as text, even if a click took the focus from the box
      if (event.key === "Escape") closeBox();
      return;
    }
    const button = buttonFor(event);
    if (!button) return;
    event.preventDefault();
    if (!event.repeat && isMeant(button, button.dataset.key, event.timeStamp)) button.click();
  }, true);

  document.querySelector("footer").addEventListener("click", event => {
    const button = event.target.closest("button");
    const isFromKey = !event.isTrusted;  // and has been checked above
    if (button && !isFromKey && !isMeant(button, "pointer", event.timeStamp)) event.stopPropagation();
  }, true);
}
