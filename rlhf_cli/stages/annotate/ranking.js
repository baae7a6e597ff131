// The buttons of annotate.mode=rank. page.js describes their argument.
//
// The marks are {index, tied} of the responses that have a place, the best first; tied: as good as the one before. The
// last response needs no mark, so that "=" always refers to the one that the rater has placed last.

import {button, make} from "./elements.js";

const PLACES = ["", "best", "2nd", "3rd", "4th", "5th", "6th", "7th", "8th", "9th"];
const DRAG_PIXELS = 8;  // a shorter way is still a press

function marksOf(ranks) {
  const order = ranks.map((_, index) => index).sort((a, b) => ranks[a] - ranks[b]);
  return order.map((index, place) => ({index, tied: place > 0 && ranks[index] === ranks[order[place - 1]]}));
}

function ranksOf(marks) {  // 1 is the best; two at rank 1 are followed by rank 3
  const ranks = [];
  marks.forEach(({index, tied}, place) => { ranks[index] = tied ? ranks[marks[place - 1].index] : place + 1; });
  return ranks;
}

// An earlier ranking is shown until a number begins a new one.
export function drawOrder({showing, marks: entered, mark, save, redraw}) {
  const marks = entered.length ? entered : marksOf(showing.earlier.ranks ?? []);
  const unplaced = [...showing.responses.keys()].filter(index => !marks.some(placed => placed.index === index));
  const row = [...marks, ...unplaced.map(index => ({index, tied: false}))];
  const isComplete = unplaced.length <= 1;
  const ranks = ranksOf(isComplete ? row : marks);
  document.querySelectorAll("article").forEach((card, index) => {
    card.className = ranks[index] ? "placed" : "";
    card.querySelector("h2").textContent = index + 1 + (ranks[index] ? ` · ${PLACES[ranks[index]]}` : "");
  });

  function number(index) {
    const name = String(index + 1);
    const made = make("button", {type: "button", name, className: ranks[index] ? "placed" : ""}, name);
    made.ariaLabel = `${name}, ${PLACES[ranks[index]] ?? "not ranked yet"}`;
    made.dataset.key = name;
    made.onclick = () => {
      if (!entered.some(placed => placed.index === index)) mark([...entered, {index, tied: false}]);
    };
    made.onpointerdown = event => drag(event, (place, tied) => {
      const next = moved(row, index, place, tied);
      if (JSON.stringify(next) !== JSON.stringify(row)) mark(next);
      else redraw();
    });
    made.onpointercancel = redraw;
    return made;
  }

  function tie() {
    mark(marks.with(-1, {...marks.at(-1), tied: !marks.at(-1).tied}));
  }

  const numbers = row.flatMap(({index, tied}, place) => {
    return place && ranks[index] ? [tied ? "=" : "›", number(index)] : [number(index)];
  });
  const tieOptions = {disabled: marks.length < 2, className: marks.at(-1)?.tied ? "chosen" : ""};
  const nextOptions = {disabled: !isComplete, className: isComplete ? "chosen" : "", decidesAlone: !entered.length};
  return [
    make("div", {className: "order"}, make("span", {}, "Press or drag, best first:"), ...numbers),
    make("div", {className: "choices ranking"},
      button("=", "as good as the one before", tie, tieOptions),
      button("Enter", "next", () => save({ranks}), nextOptions)),
  ];
}

// The row with one response at another place. Between equal ones it is equal too.
function moved(row, index, place, tied) {
  const from = row.findIndex(mark => mark.index === index);
  const others = row.toSpliced(from, 1);
  if (others[from]?.tied) others[from] = {...others[from], tied: row[from].tied};  // the first of equal ones may have gone
  return others.toSpliced(place, 0, {index, tied: tied || Boolean(others[place]?.tied)});
}

// Follows a number that is dragged between two others, or onto one.
// onDrop: gets how many of the others come before it, and whether it is as good as the last of them.
function drag(start, onDrop) {
  if (start.button || !start.isPrimary) return;
  const number = start.currentTarget;
  const others = [...number.parentNode.querySelectorAll("button")].filter(other => other !== number);
  let drop;
  number.setPointerCapture(start.pointerId);
  number.onpointermove = ({clientX, clientY}) => {
    const x = clientX - start.clientX;
    const y = clientY - start.clientY;
    if (!drop && Math.hypot(x, y) < DRAG_PIXELS) return;
    const boxes = others.map(other => other.getBoundingClientRect());
    const distances = boxes.map(box => Math.hypot(clientX - box.x - box.width / 2, 3 * (clientY - box.y - box.height / 2)));
    const nearest = distances.indexOf(Math.min(...distances));
    const part = (clientX - boxes[nearest].x) / boxes[nearest].width;
    const side = part < .25 ? "before" : part > .75 ? "behind" : "onto";
    drop = [nearest + (side !== "before"), side === "onto"];
    others.forEach((other, index) => { other.dataset.drop = index === nearest ? side : ""; });
    number.classList.add("dragged");
    number.style.transform = `translate(${x}px, ${y - 32}px)`;  // above the finger
  };
  number.onpointerup = () => {
    if (drop) onDrop(...drop);
  };
}
