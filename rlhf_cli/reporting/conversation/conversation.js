// Expands long conversations, and switches all of them to their raw text.
(() => {
  "use strict";

  function switchRaw() {
    const isRaw = document.documentElement.classList.toggle("show-raw");
    for (const button of document.querySelectorAll(".raw-switch")) button.ariaPressed = isRaw;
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
    if (target.closest(".raw-switch")) switchRaw();
    if (!target.matches(".conversation .expand")) return;
    target.parentElement.classList.toggle("expanded");
    updateButton(target.parentElement);
    if (target.ariaExpanded === "false") target.scrollIntoView({block: "nearest"});
  });

  document.addEventListener("keydown", event => {
    const isTyping = event.isComposing || event.target.matches("textarea, select, input:not([type=checkbox])");
    const isShortcut = event.ctrlKey || event.metaKey || event.altKey;
    if (isTyping || isShortcut || event.repeat || event.defaultPrevented) return;
    if (event.key.toLowerCase() === "r") switchRaw();
  });

  new MutationObserver(changes => {
    const added = changes.flatMap(change => [...change.addedNodes]);
    if (added.some(node => node.querySelector?.(".window"))) watchSizes();
  }).observe(document.body, {childList: true, subtree: true});
  watchSizes();
})();
