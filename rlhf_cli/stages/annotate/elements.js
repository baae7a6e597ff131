// Builds the page's elements. Texts become text nodes; only `rendered` inserts HTML.

const KEY_SIGNS = {Backspace: "⌫", Enter: "⏎"};
const trusted = globalThis.trustedTypes?.createPolicy("rendered", {createHTML: html => html});

export function at(id) {
  return document.getElementById(id);
}

export function make(tag, options, ...children) {
  const element = Object.assign(document.createElement(tag), options);
  element.append(...children);
  return element;
}

// A button that shows its key. input.js presses it for that key, and reads the option `decidesAlone`.
export function button(key, name, press, options) {
  const sign = make("kbd", {}, KEY_SIGNS[key] ?? key.toUpperCase());
  const made = make("button", {type: "button", name, onclick: press, ...options}, sign, name);
  made.dataset.key = key;
  return made;
}

// A conversation that the server has rendered.
export function rendered(html) {
  return make("div", {innerHTML: trusted?.createHTML(html) ?? html});
}

// The images of a prompt, numbered as its text refers to them. A click opens one at full size.
export function figures(digests) {
  return make("section", {className: "images", ariaLabel: "images"}, ...digests.map((digest, index) => {
    const title = `image ${index + 1}`;
    const address = `image/${digest}`;
    const caption = make("figcaption", {}, title);
    const image = make("img", {src: address, alt: title});
    image.onerror = () => {
      caption.className = "failed";
      caption.textContent = `${title} could not be loaded; reload the page`;
    };
    return make("figure", {}, make("a", {href: address, target: "_blank"}, image), caption);
  }));
}
