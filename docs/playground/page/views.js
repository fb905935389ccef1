// Shows responses in the page. Text becomes text nodes; only the compiler's diagrams are parsed as markup.
const OUTPUT_LINES_MAX = 2000;
const DIAGRAM_SCALE_MIN = 0.75;
const DIAGRAM_STYLE = `
  svg { display: block; margin: auto; max-width: 100%; height: auto; }
  :host(.fit) svg { min-width: 0 !important; }
  svg[width="0"] { display: none; }
  p { margin: 14px; }
  .n.current > :is(.box, .pill) { fill: var(--mark); stroke: var(--wait); stroke-width: 2; }
  .frame.current { stroke: var(--wait); stroke-width: 2.5; stroke-opacity: 1; }`;

export const $ = (id) => document.getElementById(id);
// The shadow root keeps the diagram's style sheet apart from the page's.
const diagram = $("diagram").attachShadow({ mode: "open" });

function element(tag, className, ...children) {
  const result = Object.assign(document.createElement(tag), { className });
  result.append(...children);
  return result;
}

function button(className, text, onclick) {
  return Object.assign(element("button", className, text), { onclick });
}

function setBadge(id, style, textContent) {
  Object.assign($(id), { className: `badge ${style}`, textContent });
}

/** Scrolls a view, and not the page, to its current item. */
function reveal(view) {
  const item = (view.shadowRoot ?? view).querySelector(".current")?.getBoundingClientRect();
  if (!item) return;
  const box = view.getBoundingClientRect();
  // Of a frame that is taller than the view, the title is shown.
  if (item.top < box.top || Math.min(item.bottom, item.top + box.height / 2) > box.bottom) view.scrollTop += item.top - box.top - box.height / 2;
  if (item.left < box.left || item.right > box.right) view.scrollLeft += item.left - box.left - (box.width - item.width) / 2;
}

export function selectTab(chosen) {
  for (const tab of chosen.parentElement.querySelectorAll("button")) {
    const view = $(tab.getAttribute("aria-controls"));
    tab.setAttribute("aria-pressed", tab === chosen);
    view.hidden = tab !== chosen;
    reveal(view);
  }
}

export function showAlert(textContent) {
  Object.assign($("alert"), { textContent, hidden: !textContent });
}

export function showProblems(diagnostics, editor) {
  const rows = diagnostics.map(({ from, to, severity, source, message }) =>
    button(`row ${severity}`, `line ${editor.lineAt(from)}: ${severity}[${source}]: ${message}`, () => editor.select(from, to)),
  );
  $("problems").replaceChildren(...rows);
  const severity = diagnostics.some((each) => each.severity === "error") ? "error" : "warning";
  const count = diagnostics.filter((each) => each.severity === severity).length;
  if (count) setBadge("verdict", severity, `${count} ${severity}${count > 1 ? "s" : ""}`);
  else setBadge("verdict", "good", "no problems");
}

/** The diagrams of the editor's file, and the name of the imported file whose diagrams are shown in their place. */
let ownDiagrams = { pictures: [] }, shownFile;

/** While the source does not parse, `diagrams` is null and the last ones stay, faded. */
export function showDiagrams(diagrams) {
  $("diagram").classList.toggle("stale", !diagrams);
  if (diagrams) draw((ownDiagrams = diagrams));
}

function draw(diagrams) {
  shownFile = diagrams.file;
  const pictures = diagrams.pictures.map((text) => new DOMParser().parseFromString(text, "image/svg+xml").documentElement);
  for (const each of pictures) each.style.minWidth = `${each.getAttribute("width") * DIAGRAM_SCALE_MIN}px`;
  diagram.replaceChildren(element("style", "", DIAGRAM_STYLE), ...pictures);
  if (diagrams.file) diagram.prepend(element("p", "", `The debugger is in ${diagrams.file}.`));
  else if (diagrams.note) diagram.append(element("p", "", diagrams.note));
  $("diagram").scrollLeft ||= ($("diagram").scrollWidth - $("diagram").clientWidth) / 2;
}

export function showNoTests(reason) {
  setBadge("score", "", "");
  $("tests").replaceChildren(element("p", "note", reason));
}

export function showTests(results, execute) {
  if (!results) return showNoTests("The tests run once the errors are fixed.");
  if (!results.length) return showNoTests("This file has no tests. Type `new` in the debugger to start a run.");
  const rows = results.map(({ title, failures }) =>
    element(
      "div",
      "test",
      failures.length ? element("span", "badge error", "failed") : element("span", "badge good", "passed"),
      element("span", "", title),
      button("", "Debug", () => execute(`open "${title}"`)),
      ...failures.map((text) => element("pre", "error", text)),
    ),
  );
  $("tests").replaceChildren(...rows);
  const failed = results.filter((each) => each.failures.length).length;
  if (failed) setBadge("score", "error", `${failed} failed`);
  else setBadge("score", "good", `${results.length} passed`);
}

export function print(lines) {
  const output = $("output");
  output.append(...lines.slice(-OUTPUT_LINES_MAX).map(([text, style]) => element("div", style, text || " ")));
  while (output.childElementCount > OUTPUT_LINES_MAX) output.firstChild.remove();
  output.scrollTop = output.scrollHeight;
}

/** Shows where the debugger is. `position` is null while no run is open. */
export function showPosition(position, execute) {
  const { test, isOutdated, places = [], imported, event = 1, eventCount = 1, events = [], variables = [] } = position ?? {};
  $("moves").disabled = !position;
  $("position").textContent = position ? `${event} of ${eventCount} events` : "no run";
  $("subject").textContent = [isOutdated && "Earlier code, so no statement is marked", test && `Test: ${test}`].filter(Boolean).join(" · ");
  Object.assign($("timeline"), { max: eventCount, value: event });
  $("variables").replaceChildren(...variables.flatMap(([name, text]) => [element("dt", "", name), element("dd", "", text)]));
  const rows = events.map(([number, text]) => {
    const style = ["past", "current", "future"][Math.sign(number - event) + 1];
    return button(`row ${style}`, text, () => execute(`goto ${number}`));
  });
  $("history").replaceChildren(...(position ? rows : [element("p", "note", "No run is open.")]));
  if (imported?.file !== shownFile) draw(imported ?? ownDiagrams);
  const shapes = [...diagram.querySelectorAll(".n, [data-frame]")], placeOf = (shape) => shape.dataset.at ?? shape.dataset.frame;
  const drawn = new Set(shapes.map(placeOf)), place = places.find((each) => drawn.has(each));
  for (const shape of shapes) shape.classList.toggle("current", placeOf(shape) === place);
  reveal($("diagram"));
  reveal($("history"));
}
