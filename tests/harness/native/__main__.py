"""Runs the C module under AddressSanitizer and UBSan. It needs GCC.

``python -m tests.harness.native test [ARGUMENTS]`` runs the tests of values, and ``fuzz MINUTES`` fuzzes the reader.
"""

import ctypes
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from tests.harness.native import compile_module, load_module

SANITIZERS = ("-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
BUILT = "SANITIZED_MODULE"


def restart_with_sanitizers(mode):
    """Build the module, and replace this process by one that has the sanitizers' library."""
    folder, flags = Path("build", f"native-{mode}").absolute(), [*SANITIZERS]
    if mode == "fuzz":
        folder.mkdir(parents=True, exist_ok=True)
        source, counter = Path(__file__).with_name("coverage.c"), folder / "coverage.o"
        subprocess.run(["gcc", "-O2", "-fPIC", "-c", source, "-o", counter], check=True)
        flags += ["-fsanitize-coverage=trace-pc", counter]
    variables = {
        BUILT: str(compile_module(folder, *flags)),
        "LD_PRELOAD": " ".join(
            subprocess.check_output(["gcc", f"-print-file-name={name}"], text=True).strip()
            for name in ("libasan.so", "libstdc++.so")
        ),
        "ASAN_OPTIONS": "detect_leaks=0",  # CPython frees little at its exit.
        "PYTHONMALLOC": "malloc",
    }
    os.execve(sys.executable, sys.orig_argv, os.environ | variables)


def mutated(random, data, other):
    """Return ``data`` after a few random edits, some of which take bytes from ``other``."""
    data = bytearray(data)
    for _ in range(random.choice([1, 1, 2, 4])):
        at, start = random.randrange(len(data) + 1), random.randrange(len(other) + 1)
        edits = [
            (1, random.randbytes(1)),
            (1, bytes([random.randrange(0xC0, 0xE0)])),
            (random.randrange(9), random.choice([b"\0", b"\xff", b"\x91"]) * random.randrange(70)),
            (random.randrange(40), other[start : start + random.randrange(40)]),
            (len(data), other[start:] if random.random() < 0.5 else b""),
        ]
        length, new = random.choice(edits)
        data[at : at + length] = new
    return bytes(data[:8192])


def fuzz(module, minutes):
    """Mutate the inputs that have reached new edges. A sanitizer ends the process at the first fault."""
    from raftoral.convert import fast
    from raftoral.convert.fast import readers, self_check
    from tests.harness.bench.ten import shapes
    from tests.values.random_values import AWKWARD, RandomValues

    cases = [(each, type(each)) for each in (shapes.ORDER, shapes.CLAIM, shapes.CHAT)]
    cases += [*RandomValues(0).cases(40), *((each, Any) for each in AWKWARD)]
    packed = [(fast.pack_untyped(value), kind) for value, kind in cases]
    corpus = [(data, readers._root_reader(kind)[2].plan) for data, kind in packed if data]
    new_features, random = ctypes.CDLL(module.__file__).new_features, Random()
    features = inputs = 0
    until = time.process_time() + 60 * minutes
    while time.process_time() < until:
        (data, plan), (other, other_plan) = random.choices(corpus, k=2)
        data, plan = mutated(random, data, other), other_plan if inputs % 10 == 0 else plan
        with suppress(Exception):
            module.read(plan, data, 0, self_check.leave_gap if inputs % 4 else readers._read_part)
        inputs += 1
        if found := new_features():
            features += found
            corpus.append((data, plan))
    print(f"no fault in {inputs:,} inputs; {len(corpus):,} kept for {features:,} features")


def main(mode, *arguments):
    """Return the exit code."""
    if BUILT not in os.environ:
        restart_with_sanitizers(mode)
    module = sys.modules["raftoral.convert.fast._native"] = load_module(os.environ[BUILT])
    if mode == "fuzz":
        return fuzz(module, float(*arguments))
    import pytest

    del (
        os.environ["LD_PRELOAD"],
        os.environ["PYTHONMALLOC"],
    )  # Other processes have the usual build.
    return pytest.main(
        ["-q", "--capture=sys", "-m", "not release", *(arguments or ["tests/values"])]
    )


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
