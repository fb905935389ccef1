// Shows a run's stream on its page, as one text for each source. Items are always inserted as text, never as HTML.
"use strict";
(() => {
  const card = $("#stream");
  if (!card) return;
  const SOURCES_MAX = 100, TEXT_MAX = 20_000, RECONNECT_MS = 250, QUIET_MS = 1000, REFUSED_MS = 10_000;
  const list = $("dl", card), note = $("header span", card), rows = new Map();
  let events, timer, last = "", missed = 0, isCut = false;

  function remove(source) {
    const { name, body } = rows.get(source);
    name.remove();
    body.remove();
    rows.delete(source);
  }

  function rowOf(source) {
    if (!rows.has(source)) {
      const name = document.createElement("dt"), body = document.createElement("dd");
      rows.set(source, { name, body, text: body.appendChild(new Text()) });
      list.append(name, body);
      if (rows.size > SOURCES_MAX) {
        remove(rows.keys().next().value);
        isCut = true;
      }
    }
    return rows.get(source);
  }

  // Keep the digits of a number that JavaScript would round, where the browser can.
  const exact = (_, value, parsed) => typeof value === "number" && parsed && parsed.source !== `${value}` ? JSON.rawJSON(parsed.source) : value;

  function add(event) {
    const item = JSON.parse(event.data, exact);
    if (item.id.split("-")[0] !== last.split("-")[0]) { // The cluster was restored, or the run's id is used again.
      [...rows.keys()].forEach(remove);
      missed = 0;
    }
    last = item.id;
    missed += item.missed;
    const { name, text } = rowOf(item.source);
    if (item.first) text.data = "";
    name.textContent = item.attempt > 1 ? `${item.source}, attempt ${item.attempt}` : item.source;
    text.appendData(typeof item.value === "string" ? item.value : `${JSON.stringify(item.value)}\n`);
    if (text.length > 2 * TEXT_MAX) {
      text.data = `…${text.data.slice(-TEXT_MAX)}`;
      isCut = true;
    }
    note.textContent = [missed && `${missed.toLocaleString("en")} missed`, isCut && "shortened; raftoral tail has more"].filter(Boolean).join(" · ");
    card.hidden = false;
  }

  function close() {
    clearTimeout(timer);
    events?.close();
    events = undefined;
  }

  function listen() {
    close();
    if (document.hidden) return;
    // Each request is short, so that many open pages leave the browser a connection for actions.
    events = new EventSource(`${card.dataset.url}?after=${last}&wait_ms=${card.hidden ? 0 : 1000}`);
    events.addEventListener("timeout", () => {
      events.close();
      timer = setTimeout(listen, card.hidden ? QUIET_MS : 0);
    });
    events.addEventListener("item", add);
    events.addEventListener("end", close);
    events.onerror = event => {
      const isRefused = events.readyState === EventSource.CLOSED || (event.data && JSON.parse(event.data).code !== "node_stopped");
      close();
      timer = setTimeout(listen, isRefused ? REFUSED_MS : RECONNECT_MS);
    };
  }

  document.addEventListener("visibilitychange", listen);
  document.addEventListener("live:facts", () => events || listen()); // A run that has ended may have been retried.
  listen();
})();
