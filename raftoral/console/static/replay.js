// Overlays runs on the workflow diagram, and syncs the diagram, steps, values and source with the event slider.
// Strings from the node are always inserted as text, never as HTML.
"use strict";
(() => {
  const pane = $("#picture");
  if (!pane) return;

  function make(tag, attributes = {}, ...children) {
    const isShape = ["svg", "g", "rect", "circle", "text"].includes(tag);
    const element = isShape ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
    Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
    element.append(...children);
    return element;
  }

  // ---------------------------------------------------------------- the diagram
  const svg = $("svg", pane) ?? make("svg"), width = svg.viewBox.baseVal?.width ?? 0;
  // A wide diagram first widens its column, then takes a whole row. Only after that is it drawn smaller than is easy to read.
  const columns = pane.closest(".two"), readable = Math.ceil(width * 0.74);
  columns.style.setProperty("--diagram", `${readable}px`);
  columns.classList.toggle("stacked", readable > columns.clientWidth - 420);
  Object.assign(svg.style, { minWidth: `${width * (innerWidth > 700 ? 0.4 : 0.72)}px`, maxWidth: `${width * 1.1}px`, margin: "auto" });
  const shapes = $$(".n", svg).map(element => ({
    element, place: element.dataset.at.split(" ")[0], box: element.firstElementChild.getBBox(),
    is: kind => element.classList.contains(kind),
  }));
  const stepsAt = new Map();
  for (const shape of shapes.filter(one => one.is("step") && !one.is("arm"))) stepsAt.set(shape.place, [...stepsAt.get(shape.place) ?? [], shape]);
  const badges = svg.appendChild(make("g")), tokens = svg.appendChild(make("g"));

  function badge({ box }, labels) {
    let right = box.x + box.width + 4;
    for (const [text, kind] of labels) {
      const wide = text.length * 6.5 + 11;
      right -= wide + 2;
      badges.append(make("g", { class: `badge ${kind}`, transform: `translate(${right} ${box.y - 12})` },
        make("rect", { width: wide, height: 17, rx: 8.5 }), make("text", { x: wide / 2, y: 12.5 }, text)));
    }
  }

  function reveal(box, top, left) {
    if (top < box.scrollTop + 20 || top > box.scrollTop + box.clientHeight - 70) box.scrollTop = top - box.clientHeight / 2;
    if (left < box.scrollLeft || left > box.scrollLeft + box.clientWidth - 120) box.scrollLeft = left - 30;
  }

  // A statement such as `let` has no shape, so its failure is marked on the line that leads to the next shape.
  function placeOfFailure(stop) {
    const failed = shapes.findLast(one => one.is("broke")), line = parseInt(stop.branches.at(-1)?.place);
    if (failed) return [failed.box];
    const { box } = shapes.find(one => parseInt(one.place) >= line) ?? shapes.at(-1) ?? {};
    return box && line ? [{ x: box.x + box.width / 2, y: box.y - 16, height: 0 }] : [];
  }

  function draw(stop, reached, isOver, isParked) {
    const holds = word => word[0] === "-" ? !holds(word.slice(1)) : reached[word] <= stop.position;
    $$("[data-at]", svg).forEach(one => one.classList.toggle("on", one.dataset.at.split(" ").filter(Boolean).every(holds)));
    badges.replaceChildren();
    const here = [];
    for (const shape of shapes) {
      const [done, failed, again] = (shape.is("step") && !shape.is("arm") && stop.steps[shape.place]) || [0, 0, 0];
      // Python's branches may share a place, and so its counts. Only the first shape shows them.
      const twins = stepsAt.get(shape.place) ?? [], isShared = twins.length > 1;
      const count = number => number > 1 || isShared ? ` ${number.toLocaleString("en")}${isShared ? " in all" : ""}` : "";
      const labels = [done && [`✓${count(done)}`, ""], failed && [`✕${count(failed)}`, "b"], again && [`↻ ${again}`, "w"]];
      if (shape === twins[0]) badge(shape, labels.filter(Boolean));
      const branches = stop.branches.filter(one => one.place === shape.place.replace("!", ""));
      const isEnd = isOver && shape.is("on") && (shape.place === "end" || (branches.length > 0 && (shape.is("stop") || failed > 0)));
      const waits = branches.some(one => isParked || (shape.is("step") && one.asks));
      const person = isParked || branches.some(one => one.asks.startsWith("signal"));
      const broke = (failed > 0 && !done) || (isEnd && stop.mark === "failed");
      Object.entries({ done: done > 0 && !(isShared && waits), broke, here: waits, person }).forEach(([name, on]) => shape.element.classList.toggle(name, on));
      if (waits || isEnd) here.push([shape.box, isEnd ? (broke ? "b" : "g0") : person ? "person" : ""]);
    }
    if (!here.length && (isParked || (isOver && stop.mark === "failed"))) here.push(...placeOfFailure(stop).map(box => [box, isParked ? "person" : "b"]));
    while (tokens.children.length > here.length) tokens.lastChild.remove();
    here.forEach(([box, kind], n) => {
      const token = tokens.children[n] ?? tokens.appendChild(make("g", {}, make("circle", { class: "halo", r: 11 }), make("circle", { r: 7 })));
      token.setAttribute("class", `token ${kind}`);
      token.style.transform = `translate(${box.x}px, ${box.y + box.height / 2}px)`;
    });
    const scale = svg.clientWidth / width;
    if (here.length) reveal(pane, here[0][0].y * scale, here[0][0].x * scale);
  }

  function showTotals() {
    badges.replaceChildren();
    const steps = shapes.filter(one => one.is("step")), nameOf = shape => shape.element.lastElementChild.textContent.split(" ")[0];
    const sum = (key, value) => $$("#stands tr").reduce((all, row) => all + (row.dataset[key] === value ? +row.dataset.runs : 0), 0);
    for (const shape of steps) {
      // A failure records only the activity's name, which is ambiguous if several steps call that activity.
      const isUnique = nameOf(shape) && steps.filter(one => nameOf(one) === nameOf(shape)).length === 1;
      // Runs are counted by the workflow's own line, so those in a helper are shown at its call.
      const line = parseInt(shape.place), isFirst = shape === steps.find(one => parseInt(one.place) === line);
      const runs = isFirst && sum("line", `${line}`), failed = isUnique && sum("failed", nameOf(shape));
      shape.element.classList.toggle("here", runs > 0);
      badge(shape, [runs && [runs.toLocaleString("en"), "k"], failed && [`✕ ${failed.toLocaleString("en")}`, "b"]].filter(Boolean));
    }
  }
  if ($("#stands")) {
    document.addEventListener("live:stands", showTotals);
    return showTotals();
  }

  // ---------------------------------------------------------------- the slider
  const WINDOW = 50, DEBOUNCE_MS = 60;
  const slider = $("#at"), url = $("#replay").dataset.stops;
  let windows = new Map(), shownHistory = historyId(), replay, debounceTimer, playing;
  // A position means something only in one generation of one run. An id can be used again.
  function historyId() {
    const { generation, started } = $("#steps").dataset;
    return `generation=${generation}&started=${started}`;
  }
  // The diagram ends above the slider, or a failure near its end would be covered.
  const room = innerHeight - $("#replay").offsetHeight - pane.getBoundingClientRect().top - scrollY;
  if (innerWidth > 700) pane.style.maxHeight = `${Math.max(room, 240)}px`;

  // The whole of a value costs another replay, so it is fetched when it is unfolded.
  function variable(stop, branch, name, text) {
    if (text.length <= 200 && !/[)\]}]$/.test(text)) return text;
    const folded = make("details", {}, make("summary", {}, text));
    folded.ontoggle = () => call(`${url}?first=${stop.position}&whole=1`).then(response => {
      const { trees, values } = JSON.parse(response).stops[0].branches[branch], cell = folded.parentElement;
      cell?.replaceChildren(trees[name] ? make("json-tree", { "data-open": "" }, trees[name]) : values[name]);
      cell?.querySelector("summary")?.focus();
    }, error => toast(error.message));
    return folded;
  }

  function showValues(stop) {
    $("#values").replaceChildren(...stop.branches.flatMap((branch, n) => [
      ...n && Object.keys(branch.values).length ? [make("dt", { class: "branch" }, `in ${branch.name}`)] : [],
      ...Object.entries(branch.values).flatMap(([name, text]) => [
        make("dt", {}, name),
        make("dd", { class: branch.changed.includes(name) ? "new" : "" }, variable(stop, n, name, text)),
      ]),
    ]));
  }

  function show(stop) {
    const { events, axis } = $("#steps").dataset, isLast = stop.position === +events;
    draw(stop, replay.reached, isLast && axis === events, isLast && $("#state").matches(".parked"));
    showValues(stop);
    $$("#source .cur").forEach(line => line.removeAttribute("class"));
    const ids = stop.branches.flatMap(one => [`L${parseInt(one.place)}`, one.file === replay.workflow.file ? `L${one.line}` : `${one.file}-L${one.line}`]);
    for (const line of ids.map(id => document.getElementById(id)).filter(Boolean)) {
      line.className = stop.mark ? "cur b" : "cur";
      reveal($("#source"), line.offsetTop);
    }
    $$("#steps .now").forEach(line => ["x1", "x2"].forEach(x => line.setAttribute(x, `${isLast ? 100 : stop.position / axis * 100}%`)));
    $("#told").replaceChildren(make("b", {}, stop.title), " ", stop.detail);
    // A position counts events, and their numbers start at 0, as in `raftoral history`.
    $("#told").title = slider.ariaValueText = `Event ${stop.position - 1}: ${$("#told").textContent}`;
    $("#clock").textContent = `${new Date(stop.at).toISOString().slice(11, 19)} ${stop.position - 1}/${events - 1}`;
    $("#failure").hidden = !replay.failures.length;
    $("#failure").textContent = replay.failures.includes(stop.position) && nextFailure() > stop.position ? "Next failure" : "First failure";
    $("#ticks").replaceChildren(...replay.failures.map(at => make("rect", { x: `${(at - 1) / (events - 1) * 100}%`, width: 2, height: 5, class: "b" })));
    $("#replay").dataset.shown = stop.position;
  }

  async function load(first) {
    const cache = windows;
    if (!cache.has(first)) cache.set(first, call(`${url}?first=${first}&last=${first + WINDOW - 1}`).then(JSON.parse));
    try {
      const found = await cache.get(first), stop = found.stops.find(one => one.position === +slider.value);
      if (cache !== windows || !stop || found.generation !== +$("#steps").dataset.generation) return; // Stale response: the slider or the run has changed.
      replay = found;
      show(stop);
    } catch (error) {
      cache.delete(first);
      toast(error.message);
    }
  }

  // Debounce fetching windows of events, so that dragging across 10,000 events sends few requests.
  function go(at, delayMs = 0) {
    slider.value = at;
    const first = slider.value - (slider.value - 1) % WINDOW, isCached = windows.has(first);
    if (isCached) load(first);
    clearTimeout(debounceTimer);
    debounceTimer = setTimeout(() => {
      history.replaceState(null, "", slider.value === slider.max ? location.pathname : `?at=${slider.value}&${shownHistory}`);
      if (!isCached) load(first);
    }, delayMs);
  }

  const nextFailure = () => replay.failures[replay.failures.indexOf(+slider.value) + 1] ?? replay.failures[0];
  function play(on) {
    clearInterval(playing);
    Object.assign($("#play"), { textContent: on ? "❚❚" : "▶", ariaPressed: on });
    if (on && slider.value === slider.max) go(1);
    if (on) playing = setInterval(() => slider.value === slider.max ? play(false) : go(+slider.value + 1), 700);
  }

  slider.oninput = () => go(slider.value, DEBOUNCE_MS);
  $("#play").onclick = () => play($("#play").ariaPressed !== "true");
  $("#failure").onclick = () => go(nextFailure());
  $$("[data-go]").forEach(button => { button.onclick = () => go(+slider.value + +button.dataset.go); });
  addEventListener("click", ({ target, clientX }) => {
    const axis = target.closest(".srow > svg")?.getBoundingClientRect();
    if (axis) go(Math.ceil((clientX - axis.left) / axis.width * $("#steps").dataset.axis));
    const reached = replay?.reached[target.closest("g.n")?.dataset.at.split(" ")[0]];
    if (reached) go(reached);
  });
  addEventListener("keydown", event => {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (by && !event.altKey && !event.target.closest("input, select, dialog, [role=group]")) go(+slider.value + by, DEBOUNCE_MS);
  });
  document.addEventListener("live:steps", () => {
    const follows = slider.value === slider.max, isReplaced = shownHistory !== historyId();
    if (isReplaced && !follows) {
      const generation = new URLSearchParams(shownHistory).get("generation");
      $("#moved").replaceChildren(`You were at event ${slider.value - 1} of generation ${generation}. The run has left that history, so its newest event is shown.`);
      $("#moved").hidden = false;
    }
    shownHistory = historyId();
    windows = new Map();
    slider.max = $("#steps").dataset.events;
    go(follows || isReplaced ? slider.max : slider.value);
  });
  go(slider.value);
})();
