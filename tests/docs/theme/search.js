// The dialog of the search. It loads the index when it is first opened.
"use strict";

(() => {
  const RESULTS_MAX = 20;
  const EXCERPT_LENGTH = 180;
  const dialog = document.getElementById("search");
  const input = dialog.querySelector("input");
  const status = dialog.querySelector("[role=status]");
  const results = document.getElementById("search-results");
  const site = new URL(dialog.dataset.site, location.href);
  let search;

  function element(name, ...children) {
    const created = document.createElement(name);
    created.append(...children);
    return created;
  }

  function resultOf(section) {
    const excerpt = section.text.length > EXCERPT_LENGTH ? `${section.text.slice(0, EXCERPT_LENGTH)}…` : section.text;
    const path = element("menu", ...section.path.map((part) => element("li", part)));
    const link = element("a", path, element("h2", section.title), element("p", excerpt));
    link.href = new URL(section.location, site);
    link.setAttribute("role", "option");
    return link;
  }

  async function loadIndex() {
    const response = await fetch(new URL("search.json", site));
    return createSearch((await response.json()).items);
  }

  async function update() {
    try {
      search ??= loadIndex();
      const found = (await search)(input.value).slice(0, RESULTS_MAX);
      results.replaceChildren(...found.map(resultOf));
      status.textContent = input.value.trim() && !found.length ? "No results" : "";
    } catch {
      search = undefined;
      status.textContent = "The search cannot load its index. It needs the site to be served over HTTP.";
    }
  }

  function open(event) {
    event.preventDefault();
    dialog.showModal();
    input.select();
    update();
  }

  input.addEventListener("input", update);
  for (const each of document.querySelectorAll(".md-search__button, label[for=__search]")) {
    each.addEventListener("click", open);
  }
  document.addEventListener("keydown", (event) => {
    if (event.key === "k" && (event.ctrlKey || event.metaKey)) open(event);
  });
  dialog.addEventListener("click", (event) => {
    if (event.target === dialog || event.target.closest("a")) dialog.close();
  });
  dialog.addEventListener("keydown", (event) => {
    event.stopPropagation(); // The theme has shortcuts without a modifier.
    const stops = [input, ...results.children];
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) {
      event.preventDefault();
      stops[stops.indexOf(document.activeElement) + step]?.focus();
    } else if (event.key === "Enter" && event.target === input) {
      // The index may still be loading, and the results may be those of an earlier text.
      update().then(() => dialog.open && results.firstElementChild?.click());
    } else if (event.key === "Escape") {
      dialog.close();
    }
  });
})();
