// Keeps a page up to date. The node streams HTML, and each `data-live` element is replaced by the one with its id.
"use strict";
const $ = (query, at = document) => at.querySelector(query);
const $$ = (query, at = document) => [...at.querySelectorAll(query)];

const live = (() => {
  const POLL_MS = 10_000;
  const FOCUSABLE = "a, button, summary";
  const known = new Map($$("[data-live]").map(one => [one.id, one.outerHTML]));
  let stream, timer, warning, newest;

  function address() {
    const url = new URL(location);
    url.searchParams.delete("at");
    if (+$("#table")?.dataset.top) url.searchParams.set("top", $("#table").dataset.top);
    return url;
  }

  // Defer the update of an element that is hovered, selected, expanded or being edited.
  function isInUse(old, fresh) {
    const links = one => $$("a", one).map(link => link.getAttribute("href")).join();
    const shifts = "shifts" in old.dataset && links(old) !== links(fresh);
    if (shifts && $("main :is(a, button):is(:hover, :focus-visible)")) return true;
    const isSelected = !getSelection().isCollapsed && getSelection().containsNode(old, true);
    return isSelected || $("details[open], :is(input, select):focus, :active", old);
  }

  function show(force) {
    if (!newest || $("dialog[open]")) return;
    if ($("#state")?.dataset.code !== $("#state", newest)?.dataset.code) return location.reload();
    const before = address().href;
    for (const old of $$("[data-live]")) {
      const fresh = newest.getElementById(old.id);
      if (old.tagName === "TR") old.classList.toggle("gone", !fresh);
      if (!fresh || known.get(old.id) === fresh.outerHTML || (!force && isInUse(old, fresh))) continue;
      known.set(old.id, fresh.outerHTML);
      const copy = fresh.cloneNode(true), focus = [old, ...$$(FOCUSABLE, old)].indexOf(document.activeElement);
      const wait = document.activeElement?.form?.dataset.wait, successor = [copy, ...$$(FOCUSABLE, copy)][focus];
      old.replaceWith(copy);
      // A key press that was meant for one wait must not submit the form of the next.
      if (successor?.form?.dataset.wait === wait) successor?.focus({ preventScroll: true });
      document.dispatchEvent(new CustomEvent(`live:${old.id}`));
    }
    for (const old of $$("[data-live-class]")) old.className = newest.getElementById(old.id).className;
    if (address().href !== before) listen();
  }

  function applyPage(text, force) {
    clearTimeout(warning);
    warning = undefined;
    $("#offline").hidden = true;
    newest = new DOMParser().parseFromString(text, "text/html");
    show(force);
  }

  async function refresh(force) {
    const response = await fetch(address(), { headers: force ? { "x-raftoral-fresh": "1" } : {} }).catch(() => null);
    if (response?.status === 401) location.reload();
    if (response?.ok) applyPage(await response.text(), force);
  }

  function listen() {
    stream?.close();
    clearTimeout(timer);
    if (document.hidden) return;
    stream = new EventSource(address());
    stream.addEventListener("page", event => applyPage(JSON.parse(event.data)));
    stream.onerror = () => {
      const isRefused = stream.readyState === EventSource.CLOSED;
      stream.close();
      warning ??= setTimeout(() => { $("#offline").hidden = false; }, 4000);
      if (isRefused) refresh();
      timer = setTimeout(listen, isRefused ? POLL_MS : 500);
    };
  }

  if (!["problem", "events"].includes(document.body.dataset.page)) {
    document.addEventListener("visibilitychange", listen);
    setInterval(show, 1000); // Apply deferred updates.
    listen();
  }
  return { refresh };
})();

addEventListener("keydown", event => {
  if (event.key === "Escape") $$(".menu[open]").forEach(menu => { menu.open = false; });
  if (event.key === "/" && $("#find") && !event.target.matches("input:not([type=range]), select")) {
    event.preventDefault();
    $("#find input").focus();
  }
});
