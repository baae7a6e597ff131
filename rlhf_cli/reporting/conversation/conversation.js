// Expands long conversations, and opens them at the first match of a search.
(() => {
  "use strict";

  function revealMatch(card) {
    const match = card.querySelector("mark");
    const fold = match?.closest("details");
    if (fold) fold.open = true;
    const frame = match?.closest(".window");
    if (!frame) return;
    frame.scrollTop += match.getBoundingClientRect().top - frame.getBoundingClientRect().top - frame.clientHeight / 2;
  }

  function updateButton(conversation) {
    const frame = conversation.querySelector(".window");
    const isExpanded = conversation.classList.contains("expanded");
    const isNeeded = isExpanded || frame.scrollHeight > frame.clientHeight + 1;
    let button = conversation.querySelector(".expand");
    if (!button) {
      if (!isNeeded) return;
      button = Object.assign(document.createElement("button"), {type: "button", className: "expand"});
      conversation.append(button);
    }
    button.hidden = !isNeeded;
    button.textContent = isExpanded ? "Show less" : "Show all";
    button.ariaExpanded = isExpanded;
  }

  const sizes = new ResizeObserver(entries => {
    for (const {target} of entries) updateButton(target.closest(".conversation"));
  });

  function watchSizes() {
    for (const content of document.querySelectorAll(".conversation .window > div")) sizes.observe(content);
  }

  document.addEventListener("click", ({target}) => {
    if (!target.matches(".conversation .expand")) return;
    target.parentElement.classList.toggle("expanded");
    updateButton(target.parentElement);
    if (target.ariaExpanded === "false") target.scrollIntoView({block: "nearest"});
  });

  new MutationObserver(changes => {
    const added = changes.flatMap(change => [...change.addedNodes]);
    if (added.some(node => node.querySelector?.(".window"))) watchSizes();
  }).observe(document.body, {childList: true, subtree: true});
  watchSizes();
  document.querySelectorAll("article, .prompt").forEach(revealMatch);
})();
