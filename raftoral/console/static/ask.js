// Shows confirmation dialogs, and submits forms to the HTTP API as JSON.
"use strict";

function toast(text) {
  $("#said").textContent = text;
  $("#said").classList.add("on");
  clearTimeout(toast.timer);
  toast.timer = setTimeout(() => $("#said").classList.remove("on"), 6000);
}

// Returns the response body as text. If the request fails, throws an Error with the server's message, code and status.
async function call(url, body) {
  const headers = { "content-type": "application/json", "raftoral-unknown-fields": "reject", "raftoral-sender": "command" };
  const lost = () => { throw new Error("The node is not responding. It is safe to try again with the same values."); };
  const response = await fetch(url, body && { method: "POST", headers, body }).catch(lost);
  if (response.ok) return response.text().catch(lost);
  const { message, code } = (await response.json().catch(() => null))?.error ?? {};
  throw Object.assign(new Error(message ?? `The request failed with status ${response.status}.`), { code, status: response.status });
}

(() => {
  const DOUBLE_CLICK_MS = 900; // The slowest setting of Windows.
  const dialog = $("#ask"), base = document.body.dataset.base;

  const nameOf = field => $("span", field.closest("label, fieldset")).textContent;

  // JSON input that is sent verbatim, because JavaScript would round large and decimal numbers.
  class Raw {
    constructor(field) {
      this.text = field.value;
      try { JSON.parse(this.text); } catch { throw new Error(`${nameOf(field)} must be a number or other JSON.`); }
    }
  }

  function json(value) {
    if (value instanceof Raw) return value.text;
    if (value === null || typeof value !== "object") return JSON.stringify(value);
    if (Array.isArray(value)) return `[${value.map(json)}]`;
    return `{${Object.entries(value).map(([name, one]) => `${JSON.stringify(name)}:${json(one)}`)}}`;
  }

  // Returns the value of an input; undefined if it is empty.
  function valueOf(field) {
    // Spaces around a pasted id would be invisible on every page.
    const text = field.dataset.name === "id" ? field.value.trim() : field.value;
    if (!text) return undefined;
    const isText = "text" in field.dataset || ("orText" in field.dataset && !/^\s*(-?(0|[1-9]\d*)(\.\d+)?([eE][+-]?\d+)?|".*")\s*$/.test(text));
    return isText ? text : new Raw(field);
  }

  // Returns the value of a list, a map or an optional record; undefined if it is empty and need not be sent.
  function valueOfGroup(group) {
    const items = $$(":scope > [data-item]", group).map(bodyOf), typed = valueOf($(":scope > [data-json]", group));
    if (typed && items.length) throw new Error(`Enter ${nameOf(group)} in its fields or as JSON, not both.`);
    if (typed) return typed;
    if (!items.length && !("required" in group.dataset)) return undefined;
    if (group.dataset.group === "optional") return items[0]?.item;
    if (group.dataset.group === "list") return items.map(one => one.item);
    if (new Set(items.map(one => one.key)).size < items.length) throw new Error(`${nameOf(group)} has a key twice.`);
    return Object.fromEntries(items.map(one => [one.key, one.item]));
  }

  // Returns the body of a form, or of one item of a group.
  function bodyOf(scope) {
    const body = JSON.parse(scope.dataset.item ?? scope.dataset.body ?? "{}"), filled = [];
    const own = query => $$(query, scope).filter(one => one.closest("[data-item], form") === scope);
    function put(path, value, into = body) {
      const [name, ...inner] = path.split(".");
      if (inner.length && [Object, Array].includes(into[name]?.constructor)) put(inner.join("."), value, into[name]);
      else if (!inner.length || into !== body) into[path] = value;
    }
    for (const field of own("[data-name]")) {
      const value = field.dataset.group ? valueOfGroup(field) : valueOf(field);
      if (value !== undefined) filled.push(field.dataset.name);
      if (value !== undefined || "null" in field.dataset) put(field.dataset.name, value ?? null);
    }
    for (const box of own("[data-none]:checked")) {
      if (filled.some(name => `${name}.`.startsWith(`${box.dataset.none}.`))) throw new Error(`Enter a value or select "${nameOf(box)}", not both.`);
      put(box.dataset.none, null);
    }
    return body;
  }

  addEventListener("click", ({ target }) => {
    if (!target.matches("[data-add], [data-remove], [data-as-json]")) return;
    const group = target.closest("[data-group]"), asJson = $(":scope > [data-json]", group), add = $(":scope > .row > [data-add]", group);
    let next = add;
    target.form.dataset.edited = "";
    if (target === add) {
      asJson.before($(":scope > template", group).content.cloneNode(true));
      next = $("input:not([hidden]), select, button", asJson.previousElementSibling);
    } else if ("remove" in target.dataset) {
      target.closest("[data-item]").remove();
    } else {
      [next, asJson.hidden, target.hidden] = [asJson, false, true];
    }
    add.hidden = group.dataset.group === "optional" && Boolean($(":scope > [data-item]", group));
    next.focus();
  });

  function notePending(form) {
    if (!pending.has(keyOf(form))) return;
    $(".wrong", form).textContent = "Your earlier request may have arrived. It is safe to try again with the same values.";
  }

  // A message goes to whichever wait has its name, so check that the run is still at the wait that the form was made for.
  async function checkWait(form, earlier) {
    if (!form.dataset.wait || earlier?.isDelivered || $(".anyway :checked", form)) return;
    const wait = JSON.parse(form.dataset.wait), run = JSON.parse(await call(`${base}/v1/runs/${encodeURIComponent(wait.run)}`));
    const unread = run.unread.filter(one => one.startsWith(wait.prefix));
    const stored = [...unread, ...(run.open_updates ?? []).map(one => `update ${one}`)];
    if (run.ended_at || stored.includes(`${wait.prefix}${earlier?.id})`)) return; // No later wait can receive it.
    const isSame = run.started_at === wait.started_at && run.generation === wait.generation && unread.length <= wait.unread
      && wait.paths.every(path => run.standing.some(step => step.path === path));
    if (isSame) return;
    if (!$(".anyway", form)) {
      const label = Object.assign(document.createElement("label"), { className: "anyway" });
      label.append(Object.assign(document.createElement("input"), { type: "checkbox", required: true }), " Send it anyway, for a later wait");
      $(".wrong", form).after(label);
    }
    $(".anyway input", form).focus();
    const reason = earlier ? ", perhaps by your earlier request" : ", or has ended";
    throw new Error(`Not sent: the wait that this form is for has been responded to${reason}. Reload the page to see what the run needs now.`);
  }

  // Posts a form. Until a request has a result, the same values repeat exactly that request, and others are refused.
  async function post(form) {
    const body = bodyOf(form), once = form.dataset.once;
    const typed = json($$(":is(input, select):not(.anyway *)", form).map(one => one.type === "checkbox" ? one.checked : one.value.trim()));
    const key = keyOf(form), earlier = pending.get(key);
    if (earlier && earlier.typed !== typed) {
      throw new Error(`Not sent: your earlier request may have arrived, with ${json(earlier.body)}. Send those values again, or reload the page and check the run.`);
    }
    await checkWait(form, earlier);
    const request = earlier ?? { typed, body, id: once === "at" ? new Date().toISOString() : crypto.getRandomValues(new Uint32Array(3)).join("-") };
    pending.set(key, request);
    const text = await call(form.action, json({ ...once && { [once]: request.id }, ...request.body })).catch(error => {
      // A refusal of the caller says nothing about an earlier request.
      const isRefused = error.code && error.status < 500 && error.code !== "update_held";
      if (isRefused && !(earlier && [401, 403, 429].includes(error.status))) pending.delete(key);
      throw error;
    });
    request.isDelivered = true;
    if (JSON.parse(text).answered === false) throw new Error("The run has not responded yet. Submit again to keep waiting.");
    pending.delete(key);
    // After a resume, a pause is a new request, whatever became of the last one; and the other way round.
    const target = form.action.match(/^(.*\/)(pause|resume)$/)?.[1];
    for (const other of pending.keys()) if ([`${target}pause`, `${target}resume`].includes(JSON.parse(other)[0])) pending.delete(other);
    form.wasRepeated = Boolean(earlier);
    return text;
  }

  // Returns the bodies that a bulk action sends to one run, and whether one may repeat work.
  // For verdicts, the form names the fields that a hold must have.
  async function requestsFor(form, run) {
    const body = JSON.parse(form.dataset.body);
    if (form.dataset.each !== "resolve") return { requests: [{ ...body, generation: run.generation }], mayRepeat: run.id.includes("/") };
    const needsDetails = body.in_doubt || run.holds.length >= form.dataset.holdsListed;
    const shown = needsDetails ? JSON.parse(await call(`${base}/v1/runs/${encodeURIComponent(run.id)}`)) : run;
    const holds = shown.holds
      .filter(hold => Object.entries(body).every(([name, value]) => hold[name] === value))
      .filter(hold => !hold.ended && !(hold.in_doubt && hold.at_most_once));
    return {
      requests: holds.map(hold => ({ step: hold.path, verdict: "again", held_since: hold.since })),
      mayRepeat: body.in_doubt && !shown.attempts.some(each => each.activity === body.activity && each.repeatable),
    };
  }

  // Returns the runs that a bulk action applies to, each with its requests. It stops once it has more than the form takes.
  async function matchingRuns(form) {
    const found = [];
    for (let url = form.action; url && found.length <= form.dataset.size;) {
      const { runs, after } = JSON.parse(await call(url));
      for (const run of runs) {
        const planned = await requestsFor(form, run);
        if (planned.requests.length) found.push({ ...run, ...planned });
      }
      url = runs.length && after && `${form.action}&after=${encodeURIComponent(after)}`;
    }
    return found.sort((a, b) => a.ended_at - b.ended_at);
  }

  // Lists the runs of a bulk action in its dialog. The confirmation applies to exactly these.
  async function chooseRuns(form) {
    const submit = $(".first", form), box = $(".children input", form), command = $(".cli", form).textContent;
    submit.disabled = true;
    const isRetry = form.dataset.each === "retry";
    const matching = await matchingRuns(form), listed = matching.slice(0, form.dataset.size);
    $(".cut", form).hidden = listed.length === matching.length;
    const count = number => `${number} run${number === 1 ? "" : "s"}`;
    const safe = listed.filter(run => !run.mayRepeat);
    $(".children", form).hidden = safe.length === listed.length;
    $(".children span", form).textContent = `Include ${count(listed.length - safe.length)} ${isRetry ? "that a parent started" : "whose step is not idempotent"}.`;
    box.onchange = () => {
      form.runs = box.checked ? listed : safe;
      $(".wrong", form).textContent = "";
      $(".cli", form).textContent = box.checked ? `${command} ${isRetry ? "--children" : "--in-doubt"}` : command;
      $(".chosen", form).textContent = count(form.runs.length) + (form.runs.length ? `: ${form.runs.map(run => run.id).join(", ")}` : "");
      submit.textContent = form.dataset.label.replace(/^Retry( all)?( [\d,]+)?/, `Retry ${form.runs.length}`);
    };
    box.onchange();
    submit.disabled = false;
  }

  async function sendToEach(form) {
    const { runs } = form;
    if (!runs.length) throw new Error("No run is selected.");
    const refused = [], { reason } = bodyOf(form);
    for (const [done, run] of runs.entries()) {
      if (!dialog.open) return `Stopped after ${done} of ${runs.length} runs.`;
      toast(`${done} of ${runs.length} runs`);
      const url = `${base}/v1/runs/${encodeURIComponent(run.id)}`;
      try {
        for (const body of run.requests) await call(`${url}/${form.dataset.each}`, json({ ...body, ...reason && { reason } }));
      } catch (error) {
        refused.push(`${run.id}: ${error.message}`);
      }
    }
    if (refused.length) throw new Error(`${refused.length} of ${runs.length} were refused. ${refused[0]}`);
    return `Done for ${runs.length} of ${runs.length}.`;
  }

  async function sendOnce(form) {
    const text = await post(form), result = JSON.parse(text);
    if (result.id) live.leave(`${base}/runs/${encodeURIComponent(result.id)}`);
    if (form.action.endsWith("/delete")) live.leave(`${base}/`); // The page of the run is gone.
    if (result.children?.length) {
      const more = result.children.length > 3 ? `, and ${result.children.length - 3} more` : "";
      return `The run is paused. These children keep running: ${result.children.slice(0, 3).join(", ")}${more}.`;
    }
    if (result.due_count) {
      const due = result.due.slice(0, 5).map(one => one.step ? `${one.id} (${one.kind})` : `schedule ${one.id}`);
      const more = result.due_count > due.length ? `, and ${result.due_count - due.length} more` : "";
      return `The clock has advanced. Now due: ${due.join(", ")}${more}.`;
    }
    const done = form.action.endsWith("/resolve") ? `Your verdict is recorded: ${form.dataset.label.toLowerCase()}.` : `${form.dataset.label}: done.`;
    if (!result.answered) return `${done}${form.wasRepeated ? " This repeated your earlier request, which takes effect once." : ""}`;
    if (result.hidden) return "The run responded. Its response is hidden: it needs the scope values.";
    // The value is cut from the text, because parsing would round its numbers.
    return `The run responded with ${text.slice(text.indexOf('"value":') + 8, text.lastIndexOf(',"hidden":'))}`;
  }

  // What this tab has done about the approval on its page: "edited", "sent" without a response, "accepted" or "refused".
  let mine = "";

  async function decide(form) {
    mine = "sent";
    try {
      await post(form);
      mine = "accepted";
    } catch (error) {
      if (!pending.has(keyOf(form))) mine = "edited";
      if (error.code !== "callback_done") throw error;
      mine = "refused";
    }
    form.inert = true;
    await live.refresh(true);
    showMine();
    $("#mine").scrollIntoView({ block: "center" });
  }

  // The cluster also accepts a decision that equals the recorded one, so only the name tells whose has counted.
  function showMine() {
    const { state, other } = $("#chosen").dataset, hasEnded = !$("#chosen form:not([inert])");
    const accepted = state !== "decided" ? "The approval is decided with the values that you sent."
      : other ? `Your decision was not recorded: ${other} had already made the same one.` : "Your decision has counted.";
    const text = {
      accepted,
      refused: "Your decision did not count: the approval had already ended.",
      edited: "What you entered did not count: the approval ended first.",
      sent: other ? `Your decision was not recorded: that of ${other} has counted.` : "Your request got no response. The outcome is below.",
    }[mine];
    Object.assign($("#mine"), { textContent: text ?? "", hidden: !(text && hasEnded) });
    $("#mine").classList.toggle("counted", mine === "accepted" && !other);
  }
  document.addEventListener("live:chosen", showMine);
  addEventListener("input", ({ target }) => { if (target.closest("#chosen")) mine ||= "edited"; });

  async function send(form) {
    if (!form.dataset.label) {
      if (!isSecureContext) throw new Error("Signing in needs HTTPS, or localhost.");
      await call(form.action, json(bodyOf(form)));
      return location.reload();
    }
    if (form.closest("#chosen")) return decide(form);
    toast(await (form.dataset.each ? sendToEach(form) : sendOnce(form)));
    form.inert = true; // A second click must not send it again.
    dialog.close();
    await live.refresh(true);
  }

  addEventListener("submit", async event => {
    const form = event.target;
    if (form.method !== "post") return;
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    $(".wrong", form).textContent = "";
    await send(form).catch(error => {
      $(".wrong", form).textContent = error.message;
      if (!form.checkVisibility()) toast(error.message); // Its dialog was closed meanwhile.
    });
    form.ariaBusy = null;
  });
  document.addEventListener("live:answer", () => $$("#answer form").forEach(notePending));

  // The second half of a double click must not reach whatever the first half has put under the pointer.
  function ignorePointer() {
    document.body.classList.add("settling");
    clearTimeout(ignorePointer.timer);
    ignorePointer.timer = setTimeout(() => document.body.classList.remove("settling"), DOUBLE_CLICK_MS);
  }

  addEventListener("click", event => {
    const button = event.target.closest("[data-ask]");
    $$(".menu[open]").forEach(menu => { menu.open = !button && menu.contains(event.target); });
    if (event.detail && (button || event.target.closest("form[data-label] button:not(.fields *)"))) ignorePointer();
    if (event.target.closest("[data-close]")) dialog.close();
    if (!button) return;
    dialog.replaceChildren(button.nextElementSibling.content.cloneNode(true));
    $$("[data-name=position]", dialog).forEach(field => {
      // A fork cannot include the end of a run.
      field.value = Math.min($("#at").value, $("#steps").dataset.axis - 1);
    });
    dialog.showModal();
    const form = $("form", dialog);
    notePending(form);
    if (form.dataset.each) chooseRuns(form).catch(error => { $(".wrong", form).textContent = error.message; });
  });

  // Browsers omit the SameSite cookie when following a link from another site, but send it on a reload.
  if ($("#sign-in") && performance.getEntriesByType("navigation")[0].type === "navigate") location.reload();
})();
