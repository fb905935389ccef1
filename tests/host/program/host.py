"""An application's own set-up, and the two probes. This module never imports Raftoral."""

import asyncio
import atexit
import builtins
import contextvars
import decimal
import faulthandler
import gc
import inspect
import json
import locale
import logging
import multiprocessing
import os
import re
import resource
import signal
import socket
import sys
import threading
import time
import warnings
import weakref
from pathlib import Path

import django.core.cache
import django.urls

logging.basicConfig(filename="app.log", level=logging.INFO)
logging.getLogger("uvicorn.access").addHandler(logging.FileHandler("access.log"))
of_import = contextvars.ContextVar("of_import", default="")
of_last_call = contextvars.ContextVar("of_last_call", default="")
of_import.set("set")
decimal.getcontext().capitals = 0
failed_call, surroundings = [], {}


def name_of(value):
    return getattr(value, "__qualname__", type(value).__name__)


def save(name, facts):
    Path(f"{name}.tmp").write_text(json.dumps(facts, default=name_of))
    Path(f"{name}.tmp").rename(name)


def logging_state():
    root, manager = logging.getLogger(), logging.getLogger().manager
    files = [each for each in root.handlers if isinstance(each, logging.FileHandler)]
    state = {
        "the root logger's level, filters and files": [root.level, root.filters, files],
        "a handler of the root logger": len(root.handlers) - len(files),
        "the record factory": logging.getLogRecordFactory(),
        "`logging.lastResort`": logging.lastResort,
        "the names of levels": logging.getLevelNamesMapping(),
        "the class of loggers": [logging.getLoggerClass(), manager.disable],
    }
    for name, logger in [*manager.loggerDict.items()]:
        if isinstance(logger, logging.Logger) and not name.startswith("raftoral."):
            # Libraries give their own loggers a `NullHandler`.
            handlers = [each for each in logger.handlers if type(each) is not logging.NullHandler]
            settings = [logger.level, handlers, logger.filters, not logger.propagate]
            if any(settings) or logger.disabled:
                state[f"the logger `{name}`"] = [*settings, logger.disabled]
    return state


def process_state():
    """Return all that belongs to a process, under the names that the manual uses."""
    in_python = [
        each for each in gc.callbacks if inspect.isfunction(each) or inspect.ismethod(each)
    ]
    status = Path("/proc/self/status").read_text()
    monitoring = getattr(sys, "monitoring", None)
    return {
        **logging_state(),
        **{f"`{each.name}`": signal.getsignal(each) for each in signal.Signals},
        **{f"the variable `{name}`": value for name, value in os.environ.items()},
        "the collector": [
            gc.isenabled(),
            gc.get_threshold(),
            gc.get_freeze_count(),
            gc.get_debug(),
        ],
        "Python functions in `gc.callbacks`": in_python,
        "`gc.callbacks`": len(gc.callbacks) > len(in_python),
        "warnings": [warnings.showwarning, warnings.formatwarning, str(warnings.filters)],
        "`sys.meta_path`": [*map(name_of, sys.meta_path)],
        "`sys.path_hooks`": sys.path_hooks,
        "`sys.path`": sys.path,
        "builtins": {name: name_of(each) for name, each in vars(builtins).items()},
        "tracing": [sys.gettrace(), sys.getprofile(), threading.gettrace(), threading.getprofile()],
        "`sys.monitoring`": monitoring and [*map(monitoring.get_tool, range(6))],
        "`sys.excepthook`": sys.excepthook,
        "other hooks": [threading.excepthook, sys.unraisablehook, sys.displayhook],
        "`atexit`": bool(sys.hooks["exit"]),
        "fork hooks": bool(sys.hooks["fork"]),
        "the working folder": str(Path.cwd()),
        "the umask": re.search("Umask.*", status)[0],
        "the locale": locale.setlocale(locale.LC_ALL),
        "the limit of open files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "`faulthandler`": faulthandler.is_enabled(),
        "limits": [sys.getrecursionlimit(), threading.stack_size(), sys.get_int_max_str_digits()],
        "the default timeout of sockets": socket.getdefaulttimeout(),
        "the start method": multiprocessing.get_start_method(allow_none=True),
        "`decimal.DefaultContext`": repr(decimal.DefaultContext),
        "`asyncio.new_event_loop`": closed(asyncio.new_event_loop()),
        "`sys.stdout` and `sys.stderr`": [
            [name_of(each), each.encoding, each.errors, each.line_buffering]
            for each in (sys.stdout, sys.stderr)
        ],
    }


def closed(loop):
    loop.close()
    return loop


def save_state(way):
    save(f"{way}.state", process_state())


class Document:
    pass


class Declined(Exception):
    outcome = "failed"


def probe(path, fails):
    """Fail with a local variable. The second call then describes its surroundings."""
    document, cache = Document(), django.core.cache.caches["default"]
    if fails:
        failed_call[:] = weakref.ref(document), cache
        of_last_call.set("set")
        gc.disable()
        raise Declined
    deadline = time.monotonic() + 10  # The thread of the failed call may not have returned yet.
    while not (is_freed := failed_call[0]() is None) and time.monotonic() < deadline:
        time.sleep(0.01)
    gc.enable()
    logging.getLogger("shop").info("called on %s.", path)
    surroundings[path] = {
        "a failed call's variables are freed": is_freed,
        "Django's cache": failed_call[1] is cache,
        "Django's script prefix": django.urls.get_script_prefix(),
        "the log": Path("app.log").read_text().count(f"called on {path}."),
        "context variables that the import has set": of_import.get(),
        "context variables that an earlier call has set": of_last_call.get(),
        "the import's `decimal` context": decimal.getcontext().capitals,
        "the main thread": threading.current_thread() is threading.main_thread(),
        "a new thread is no daemon": not threading.Thread().daemon,
        "the working folder": str(Path.cwd()),
    }
    save_state(path)


@atexit.register
def save_surroundings():
    """Nothing is saved if exit handlers do not run."""
    for path, facts in surroundings.items():
        save(f"{path}.probe", facts | {"nothing is frozen at the exit": not gc.get_freeze_count()})
