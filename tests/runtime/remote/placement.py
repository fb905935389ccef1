"""The helpers of `test_placement.py` that other tests use too."""

from raftoral import Compute, Flow, Parallel, activity, durable

WRITE_AND_READ = """
activity write() -> string timeout 10s idempotent
activity read() -> string timeout 10s idempotent
workflow both version 1 () -> string {
  compute written = write()
  compute found = read()
  return written + found
}
"""


def on_disk(where):
    """Return two activities that share a file of their process."""
    disk = {}

    async def write() -> str:
        disk["file"] = where
        return where

    async def read() -> str:
        return disk["file"]

    return activity("write")(write), activity("read")(read)


@activity("imported", remote=True)
async def imported() -> str:
    """Stand for a function that only workers can run."""
    raise AssertionError


@durable
def importing() -> Flow[str]:
    """Call a function that its node does not register."""
    return (yield from Compute("s", imported))


@durable
def beside() -> Flow[object]:
    """Call two activities at once."""
    return (yield from Parallel("both", Compute("absent", "absent"), Compute("work", "work")))
