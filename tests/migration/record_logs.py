"""Records random logs with the states that the machines of commit a8fbda7 make of them.

Run it in a checkout of that commit, with its Python: ``python -P record_logs.py logs.xz SEEDS``. The
commands come from that commit's own fuzzer. Some logs lower the bound of a history, to reach it.
"""

import lzma
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import msgpack

sys.path.insert(0, ".")

from raftoral.machines.management import Management

from raftoral.kv import MemoryKeyValue, Overlay
from raftoral.machines import commands
from raftoral.machines.execution import Execution
from raftoral.registry.definition import Definition, Interface
from raftoral.replay import history
from tests.machines.hostile import plausible, topology


def of_runs(chance, state, index):
    """Return a command for an execution group, also with the events that the fuzzer lacks."""
    if index == 1:
        return commands.OwnSlots(b"\xff" * 128).encode()
    data = plausible(chance, state)
    command = commands.decode(data)
    if isinstance(command, commands.Settle) and chance.random() < 0.2:
        more = chance.choice(
            [
                history.Retry("a", chance.randrange(9, 18), ["Broken", "why", {}], 5),
                history.Noted("now", "now", index * 20),
                history.Asked("a", 1),
                history.Logged("log", "text"),
                history.Opened("fan", 2),
                history.Closed("fan", [1, 0]),
            ]
        )
        data = replace(command, events=[history.encode(more), *command.events]).encode()
    return data


def of_group_0(chance, _state, index):
    """Return a command for group 0."""
    if index == 1:
        return commands.FormCluster("c", 3).encode()
    if chance.random() < 0.7:
        return topology(chance, index)
    kind, version = chance.choice(("rwf", "python")), chance.randrange(1, 9)
    meaning = f"m{chance.randrange(2)}"
    definition = Definition(kind, version, kind, meaning, "t", meaning, Interface().encode())
    return commands.DeployVersion(definition.encode()).encode()


def record(seed):
    """Return a log: each entry with its time and with what it wrote."""
    chance, state, at, entries = Random(seed), MemoryKeyValue(), 1_000, []
    is_zero = seed % 10 == 9
    machine, make = (Management(), of_group_0) if is_zero else (Execution(), of_runs)
    history.HISTORY_EVENTS_MAX = bound = 5 if seed % 3 == 2 else 20_000
    for index in range(1, 150 if is_zero else 500):
        at += chance.choice((0, 0, 20, 50, 50, 11_000 * (seed % 2)))
        command, draft = make(chance, state, index), Overlay(state)
        machine.apply(index, at, command, draft)
        entries.append([at, command, [*draft.writes.items()]])
        draft.copy_to(state)
    return {"management": is_zero, "events_max": bound, "entries": entries}


if __name__ == "__main__":
    logs = [record(seed) for seed in range(int(sys.argv[2]))]
    Path(sys.argv[1]).write_bytes(lzma.compress(msgpack.packb(logs)))
