"""The helpers of `test_contract.py` that other tests use too."""


def random_key(random):
    """Return one of a few thousand keys."""
    return bytes(random.choices(b"\0abcde\xff", k=random.randint(1, 4)))


def write_randomly(random, *disks, sync=False):
    """Write the same puts, deletions and range deletions to each disk."""
    sizes = random.choices((0, 9, 30, 400), k=random.choice((1, 8, 8, 40)))
    writes = [("put", random_key(random), random.randbytes(size)) for size in sizes]
    writes += [("delete", random_key(random)) for _ in range(4)]
    low, high = sorted((random_key(random), random_key(random)))
    if low < high and random.random() < 0.1:
        writes.append(("delete_range", low, high))
    random.shuffle(writes)
    for disk in disks:
        batch = disk.batch()
        for name, *arguments in writes:
            getattr(batch, name)(*arguments)
        disk.write(batch, sync=sync)
