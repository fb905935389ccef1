"""A command in pieces applies whole or not at all."""

from random import Random

import pytest

from raftoral.codec import pack
from raftoral.formats import NEWEST
from raftoral.machines import commands, keyspace
from raftoral.machines.records import pieces, runs
from tests.machines.group import Group


def split(run_id, node, upload):
    data = commands.StartRun(run_id, "w", 1, "m", pack({"x": run_id * 20}), 0).encode()
    parts = [data[start : start + 25] for start in range(0, len(data), 25)]
    return [
        commands.Piece(node, upload, number, part, number == len(parts) - 1)
        for number, part in enumerate(parts)
    ]


def stored(group):
    return [*group.state.scan(keyspace.PIECES), *group.state.scan(keyspace.UPLOADS)]


@pytest.mark.in_ci(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_lost_repeated_and_reordered_pieces_start_a_whole_run_or_none(seed):
    """Two nodes send at once. What they abandon expires."""
    random, group, started = Random(seed), Group(cluster_format=NEWEST), set()
    for upload in range(1, 30):
        names = {node: f"r{node}-{upload}" for node in (1, 2)}
        sent = [
            (piece.number + random.choices((0, 1.5, 9), (20, 1, 1))[0] + random.random() / 3, piece)
            for node, name in names.items()
            for piece in split(name, node, upload)
            for _ in range(random.choices((1, 0, 2), (20, 1, 4))[0])
        ]
        for _, piece in sorted(sent, key=lambda each: each[0]):
            if group.apply(piece)[0] == "ok" and piece.is_last:
                started.add(names[piece.node])
        for name in names.values():
            assert (runs.find(group.state, name) is not None) == (name in started)
    assert 10 < len(started) < 58
    assert all(group.history(name)[0].input == {"x": name * 20} for name in started)
    group.apply(split("abandoned", 1, 99)[0])
    assert stored(group)
    for _ in range(11):
        group.now += pieces.KEEP_MS // 10
        group.apply(commands.Forget(10))
    assert not stored(group)


def test_a_piece_cannot_complete_another_piece_or_hide_in_a_batch():
    """So nesting stays bounded."""
    group, inner = Group(cluster_format=NEWEST), split("r", 1, 1)[0].encode()
    group.apply(commands.Piece(2, 1, 0, inner[:5]))
    assert group.apply(commands.Piece(2, 1, 1, inner[5:], True))[0] == "refused"
    assert group.apply(commands.Many([inner]))[1][0][0] == "refused"
    assert not stored(group)
