// Connects the editor, the views and the address bar to Python.
import { Editor } from "./editor.js";
import examples from "./examples.json";
import * as links from "./links.js";
import { Python, Stopped } from "./python.js";
import * as views from "./views.js";
import { $ } from "./views.js";

const EDIT_DELAY_MS = 250;
const SLOW_AFTER_MS = 400;

const editor = new Editor($("editor"), onEdit);
const python = new Python({ onChange: showStatus, onFailure });
/** Increases with each change of the source, so that responses about an earlier one are dropped. */
let revision = 0;
/** Whether the debugger has this file open, so that an edit reloads it at the same position. */
let isOpen = false;
/** The revision for which the last check has been shown, or was requested by Stop. */
let checked = 0;
let editTimer, slowTimer;

// ---------------------------------------------------------------- status
function showStatus() {
  const { progress, isBusy } = python;
  document.body.dataset.busy = isBusy;
  $("progress").hidden = progress === null;
  if (progress !== null) {
    $("progress").value = progress;
    $("status").textContent = progress < 1 ? `Loading Python: ${Math.floor(progress * 100)} %` : "Starting Python…";
  } else if (isBusy) {
    slowTimer ??= setTimeout(() => {
      $("status").textContent = "Running…";
      $("stop").hidden = false;
    }, SLOW_AFTER_MS);
  } else {
    clearTimeout(slowTimer);
    slowTimer = null;
    $("status").textContent = "";
    $("stop").hidden = true;
  }
}

function closeRun() {
  isOpen = false;
  editor.markLine(0);
  views.showPosition(null);
  $("prompt").textContent = "raftoral> ";
}

function endSession() {
  python.stop();
  closeRun();
  views.showNoTests("The tests were stopped.");
  $("again").hidden = false;
  views.print([["stopped; an edit or a command starts a new session", "note"]]);
}

/** Ends the computation. An edit that has waited behind it is checked, but its tests do not run. */
async function stop() {
  clearTimeout(editTimer);
  endSession();
  if (checked === revision) return;
  const started = (checked = revision);
  saveInAddress();
  const analysis = await python.request("check", editor.text);
  if (started === revision) showAnalysis(analysis);
}

function onFailure(reason) {
  endSession();
  views.showAlert(`Python has failed: ${reason}. Edit the source or reload the page to try again.`);
}

// ---------------------------------------------------------------- the source
function showAnalysis(analysis) {
  editor.annotate(analysis);
  views.showProblems(analysis.diagnostics, editor);
  views.showDiagrams(analysis.diagrams);
}

/** Checks the source, runs its tests and loads it into the debugger, unless it changes meanwhile. */
async function refresh() {
  $("again").hidden = true;
  const started = revision;
  const analysis = await python.request("check", editor.text);
  if (started !== revision) return;
  checked = revision;
  showAnalysis(analysis);
  if (analysis.diagnostics.some((each) => each.severity === "error")) {
    views.showTests(null);
    if (!isOpen) await debug("open"); // This ends the session of the previous file.
    return;
  }
  views.showNoTests("The tests are running.");
  const results = await python.request("test", editor.text);
  if (started !== revision) return;
  views.showTests(results, execute);
  await debug(isOpen ? "reload" : "open");
}

function onEdit() {
  revision++;
  $("examples").value = "";
  views.showAlert("");
  // While Python loads or computes, the last result could stand beside other code for many seconds.
  if (python.isBusy) for (const id of ["problems", "verdict"]) $(id).replaceChildren();
  clearTimeout(editTimer);
  editTimer = setTimeout(() => {
    saveInAddress();
    refresh();
  }, EDIT_DELAY_MS);
}

async function saveInAddress() {
  const started = revision;
  const encoded = await links.encode(editor.text);
  if (started === revision) history.replaceState(null, "", `#rwf=${encoded}`);
}

/** Returns the name of the example in the address, if it has one, and the source. */
async function readAddress() {
  const fields = new URLSearchParams(location.hash.slice(1));
  const name = fields.get("example") ?? examples.first;
  try {
    if (fields.has("rwf")) return ["", await links.decode(fields.get("rwf"))];
    if (Object.hasOwn(examples.sources, name)) return [name, examples.sources[name]];
    views.showAlert("This link names no known example, so another one is shown.");
  } catch {
    views.showAlert("This link is incomplete, or its source exceeds 1 MiB, so an example is shown. Copy the whole link.");
  }
  return [examples.first, examples.sources[examples.first]];
}

async function openAddress() {
  const started = ++revision;
  clearTimeout(editTimer);
  views.showAlert("");
  const [name, source] = await readAddress();
  if (started !== revision) return;
  $("examples").value = name;
  editor.open(source);
  closeRun();
  for (const id of ["output", "problems", "verdict"]) $(id).replaceChildren();
  views.showDiagrams({ pictures: [] });
  views.showNoTests("The tests run once Python is ready.");
  // The build has checked the first example, so it has colours and a diagram while Python loads.
  if (name === examples.first) showAnalysis(examples.preview);
  await refresh();
}

async function share() {
  await saveInAddress();
  try {
    await navigator.clipboard.writeText(location.href);
    $("share").textContent = "Copied";
    setTimeout(() => ($("share").textContent = "Copy link"), 3000);
  } catch {
    views.showAlert("The browser denies access to the clipboard. Copy the link from the address bar.");
  }
}

// ---------------------------------------------------------------- the debugger
async function debug(action, ...fields) {
  const started = revision;
  const { lines, prompt, position, source, downloads } = await python.request(action, editor.text, ...fields);
  for (const [name, base64] of downloads) download(name, base64);
  if (started !== revision) return;
  isOpen ||= action === "open" || position !== null;
  views.print(lines);
  views.showPosition(position, execute);
  editor.markLine(position?.line ?? 0);
  $("prompt").textContent = prompt;
  if (source !== editor.text) editor.text = source;
}

function download(name, base64) {
  const href = URL.createObjectURL(new Blob([Uint8Array.from(atob(base64), (each) => each.charCodeAt(0))]));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

function execute(command) {
  views.print([[$("prompt").textContent + command, "typed"]]);
  return debug("command", command);
}

const typed = [];
let recalled = 0;

function onCommandKey(event) {
  const input = event.target;
  if (event.isComposing) return;
  if (event.key === "Enter") {
    execute(input.value);
    if (input.value) typed.push(input.value);
    recalled = typed.length;
  } else if (event.key === "ArrowUp") recalled = Math.max(0, recalled - 1);
  else if (event.key === "ArrowDown") recalled = Math.min(typed.length, recalled + 1);
  else return;
  event.preventDefault();
  input.value = typed[recalled] ?? "";
}

// ---------------------------------------------------------------- wiring
const [plain, patterns] = $("examples").querySelectorAll("optgroup");
for (const name of Object.keys(examples.sources)) {
  const label = name.replace(/^patterns\/\d+_|\.rwf$/g, "").replaceAll("_", " ");
  (name.startsWith("patterns/") ? patterns : plain).append(new Option(label, name));
}
for (const tab of document.querySelectorAll(".tabs button")) tab.onclick = () => views.selectTab(tab);
for (const move of document.querySelectorAll("[data-command]")) move.onclick = () => execute(move.dataset.command);
$("examples").onchange = ({ target }) => (location.hash = `example=${target.value}`);
$("timeline").onchange = ({ target }) => execute(`goto ${target.value === target.max ? "end" : target.value}`);
$("command").onkeydown = onCommandKey;
$("fit").onchange = ({ target }) => $("diagram").classList.toggle("fit", target.checked);
$("stop").onclick = stop;
$("again").onclick = () => {
  views.showAlert("");
  refresh();
};
$("share").onclick = share;
// After choosing an example, the focus is on that list.
addEventListener("keydown", (event) => {
  const isUndo = event.key === "z" && (event.ctrlKey || event.metaKey) && !event.shiftKey;
  if (!isUndo || event.defaultPrevented || event.target === $("command")) return;
  event.preventDefault();
  editor.undo();
});
addEventListener("hashchange", openAddress);
addEventListener("unhandledrejection", (event) => event.reason instanceof Stopped && event.preventDefault());
openAddress();
