"""A pretty printer based on Wadler's document algebra, independent of the `.rwf` syntax.

A document is text, a possible line break, an indented part, or a group, which is printed flat if it fits and with
line breaks otherwise. Comments are attached to tokens: a trailing comment is deferred to the end of the line, and
a comment on its own line is printed before its token.

Source: P. Wadler, "A prettier printer", 2003. The loop over a stack of commands, which avoids recursion, is from
C. Lindig, "Strictly pretty", 2000.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, TypeAlias

INDENT: Final = 2


@dataclass(slots=True, eq=False)
class Comment:
    """A comment. ``blank`` is true if a blank line precedes it."""

    text: str
    blank: bool


@dataclass(slots=True, eq=False)
class Tok:
    """A token with its comments: ``lead`` on the lines before it, and ``trail`` after it on the same line.

    ``blank`` is true if a blank line directly precedes the token, after any leading comments.
    """

    text: str
    kind: str
    lead: list[Comment] = field(default_factory=list)
    trail: list[str] = field(default_factory=list)
    blank: bool = False


@dataclass(slots=True, eq=False)
class Cat:
    """A concatenation of parts."""

    parts: list[Doc]


@dataclass(slots=True, eq=False)
class Indent:
    """A part whose lines are indented one more level."""

    part: Doc


@dataclass(slots=True, eq=False)
class Group:
    """A part that is printed on one line if it fits, unless ``broken`` is set."""

    part: Doc
    broken: bool = False


@dataclass(frozen=True, slots=True)
class Line:
    """A line break if the enclosing group is broken, and the text ``flat`` otherwise.

    ``blank`` adds a blank line to the break.
    """

    flat: str = " "
    blank: bool = False


@dataclass(frozen=True, slots=True)
class Hard:
    """An unconditional line break. ``blank`` adds a blank line."""

    blank: bool = False


@dataclass(frozen=True, slots=True)
class Broken:
    """Text that is printed only if the enclosing group is broken, such as a trailing comma."""

    text: str


@dataclass(frozen=True, slots=True)
class Trail:
    """Comments that are deferred to the end of the line."""

    texts: tuple[str, ...]


Doc: TypeAlias = "str | Tok | Cat | Indent | Group | Line | Hard | Broken | Comment | Trail"


class Printer:
    """Prints one document. Afterwards, ``tokens`` and ``comments`` list what was printed."""

    def __init__(self, width: int) -> None:
        self._width = width
        self._lines: list[str] = []
        self._line = ""
        # Comments deferred to the end of the current line.
        self._deferred: list[str] = []
        self.tokens: list[Tok] = []
        self.comments: list[str] = []

    def print(self, doc: Doc) -> str:
        """Return the document as text that ends in a single newline."""
        # A stack of (indentation, whether the enclosing group is broken over several lines, document).
        todo: list[tuple[int, bool, Doc]] = [(0, True, doc)]
        while todo:
            depth, broken, item = todo.pop()
            match item:
                case str():
                    self._write(item, depth)
                case Tok():
                    self._token(item, depth)
                case Comment():
                    self.comments.append(item.text)
                    self._line += item.text
                case Cat(parts):
                    todo.extend((depth, broken, part) for part in reversed(parts))
                case Indent(part):
                    todo.append((depth + INDENT, broken, part))
                case Group(part, always):
                    flat = not always and self._fits(part, todo)
                    todo.append((depth, not flat, part))
                case Line(text, blank):
                    if broken:
                        self._end_line(depth, blank=blank)
                    else:
                        self._write(text, depth)
                case Hard(blank):
                    self._end_line(depth, blank=blank)
                case Broken(text):
                    if broken:
                        self._write(text, depth)
                case Trail(texts):
                    self._deferred += texts
        self._end_line(0)
        return "\n".join(self._lines).strip("\n") + "\n"

    def _token(self, token: Tok, depth: int) -> None:
        """Print a token. Its leading comments each get a line of their own above it."""
        for comment in token.lead:
            if self._line.strip():
                self._end_line(depth + INDENT)
            self.comments.append(comment.text)
            self._line += comment.text
            self._end_line(len(self._line) - len(self._line.lstrip()))
        self.tokens.append(token)
        self._write(token.text, depth)
        self._deferred += token.trail

    def _write(self, text: str, depth: int) -> None:
        """Append text to the current line. It contains newlines only if it is a multi-line string."""
        # Only a comma may be printed between a token and its trailing comment. Anything else starts a new line, which
        # is indented as a continuation, unless it follows a `}`, as an `else` does.
        if self._deferred and text.strip() and text != ",":
            self._end_line(depth if self._line.rstrip().endswith("}") else depth + INDENT)
            text = text.lstrip()
        if "\n" in text:
            *whole, text = (self._line + text).split("\n")
            self._lines += whole
            self._line = ""
        self._line += text

    def _end_line(self, depth: int, *, blank: bool = False) -> None:
        """Finish the current line with its deferred comments, and start one that is indented by ``depth``."""
        margin = " " * (len(self._line) - len(self._line.lstrip()))
        for number, comment in enumerate(self._deferred):
            self.comments.append(comment)
            # The first comment goes after the code, and any others on lines below it.
            if number == 0:
                self._line = f"{self._line.rstrip()}  {comment}"
            else:
                self._lines.append(self._line.rstrip())
                self._line = margin + comment
        self._deferred.clear()
        self._lines.append(self._line.rstrip())
        if blank and self._lines[-1] != "":
            self._lines.append("")
        self._line = " " * depth

    def _fits(self, part: Doc, rest: list[tuple[int, bool, Doc]]) -> bool:  # complexipy: ignore
        """Return whether ``part`` fits on the line when flat, with what follows up to the next line break.

        ``rest`` is the stack of `print`, whose top is what follows. It is read, and not changed.
        """
        # The columns that are still free, and the number of entries of ``rest`` that are not yet measured.
        left = self._width - len(self._line)
        following = len(rest)
        todo: list[tuple[bool, Doc]] = [(False, part)]
        in_part = True
        while left >= 0:
            if not todo:
                if following == 0:
                    return True
                following -= 1
                _, is_broken, next_doc = rest[following]
                todo.append((is_broken, next_doc))
                in_part = False
            broken, item = todo.pop()
            match item:
                case Cat(parts):
                    todo.extend((broken, p) for p in reversed(parts))
                case Indent(inner):
                    todo.append((broken, inner))
                case Group(inner, always):
                    if in_part and always:
                        return False
                    todo.append((broken or always, inner))
                # These force a line break. Inside `part`, that rules out the flat form; after it, the line ends in
                # time.
                case Hard() | Comment() | Trail():
                    return not in_part
                case Line(flat):
                    if broken:
                        return True
                    left -= len(flat)
                case str(text) | Tok(text):
                    if "\n" in text:
                        return text.index("\n") <= left
                    # A comment before or after a token forces a line break too.
                    if isinstance(item, Tok) and item.lead:
                        return not in_part
                    left -= len(text)
                    if isinstance(item, Tok) and item.trail:
                        return left >= 0 and not in_part
                case Broken(text):
                    left -= len(text) if broken else 0
        return False
