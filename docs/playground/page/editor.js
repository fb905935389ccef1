// The editor. It knows nothing of the language: colours and diagnostics come from the compiler.
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { lintGutter, setDiagnostics } from "@codemirror/lint";
import { EditorState, StateEffect, StateField } from "@codemirror/state";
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

export class Editor {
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
      EditorView.updateListener.of((update) => update.docChanged && onEdit()),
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

  open(doc) {
    this.view.setState(EditorState.create({ doc, extensions: this.extensions }));
    this.view.scrollDOM.scrollTo(0, 0);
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
