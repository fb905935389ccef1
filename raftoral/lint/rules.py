"""The names that a workflow may or may not use, and what to use instead.

A workflow's code runs again in each replay, and must get the same values. So ``time.time`` is refused, and ``json``
is allowed. The lint looks for these names in the source, and the *guard* refuses them while workflow code runs.

The tables hold dotted names, never objects. A name in neither `_FORBIDDEN` nor `_ALLOWED` belongs to an external
module that has not been vetted, and gets the rule `UNKNOWN`.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Rule(NamedTuple):
    """Why a name is refused: the lint code, what the name does, and what to write instead."""

    code: str
    does: str
    help: str


CLOCK: Final = Rule(
    "RPY10",
    "reads the clock",
    "read the time with an effect, which records it: `now = yield from Now()`",
)
PAUSE: Final = Rule("RPY10", "sleeps in real time", 'wait with `yield from Sleep("10s")`')
RANDOMNESS: Final = Rule(
    "RPY11",
    "is random",
    "draw the number with an effect, which records it: `n = yield from Random(100)`; "
    "if you need many, seed a generator with it: "
    "`rng = random.Random(n)  # raftoral: allow RPY11 because its seed is recorded`",
)
UUID: Final = Rule(
    "RPY11",
    "returns a different id each time",
    "create it with an effect, which records it: `id = yield from Uuid()`",
)
IO: Final = Rule(
    "RPY12",
    "performs I/O",
    'do it in an activity: `yield from Compute("key", function, ...)`',
)
ENVIRONMENT: Final = Rule(
    "RPY12",
    "depends on the process that runs it",
    "pass it in the run's input, or read it in an `@activity` of your own: "
    '`yield from Compute("key", function, ...)`',
)
DJANGO: Final = Rule(
    "RPY12",
    "is part of Django, so it may depend on the settings, the active language or time zone, the clock, or I/O",
    'call it in an activity: `yield from Compute("key", function, ...)`; if it is a pure function, '
    "allow it at its import: `# raftoral: allow RPY12 because ...`",
)
OUTPUT: Final = Rule(
    "RPY12",
    "writes its output again on every replay and every node",
    "use `logging`, which a replay mutes, or `yield from Log(text)`",
)
PRINT: Final = Rule(
    "RPY12",
    "writes its output again on every replay",
    "`yield from Log(text)` writes a line once, and a replay mutes `logging`",
)
"""The only rule that is a warning: the call changes nothing in the run."""
INPUT: Final = Rule(
    "RPY12",
    "waits for input from a terminal",
    'wait for a signal: `answer = yield from ReceiveSignal("answer", str)`',
)
EXIT: Final = Rule(
    "RPY12",
    "would exit the process instead of ending the run",
    'return from the workflow, or fail it: `raise WorkflowFailed("Name", "why")`',
)
THREADS: Final = Rule(
    "RPY13",
    "runs code concurrently, in an order that replay cannot reproduce",
    "run steps concurrently with `Parallel`, `Race` or `ForEach`",
)
UNKNOWN: Final = Rule(
    "RPY14",
    "is outside your project and is not known to be deterministic",
    'call it in an activity: `yield from Compute("key", function, ...)`; if it is a pure function, '
    "allow it at its import: `# raftoral: allow RPY14 because ...`",
)
ZONES: Final = Rule(
    "RPY14",
    "uses time zone data, which differs between nodes",
    'work with UTC, and convert to local time in an activity: `yield from Compute("key", ...)`',
)
DYNAMIC: Final = Rule(
    "RPY14",
    "runs code that cannot be checked statically",
    "call a function by its name, or do it in an activity",
)
ADDRESS: Final = Rule(
    "RPY19",
    "returns a different number in each process",
    "compare by a key of your own, or use `hashlib` for a stable digest",
)

_FORBIDDEN: Final[dict[str, Rule]] = {
    **dict.fromkeys(
        (
            "time",
            "datetime.datetime.now",
            "datetime.datetime.utcnow",
            "datetime.datetime.today",
            "datetime.date.today",
        ),
        CLOCK,
    ),
    "time.sleep": PAUSE,
    "asyncio.sleep": PAUSE,
    **dict.fromkeys(("random", "secrets", "os.urandom", "os.getrandom"), RANDOMNESS),
    **dict.fromkeys(("statistics.kde_random", "statistics.NormalDist.samples"), RANDOMNESS),
    "uuid": UUID,
    **dict.fromkeys(
        (
            *("os", "io", "pathlib", "shutil", "tempfile", "glob", "fileinput", "mmap", "fcntl"),
            *("subprocess", "pty", "tty", "termios", "socket", "socketserver", "ssl", "select"),
            *("http", "urllib.request", "urllib.robotparser", "xmlrpc", "ftplib", "smtplib"),
            *("imaplib", "poplib", "sqlite3", "dbm", "shelve", "webbrowser", "zipfile", "tarfile"),
            *("requests", "httpx", "aiohttp", "urllib3", "websockets", "grpc", "paramiko"),
            *("boto3", "botocore", "psycopg", "psycopg2", "asyncpg", "pymysql", "sqlalchemy"),
            *("redis", "pymongo", "kafka", "pika"),
        ),
        IO,
    ),
    **dict.fromkeys(
        (
            *("os.environ", "os.environb", "os.getenv", "os.getpid", "os.getcwd", "os.cpu_count"),
            *("sys", "platform", "getpass", "locale", "gettext", "resource", "site", "sysconfig"),
        ),
        ENVIRONMENT,
    ),
    **dict.fromkeys(("syslog", "pprint.pprint", "sys.stdout", "sys.stderr"), OUTPUT),
    **dict.fromkeys(("logging.basicConfig", "logging.config", "logging.disable"), ENVIRONMENT),
    **dict.fromkeys(("logging.FileHandler", "logging.handlers", "logging.shutdown"), IO),
    **dict.fromkeys(("getpass.getpass", "sys.stdin"), INPUT),
    **dict.fromkeys(("sys.exit", "os._exit", "os.abort"), EXIT),
    **dict.fromkeys(
        (
            *("threading", "asyncio", "concurrent", "multiprocessing", "queue", "sched", "signal"),
            *("selectors", "_thread", "trio", "anyio", "gevent", "curio"),
        ),
        THREADS,
    ),
    "django": DJANGO,
    "django.db": IO,
    "zoneinfo": ZONES,
    **dict.fromkeys(("importlib", "ctypes"), DYNAMIC),
}

_ALLOWED: Final = frozenset(
    {
        # The standard library's pure parts.
        *("abc", "array", "base64", "binascii", "bisect", "builtins", "calendar", "cmath"),
        *("collections", "colorsys", "contextlib", "copy", "csv", "dataclasses", "datetime"),
        *("decimal", "difflib", "enum", "fractions", "functools", "graphlib", "hashlib", "heapq"),
        *("hmac", "html", "ipaddress", "itertools", "json", "keyword", "math", "numbers"),
        *("operator", "pprint", "re", "reprlib", "statistics", "string", "struct", "textwrap"),
        *("types", "typing", "unicodedata", "urllib.parse", "zlib", "__future__"),
        # New versions of Python add random functions to `uuid`, so its pure names are listed.
        *("uuid.UUID", "uuid.SafeUUID", "uuid.uuid3", "uuid.uuid5", "uuid.NIL", "uuid.MAX"),
        *("uuid.NAMESPACE_DNS", "uuid.NAMESPACE_OID", "uuid.NAMESPACE_URL", "uuid.NAMESPACE_X500"),
        *("uuid.RESERVED_FUTURE", "uuid.RESERVED_MICROSOFT", "uuid.RESERVED_NCS", "uuid.RFC_4122"),
        # The harmless names of refused modules: paths that touch no disk, constants, plain types, and exceptions, by
        # which a workflow catches the failures of its activities.
        *("pathlib.PurePath", "pathlib.PurePosixPath", "pathlib.PureWindowsPath"),
        *("os.PathLike", "os.fspath", "os.sep", "os.path.basename", "os.path.dirname"),
        *("os.path.join", "os.path.normpath", "os.path.split", "os.path.splitext"),
        *("asyncio.CancelledError", "asyncio.TimeoutError", "concurrent.futures.TimeoutError"),
        *("subprocess.CalledProcessError", "subprocess.TimeoutExpired", "socket.timeout"),
        *("http.HTTPStatus", "http.HTTPMethod", "sys.maxsize", "sys.intern"),
        *("time.struct_time", "sqlite3.Error", "sqlite3.IntegrityError"),
        "logging",  # A replay mutes it.
        # Libraries that define data types, and Raftoral itself.
        *("attr", "attrs", "msgspec", "pydantic", "typing_extensions", "raftoral"),
    }
)

_BUILTINS: Final[dict[str, Rule]] = {
    "open": IO,
    "input": INPUT,
    "print": PRINT,
    "exit": EXIT,
    "quit": EXIT,
    "id": ADDRESS,
    "hash": ADDRESS,
    "eval": DYNAMIC,
    "exec": DYNAMIC,
    "compile": DYNAMIC,
    "globals": DYNAMIC,
    "__import__": DYNAMIC,
}

GUARDED_BUILTINS: Final = ("open", "input", "id", "hash")
"""The builtins that the guard also refuses at run time."""

PATH: Final = "pathlib.Path"
PATH_IO: Final = frozenset(
    {
        *("absolute", "chmod", "copy", "copy_into", "cwd", "exists", "expanduser", "glob", "group"),
        *("hardlink_to", "home", "info", "is_block_device", "is_char_device", "is_dir", "is_fifo"),
        *("is_file", "is_junction", "is_mount", "is_socket", "is_symlink", "iterdir", "lchmod"),
        *(
            "link_to",
            "lstat",
            "mkdir",
            "move",
            "move_into",
            "open",
            "owner",
            "read_bytes",
            "read_text",
        ),
        *("readlink", "rename", "replace", "resolve", "rglob", "rmdir", "samefile", "stat"),
        *("symlink_to", "touch", "unlink", "walk", "write_bytes", "write_text"),
    }
)
"""The attributes that a `Path` has beyond a `PurePath`. Unlike its constructor, they depend on the machine."""

TYPES: Final = frozenset({PATH, "zoneinfo.ZoneInfo"})
"""Refused classes that a workflow may name as the type of a value: ``ReceiveSignal("file", Path)``."""

NEEDS_ZONE: Final = frozenset({"datetime.datetime.fromtimestamp"})
"""Functions that use the machine's time zone unless a second argument specifies one."""


def rule_of(dotted: str) -> Rule | None:
    """Return the rule that refuses a name such as ``time.time``, or None if it is allowed.

    The longest matching prefix of the name decides.
    """
    if dotted == "uuid":
        # The bare module is allowed, since a harmless use such as `uuid.UUID("...")` must name it too.
        return None
    name = dotted
    while name:
        if name in _ALLOWED:
            return None
        rule = _FORBIDDEN.get(name)
        if rule is not None:
            return rule
        name = name.rpartition(".")[0]
    return UNKNOWN


def rule_of_builtin(name: str) -> Rule | None:
    """Return the rule that refuses a builtin function, or None if it is allowed."""
    return _BUILTINS.get(name)


_PARENT_MODULES: Final = frozenset(
    name.rsplit(".", count)[0] for name in _FORBIDDEN for count in range(1 + name.count("."))
)
"""Each forbidden name and its prefixes: "os.environ" gives "os.environ" and "os"."""


def has_refused_names(module: str) -> bool:
    """Return whether a module, or any name in it, is refused."""
    rule = rule_of(module)
    return module in _PARENT_MODULES or (rule is not None and rule is not UNKNOWN)
