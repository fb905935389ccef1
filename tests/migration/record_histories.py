"""Records histories of `sagas`, in random orders and with cancellations, as commit a8fbda7 ran them.

Run it in a checkout of that commit, with its Python: ``python record_histories.py histories.xz``.
"""

import lzma
import sys
from pathlib import Path
from random import Random

import msgpack
from sagas import FLOWS

sys.path.insert(0, ".")

from tests.replay.forest import grown

histories = {
    name: [
        grown(flow, Random(seed), n=seed % 4, cancel=0.1 * (seed // 4 % 2)) for seed in range(64)
    ]
    for name, flow in FLOWS.items()
}
Path(sys.argv[1]).write_bytes(lzma.compress(msgpack.packb(histories)))
