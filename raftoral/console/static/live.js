// Keeps a page up to date, or says that it is not. Each `data-live` element is replaced by the one with its id.
// The page polls: over HTTP/1.1, a browser has six connections to a node, and open streams would leave none for actions.
"use strict";
const $ = (query, at = document) => at.querySelector(query);
const $$ = (query, at = document) => [...at.querySelectorAll(query)];

// The requests of ask.js that may have arrived, but have no result yet. A reload would forget their ids.
const pending = new Map();

// Returns the key of a form's entry in `pending`, which is { id, typed, body, isDelivered }. It has nothing that an
// update of the page changes, such as the run's wait or generation, so a repetition is recognized in a later form too.
function keyOf(form) {
  const { step, id, to } = JSON.parse(form.dataset.body);
  return JSON.stringify([form.action, form.dataset.label, step, id, to]);
}

const live = (() => {
  const IS_RUN = document.body.dataset.page === "run";
  // The other pages are more expensive, especially with a filter.
  const PAUSE_MS = IS_RUN ? 1000 : 2000, LATE_MS = 4000, GIVE_UP_MS = 100_000;
  const FOCUSABLE = "a, button, summary";
  const known = new Map($$("[data-live]").map(one => [one.id, one.outerHTML]));
  let timer, newest, tag = "", sent = 0, applied = 0, isLeaving = false;
  // When the next response is due, and since when a received change is not shown.
  let dueAt = performance.now() + PAUSE_MS, deferredAt;

  function address() {
    const url = new URL(location);
    ["at", "generation", "started"].forEach(name => url.searchParams.delete(name));
    if (+$("#table")?.dataset.top) url.searchParams.set("top", $("#table").dataset.top);
    return url;
  }

  // Defer the update of an element that is hovered, selected, being edited or being sent.
  function isInUse(old, fresh) {
    const links = one => $$("a", one).map(link => link.getAttribute("href")).join();
    const shifts = "shifts" in old.dataset && links(old) !== links(fresh);
    if (shifts && $("main :is(a, button):is(:hover, :focus-visible)")) return true;
    const isSelected = !getSelection().isCollapsed && getSelection().containsNode(old, true);
    return isSelected || $(".menu[open], :is(input, select):focus, :active, form[aria-busy]", old);
  }

  // The forms that were edited and not sent, by `keyOf`. One may leave the page during a step, and return after it.
  const drafts = new Map();
  addEventListener("input", ({ target }) => { if (target.form) target.form.dataset.edited = ""; });

  function keepDrafts(old, copy) {
    for (const form of $$("form[data-label][data-edited]:not([inert])", old)) drafts.set(keyOf(form), form);
    for (const form of $$("form[data-label]", copy)) {
      const key = keyOf(form), draft = drafts.get(key);
      drafts.delete(key);
      if (!draft || draft.inert) continue;
      $(".fields", form).replaceWith($(".fields", draft));
      $(".wrong", form).textContent = $(".wrong", draft).textContent;
      form.dataset.edited = "";
      // The values were meant for the wait that the page showed then, so ask.js checks that one. A repetition needs no check.
      if (draft.dataset.wait && !pending.has(key)) form.dataset.wait = draft.dataset.wait;
    }
  }

  function replace(old, fresh) {
    known.set(old.id, fresh.outerHTML);
    const copy = fresh.cloneNode(true), focus = [old, ...$$(FOCUSABLE, old)].indexOf(document.activeElement);
    const wait = document.activeElement?.form?.dataset.wait;
    keepDrafts(old, copy);
    const successor = [copy, ...$$(FOCUSABLE, copy)][focus];
    const isOpen = new Map($$("details[data-fold]", old).map(one => [one.dataset.fold, one.open]));
    $$("details[data-fold]", copy).forEach(one => { one.open = isOpen.get(one.dataset.fold) ?? one.open; });
    old.replaceWith(copy);
    // A key press that was meant for one wait must not submit the form of the next.
    if (successor?.form?.dataset.wait === wait) successor?.focus({ preventScroll: true });
    document.dispatchEvent(new CustomEvent(`live:${old.id}`));
  }

  // Shows what can be shown of the newest page. Returns whether that was all of it.
  function apply(force) {
    const needsReload = newest.body.dataset.page === "problem" || $("#state")?.dataset.code !== $("#state", newest)?.dataset.code;
    if (needsReload && !isLeaving && !pending.size && !$("dialog[open]")) location.reload();
    if (needsReload) return false;
    let isComplete = true;
    for (const old of $$("[data-live]")) {
      const fresh = newest.getElementById(old.id);
      if (old.tagName === "TR") old.classList.toggle("gone", !fresh);
      if (!fresh || known.get(old.id) === fresh.outerHTML) continue;
      if ($("dialog[open]") || (!force && isInUse(old, fresh))) isComplete = false;
      else replace(old, fresh);
    }
    for (const old of $$("[data-live-class]")) old.className = newest.getElementById(old.id).className;
    return isComplete;
  }

  function show(force) {
    const now = performance.now();
    deferredAt = !newest || apply(force) ? undefined : deferredAt ?? now;
    const isLate = now > dueAt + LATE_MS, note = $("#offline");
    note.hidden = !isLate && !(now > deferredAt + LATE_MS / 2);
    note.title = isLate ? "The node is not responding." : "Changes wait while you use the page.";
  }

  // With `force`, the node reads everything anew, and elements are replaced even if they are in use.
  async function refresh(force) {
    const number = ++sent;
    const headers = { "x-raftoral-live": "1", ...force ? { "x-raftoral-fresh": "1" } : { "x-raftoral-known": tag } };
    const response = await fetch(address(), { headers, signal: AbortSignal.timeout(GIVE_UP_MS) }).catch(() => null);
    const text = await response?.text().catch(() => undefined);
    if (text === undefined || number < applied) return;
    if (response.status !== 204) {
      const page = new DOMParser().parseFromString(text, "text/html");
      // The session has ended, or the run is deleted. Other errors may pass, and those of a proxy have no `data-page`.
      const isFinal = [401, 403, 404, 410].includes(response.status);
      if (!page.body.dataset.page || !(response.ok || isFinal)) return;
      newest = page;
      tag = response.headers.get("x-raftoral-known") ?? "";
    }
    applied = number;
    dueAt = performance.now() + PAUSE_MS;
    show(force);
  }

  async function poll() {
    clearTimeout(timer);
    if (document.hidden) return;
    const started = performance.now();
    await refresh();
    const pause = IS_RUN ? PAUSE_MS : Math.max(PAUSE_MS, 3 * (performance.now() - started));
    clearTimeout(timer);
    timer = setTimeout(poll, Math.min(pause, 30_000));
  }

  if (!["problem", "events"].includes(document.body.dataset.page)) {
    document.addEventListener("visibilitychange", poll);
    setInterval(show, 500); // Apply deferred updates, and notice a late one.
    timer = setTimeout(poll, PAUSE_MS / 2);
  }

  // Goes to another page. A reload of this one would cancel that.
  function leave(url) {
    isLeaving = true;
    location = url;
  }
  addEventListener("pageshow", () => { isLeaving = false; });
  return { refresh, leave };
})();

addEventListener("keydown", event => {
  if (event.key === "Escape") $$(".menu[open]").forEach(menu => { menu.open = false; });
  if (event.key === "/" && $("#find") && !event.target.matches("input:not([type=range]), select")) {
    event.preventDefault();
    $("#find input").focus();
  }
});
