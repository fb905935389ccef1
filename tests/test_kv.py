"""The ordered map and the transaction on top of it, against a plain dictionary."""

from __future__ import annotations

from random import Random

import pytest

from raftoral.kv import MemoryKeyValue, Overlay, prefix_end

Pairs = list[tuple[bytes, bytes]]


def expected(pairs: dict[bytes, bytes], prefix: bytes, start: bytes, *, reverse: bool) -> Pairs:
    """Return what a scan yields, the dumb way."""
    found = [
        (key, value)
        for key, value in sorted(pairs.items())
        if key.startswith(prefix) and (not start or (key <= start if reverse else key >= start))
    ]
    return found[::-1] if reverse else found


def some_key(chance: Random) -> bytes:
    """Return a short key; the alphabet has both ends of a byte."""
    return bytes(chance.choice(b"\x00ab\xfe\xff") for _ in range(chance.randrange(4)))


@pytest.mark.in_ci(5)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_a_map_agrees_with_a_dictionary(seed: int) -> None:
    """Any puts and deletes leave what a dictionary holds, scanned in any way."""
    chance = Random(seed)
    store, plain = MemoryKeyValue(), dict[bytes, bytes]()
    for step in range(200):
        key = some_key(chance)
        if chance.randrange(3):
            store.put(key, b"%d" % step)
            plain[key] = b"%d" % step
        else:
            store.delete(key)
            plain.pop(key, None)
        prefix, start = some_key(chance)[:2], some_key(chance)
        for reverse in (False, True):
            found = list(store.scan(prefix, start, reverse=reverse))
            assert found == expected(plain, prefix, start, reverse=reverse)
        assert store.get(key) == plain.get(key)
    assert store.items() == plain


@pytest.mark.in_ci(5)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_an_overlay_shows_its_writes_over_the_base(seed: int) -> None:
    """Reads through two overlays equal a dictionary that took every write at once."""
    chance = Random(seed)
    base = MemoryKeyValue({some_key(chance): b"base" for _ in range(20)})
    plain = base.items()
    before = base.items()
    lower = Overlay(base)
    upper = Overlay(lower)
    for step in range(200):
        key = some_key(chance)
        if chance.randrange(3):
            upper.put(key, b"%d" % step)
            plain[key] = b"%d" % step
        else:
            upper.delete(key)
            plain.pop(key, None)
        if chance.randrange(10) == 0:
            lower.absorb(upper)
            assert upper.writes == {}
        prefix, start = some_key(chance)[:2], some_key(chance)
        for reverse in (False, True):
            found = list(upper.scan(prefix, start, reverse=reverse))
            assert found == expected(plain, prefix, start, reverse=reverse)
        assert upper.get(key) == plain.get(key)
    lower.absorb(upper)
    assert base.items() == before
    for key, value in lower.writes.items():
        if value is None:
            base.delete(key)
        else:
            base.put(key, value)
    assert base.items() == plain


def test_cleared_writes_are_gone() -> None:
    """After `clear` an overlay shows its base alone."""
    overlay = Overlay(MemoryKeyValue({b"a": b"1"}))
    overlay.put(b"b", b"2")
    overlay.delete(b"a")
    overlay.clear()
    assert list(overlay.scan(b"")) == [(b"a", b"1")]
    assert overlay.get(b"b") is None


def test_a_range_excludes_its_end() -> None:
    """`between` takes low and leaves high out; None means to the end."""
    store = MemoryKeyValue({bytes([n]): b"" for n in range(5)})
    assert [key[0] for key, _ in store.between(b"\x01", b"\x03")] == [1, 2]
    assert [key[0] for key, _ in store.between(b"\x01", None, reverse=True)] == [4, 3, 2, 1]
    assert list(store.between(b"\x03", b"\x01")) == []


@pytest.mark.parametrize(
    ("prefix", "end"),
    [(b"a", b"b"), (b"a\xff", b"b"), (b"\x00", b"\x01"), (b"\xff\xff", None), (b"", None)],
)
def test_the_end_of_a_prefix_is_the_next_key_that_lacks_it(
    prefix: bytes, end: bytes | None
) -> None:
    """The end is the smallest key behind the prefix's; a prefix of 0xff alone has none."""
    assert prefix_end(prefix) == end


def test_a_scan_goes_on_after_its_writes_were_handed_over() -> None:
    """A list gives the loop its turn, and the loop writes to the disk."""
    overlay = Overlay(MemoryKeyValue())
    overlay.put(b"a", b"1")
    overlay.put(b"b", b"2")
    scan = overlay.scan(b"")
    next(scan)
    overlay.clear()
    assert [*scan] == [(b"b", b"2")]


@pytest.mark.parametrize("seed", range(5))
def test_a_queue_in_overlays_agrees_with_a_dictionary(seed: int) -> None:
    """Scans that start after earlier deletions miss no key, also not one that is put among them later."""
    chance = Random(seed)
    base = MemoryKeyValue({b"q/%03d" % each: b"base" for each in range(0, 600, 2)})
    plain, lower = base.items(), Overlay(base)
    upper = Overlay(lower)
    for _ in range(700):
        prefix = chance.choice([b"q/", b"q/", b"q/0", b"q/1", b""])
        start = chance.choice([b"", b"", b"q/%03d" % chance.randrange(600)])
        pairs = expected(plain, prefix, start, reverse=False)
        assert [*upper.scan(prefix, start)] == pairs
        for key, _ in pairs[chance.randrange(10) == 0 :][: chance.choice([1, 1, 1, 12])]:
            upper.delete(key)
            del plain[key]
        for _ in range(chance.choice([0, 0, 1, 6])):
            key = b"q/%03d" % chance.randrange(600)
            upper.put(key, b"new")
            plain[key] = b"new"
        if (move := chance.randrange(30)) == 0:
            lower.absorb(upper)
        elif move == 1:
            upper.copy_to(lower)
            upper.clear()


class Counting(MemoryKeyValue):
    """Counts the pairs that scans take."""

    taken = 0

    def scan(self, prefix: bytes, start: bytes = b"", *, reverse: bool = False):
        """Scan and count."""
        for pair in super().scan(prefix, start, reverse=reverse):
            self.taken += 1
            yield pair


@pytest.mark.parametrize("per_transaction", [1, 30, 1_000])
def test_taking_the_first_key_does_not_pass_all_earlier_deletions(per_transaction: int) -> None:
    """Emptying a queue from its head reads each stored pair a few times, in one transaction or in many."""
    base = Counting({b"q/%04d" % each: b"" for each in range(1_000)})
    staged = Overlay(base)
    txn = Overlay(staged)
    for number in range(1_000):
        key, _ = next(txn.scan(b"q/"))
        assert key == b"q/%04d" % number
        txn.delete(key)
        if (number + 1) % per_transaction == 0:
            staged.absorb(txn)
    assert base.taken < 20 * 1_000
