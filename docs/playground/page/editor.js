// The editor. It knows nothing of the language: colours and diagnostics come from the compiler.
import { defaultKeymap, history, historyKeymap, isolateHistory, undo } from "@codemirror/commands";
import { lintGutter, setDiagnostics } from "@codemirror/lint";
import { Annotation, EditorState, StateEffect, StateField } from "@codemirror/state";
import { Decoration, EditorView, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";

/** Returns decorations that move with edits until an effect replaces them. */
function decorationLayer() {
  const effect = StateEffect.define();
  const field = StateField.define({
    create: () => Decoration.none,
    update: (old, change) => change.effects.find((each) => each.is(effect))?.value ?? old.map(change.changes),
    provide: (self) => EditorView.decorations.from(self),
  });
  return { field, replace: (ranges) => effect.of(Decoration.set(ranges, true)) };
}

const colours = decorationLayer();
const currentLine = decorationLayer();

/** Marks the change that opens another source. It can be undone, but is no edit. */
const opening = Annotation.define();

/** Gives a `}` that is typed at the start of a line the indentation of the line with its `{`. */
function closeBlock(view, from, to, text) {
  const { doc } = view.state, line = doc.lineAt(from);
  if (text !== "}" || doc.sliceString(line.from, from).trim()) return false;
  const open = [];
  for (const token of doc.sliceString(0, from).matchAll(/"(?:\\.|[^"\\\n])*"|#.*|[{}]/g)) {
    if (token[0] === "{") open.push(token.index);
    else if (token[0] === "}") open.pop();
  }
  if (!open.length) return false;
  const insert = `${doc.lineAt(open.at(-1)).text.match(/^\s*/)[0]}}`;
  view.dispatch({ changes: { from: line.from, to, insert }, selection: { anchor: line.from + insert.length }, userEvent: "input.type" });
  return true;
}

export class Editor {
  #hasSource = false;

  constructor(parent, onEdit) {
    this.extensions = [
      lineNumbers(),
      lintGutter(),
      highlightSpecialChars(),
      history(),
      keymap.of([...defaultKeymap, ...historyKeymap]),
      colours.field,
      currentLine.field,
      EditorView.contentAttributes.of({ "aria-label": "Workflow source" }),
      EditorView.inputHandler.of(closeBlock),
      EditorView.updateListener.of(({ transactions }) => transactions.some((each) => each.docChanged && !each.annotation(opening)) && onEdit()),
    ];
    this.view = new EditorView({ parent });
  }

  get text() {
    return this.view.state.doc.toString();
  }

  /** Replaces the text as an edit that can be undone. */
  set text(insert) {
    this.view.dispatch({ changes: { from: 0, to: this.view.state.doc.length, insert } });
  }

  /** Shows another source. An undo brings back the one before it. */
  open(doc) {
    const { view } = this;
    if (this.#hasSource) {
      view.dispatch(setDiagnostics(view.state, []), {
        changes: { from: 0, to: view.state.doc.length, insert: doc },
        selection: { anchor: 0 },
        effects: colours.replace([]),
        annotations: [opening.of(true), isolateHistory.of("full")],
      });
    } else view.setState(EditorState.create({ doc, extensions: this.extensions }));
    this.#hasSource = true;
    view.scrollDOM.scrollTo(0, 0);
  }

  undo() {
    undo(this.view);
  }

  annotate({ tokens, diagnostics }) {
    const marks = tokens.map(([from, to, kinds]) =>
      Decoration.mark({ class: kinds.map((kind) => `t-${kind}`).join(" ") }).range(from, to),
    );
    this.view.dispatch(setDiagnostics(this.view.state, diagnostics), { effects: colours.replace(marks) });
  }

  /** Marks a line, or none for 0. It scrolls only the editor, and not while the user types there. */
  markLine(number) {
    const { view } = this;
    const line = number > 0 && number <= view.state.doc.lines ? view.state.doc.line(number) : null;
    const marks = line ? [Decoration.line({ class: "current-line" }).range(line.from)] : [];
    view.dispatch({ effects: currentLine.replace(marks) });
    if (!line || view.hasFocus) return;
    const { top } = view.lineBlockAt(line.from);
    const { scrollTop, clientHeight } = view.scrollDOM;
    if (top < scrollTop || top > scrollTop + clientHeight - 60) view.scrollDOM.scrollTop = top - clientHeight / 2;
  }

  lineAt(offset) {
    return this.view.state.doc.lineAt(offset).number;
  }

  select(from, to) {
    const { length } = this.view.state.doc;
    this.view.dispatch({ selection: { anchor: Math.min(from, length), head: Math.min(to, length) }, scrollIntoView: true });
    this.view.focus();
  }
}
