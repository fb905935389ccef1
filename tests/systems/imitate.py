"""Make this process lack what Python lacks on another system. Call it before Raftoral is imported.

An imitation finds unguarded calls. It proves nothing about the real system's kernel, disks or terminals.
"""

import asyncio
import errno
import fcntl
import os
import resource
import select
import shutil
import signal
import socket
import sys
from functools import partial
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from unittest.mock import patch

LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity pidfd_open pipe2 getrandom eventfd "
    "memfd_create O_DIRECT O_TMPFILE O_NOATIME O_PATH",
    socket: "AF_NETLINK SO_PEERCRED SOCK_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK",
    select: "epoll",
}
UNIX_ONLY = {
    os: "fork register_at_fork getuid geteuid getgid getegid getgroups chown fchown fchmod pread pwrite statvfs "
    "killpg setsid nice uname mkfifo getloadavg O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_CLOEXEC",
    socket: "AF_UNIX SO_REUSEPORT MSG_DONTWAIT",
    select: "poll",
    signal: "SIGKILL SIGHUP SIGALRM SIGPIPE SIGUSR1 SIGUSR2 SIGQUIT SIGSTOP alarm setitimer pthread_kill",
}
UNIX_MODULES = ("fcntl", "resource", "pwd", "grp", "termios", "tty", "pty", "readline", "curses")

FILES_PER_PROCESS = 1_500
full_syncs = []


def _remove(names):
    for module, words in names.items():
        for name in words.split():
            vars(module).pop(name, None)


def macos():
    """Also start with 256 open files, refuse many more without saying so, and offer `F_FULLFSYNC`."""
    _remove(LINUX_ONLY)
    limits, real_fcntl = [256, resource.RLIM_INFINITY], fcntl.fcntl

    def setrlimit(_, wanted):
        if wanted[0] > FILES_PER_PROCESS:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    def control(file, command, *more):
        if command == fcntl.F_FULLFSYNC:
            return full_syncs.append(os.fstat(file).st_ino)
        return real_fcntl(file, command, *more)

    resource.getrlimit, resource.setrlimit = lambda _: tuple(limits), setrlimit
    fcntl.F_FULLFSYNC, fcntl.fcntl = 51, control


def _import_as_on_windows(name):
    """Import a module of Raftoral that chooses by `sys.platform`, without its packages."""
    file = Path(__file__).parents[2].joinpath(*name.split(".")).with_suffix(".py")
    spec = spec_from_file_location(name, file)
    sys.modules[name] = module_from_spec(spec)
    with patch.object(sys, "platform", "win32"):
        spec.loader.exec_module(sys.modules[name])


def windows():
    """Also refuse to open a folder, and to handle signals in an event loop."""
    # These choose by `sys.platform`, which stays as it is.
    for name in (
        "concurrent.futures.thread",
        "multiprocessing.util",
        "tempfile",
        "uuid",
        "uvicorn",
    ):
        import_module(name)
    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)
    usage = shutil.disk_usage(".")
    shutil.disk_usage = lambda _path: usage  # Windows has it without `os.statvfs`.
    _remove(LINUX_ONLY)
    _remove(UNIX_ONLY)
    sys.modules.update(dict.fromkeys(UNIX_MODULES))
    _import_as_on_windows("raftoral.runtime.execution.replays.thread_waits")
    real_open = os.open

    def open_file(path, *more, **options):
        if not options and Path(path).is_dir():
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real_open(path, *more, **options)

    def unsupported(*_):
        raise NotImplementedError

    os.open = open_file
    asyncio.SelectorEventLoop.add_signal_handler = unsupported
