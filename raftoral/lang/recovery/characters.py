"""Diagnoses characters that cannot start a token, including Unicode look-alikes.

Code that is pasted from a document may have an en dash in place of `-`. The two look alike, so the error must name the
character, and the one that was probably meant.
"""

from __future__ import annotations

import unicodedata
from typing import Final


def describe_bad_character(character: str) -> tuple[str, str]:
    """Return the message and label for a character that cannot start a token."""
    message = f"unexpected character {character!r}"
    if character.isascii():
        return message, "no token starts with it"
    name = unicodedata.name(character, "unnamed character")
    intended = next((plain for plain, others in _LOOK_ALIKES.items() if character in others), "")
    # NFKC maps variants, such as full-width letters and special spaces, to their plain forms.
    intended = intended or unicodedata.normalize("NFKC", character)
    message = f"{message}: U+{ord(character):04X} {name}"
    if not intended.strip():
        return message, "it looks like a space, but is a different character"
    if intended.isascii():
        return message, f"it looks like `{intended}`, but is a different character"
    return message, "names may contain only ASCII letters, digits and `_`"


_LOOK_ALIKES: Final = {
    "a": "аα", "c": "с", "d": "ԁ", "e": "е", "h": "һ", "i": "і", "j": "ј", "o": "оο", "p": "рρ",
    "s": "ѕ", "u": "υ", "v": "ν", "x": "х", "y": "у", "A": "АΑ", "B": "ВΒ", "C": "С", "E": "ЕΕ",
    "H": "НΗ", "I": "ІΙ", "J": "Ј", "K": "КΚ", "M": "МΜ", "N": "Ν", "O": "ОΟ", "P": "РΡ", "S": "Ѕ",
    "T": "ТΤ", "X": "ХΧ", "Y": "Υ", "Z": "Ζ", "-": "–—−‐‑", '"': "“”„«»", "'": "‘’′", "*": "×",
    "/": "÷", "!=": "≠", "<=": "≤", ">=": "≥", "->": "→",
}  # fmt: skip
"""Unicode characters that are easily typed or pasted in place of the ASCII key."""
