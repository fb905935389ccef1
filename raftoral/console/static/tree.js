// <json-tree> shows its text, which is JSON, as a tree that folds and can be copied. Values are only ever inserted as text.
"use strict";
(() => {
  const PREVIEW = 80;
  const make = (tag, className, textContent = "") => Object.assign(document.createElement(tag), { className, textContent });

  // Each key and scalar stays its source text, because JavaScript would round numbers and reorder keys.
  const parse = text => JSON.parse(text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[^\s,:[\]{}]+/g, token => JSON.stringify(token)));
  function json(value) {
    if (typeof value === "string") return value;
    if (Array.isArray(value)) return `[${value.map(json).join(", ")}]`;
    return `{${Object.entries(value).map(([key, one]) => `${key}: ${json(one)}`).join(", ")}}`;
  }

  function childrenOf(value) {
    if (typeof value === "string") return [make("div", "", value)];
    return Object.entries(value).map(([key, one]) => branch(`${JSON.parse(key)}`, one));
  }

  function branch(label, value, open = false) {
    const text = json(value), row = make("div", "item"), copy = make("button", "plain", "Copy");
    const folds = text.length > (typeof value === "string" ? PREVIEW : 2);
    const head = make(folds ? "summary" : "div", ""), details = make("details", "");
    head.append(make("span", "soft", label && `${label}: `), make("span", "preview", text.length > PREVIEW ? `${text.slice(0, PREVIEW)}…` : text));
    copy.ariaLabel = `Copy ${label || "the value"} as JSON`;
    copy.onclick = async () => {
      try {
        await navigator.clipboard.writeText(text);
        toast("Copied as JSON.");
      } catch {
        toast("The browser does not allow copying here. It needs HTTPS, or localhost.");
      }
    };
    details.append(head);
    details.addEventListener("toggle", () => childrenOf(value).forEach(one => details.append(one)), { once: true });
    details.open = open;
    row.append(folds ? details : head, copy);
    return row;
  }

  customElements.define("json-tree", class extends HTMLElement {
    connectedCallback() {
      if (!this.children.length) this.replaceChildren(branch(this.dataset.label ?? "", parse(this.textContent), "open" in this.dataset));
    }
  });

  addEventListener("click", async ({ target }) => {
    if (!target.dataset.query) return;
    const shown = await call(target.dataset.query).then(text => branch("", parse(text)['"value"'], true), error => make("p", "wrong", error.message));
    target.parentElement.nextElementSibling.replaceChildren(shown);
  });
})();
