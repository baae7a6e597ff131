// The comment, the better response and the flags of the item that is shown. Each change goes to the server at once, and
// names the values that it replaces, so that a window never erases what was written in another one.

import {at, button} from "./elements.js";
import {OUTDATED, request, sendOnLeaving} from "./requests.js";

const TEXTS = {comment: {key: "c", title: "Comment"}, rewritten: {key: "w", title: "Better response"}};
const STALE = "Not saved: this item has changed elsewhere. Copy any text that you want to keep, and reload the page.";

export class Notes {
  #ticket = null;
  #fields = {};  // comment, rewritten, flags, and `open`: the text whose box is open
  #unsaved = {};
  #seen = {};  // of each unsaved field: the value that was edited, and one that may have reached the server since
  #sending = null;
  #redraw;

  constructor(redraw) {
    this.#redraw = redraw;
    at("text").oninput = () => this.#change({[this.#fields.open]: at("text").value});
    addEventListener("pagehide", () => {
      if (!this.isSaved) sendOnLeaving("draft", {ticket: this.#ticket, changes: this.#unsaved, seen: this.#seen});
    });
  }

  get isSaved() {
    return Object.keys(this.#unsaved).length === 0;
  }

  show(showing) {
    this.#ticket = showing?.ticket;
    this.#fields = showing?.notes ?? {};
    this.#unsaved = {};
    this.#seen = {};
    this.#drawBox();
  }

  close() {
    this.#change({open: null});
  }

  // Waits for the server, and returns whether it has accepted all changes.
  async flush() {
    await this.#save();
    return this.isSaved;
  }

  buttons(flags) {
    const texts = Object.entries(TEXTS).map(([field, {key, title}]) => {
      const isOpen = this.#fields.open === field;
      const options = {className: this.#fields[field].trim() ? "written" : "", ariaExpanded: isOpen};
      return button(key, title.toLowerCase(), () => this.#change({open: isOpen ? null : field}), options);
    });
    const taken = new Set(texts.map(made => made.dataset.key));
    return [...texts, ...flags.map(flag => this.#flagButton(flag, taken))];
  }

  // Its key is its first letter that is free.
  #flagButton(flag, taken) {
    const key = [...flag.toLowerCase()].find(letter => /\p{L}/u.test(letter) && !taken.has(letter)) ?? "";
    taken.add(key);
    const {flags} = this.#fields;
    const isSet = flags.includes(flag);
    const press = () => this.#change({flags: isSet ? flags.filter(other => other !== flag) : [...flags, flag]});
    return button(key, flag, press, {className: isSet ? "written" : "", ariaPressed: isSet});
  }

  #change(changes) {
    for (const field in changes) this.#seen[field] ??= [this.#fields[field]];
    Object.assign(this.#fields, changes);
    Object.assign(this.#unsaved, changes);
    this.#drawBox();
    if ("open" in changes || "flags" in changes) this.#redraw();
    this.#save();
  }

  #save() {
    this.#sending ??= this.#sendUnsaved().finally(() => { this.#sending = null; });
    return this.#sending;
  }

  async #sendUnsaved() {
    while (!this.isSaved) {
      const changes = {...this.#unsaved};
      const body = {ticket: this.#ticket, changes, seen: structuredClone(this.#seen)};
      for (const field in changes) this.#seen[field][1] = changes[field];
      const {status, value} = await request("draft", body, "Not saved");
      if (status === OUTDATED) at("notice").textContent = STALE;
      if (status === OUTDATED || !value) return at("draft").replaceChildren();
      for (const field in changes) {
        this.#seen[field] = [changes[field]];
        if (this.#unsaved[field] !== changes[field]) continue;
        delete this.#unsaved[field];
        delete this.#seen[field];
      }
      const merged = {...value, ...this.#unsaved, open: this.#fields.open};
      const hasNews = Object.keys(merged).some(field => String(merged[field]) !== String(this.#fields[field]));
      Object.assign(this.#fields, merged);
      this.#drawBox();
      if (hasNews) this.#redraw();
    }
  }

  #drawBox() {
    const {open} = this.#fields;
    const area = at("text");
    const isNew = at("writing").hidden || area.name !== open;
    at("draft").textContent = this.isSaved ? "Draft saved" : "Saving…";
    if (!open) area.blur();  // a hidden one would still take the next key
    at("writing").hidden = !open;
    if (!open) return;
    area.name = open;
    at("title").textContent = TEXTS[open].title;
    if (area.value !== this.#fields[open]) area.value = this.#fields[open];  // this moves the cursor to the end
    if (isNew) area.focus({preventScroll: true});
  }
}
