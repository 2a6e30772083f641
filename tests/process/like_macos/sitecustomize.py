"""Make every Python process with this folder in PYTHONPATH see the interfaces of macOS instead of those of Linux.

The kernel and compiled packages stay those of Linux. Each F_FULLFSYNC appends the program's name to the file that
FULL_FLUSHES names, if that variable is set.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import sysconfig
import time
from importlib import import_module

LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise POSIX_FADV_ O_DIRECT O_TMPFILE sched_getaffinity sched_setaffinity "
    "sched_setscheduler pidfd_open memfd_create eventfd pipe2 waitid splice copy_file_range getrandom",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll EPOLL",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTM SIGPWR SIGSTKFLT SIGPOLL",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED SOCK_NONBLOCK SOCK_CLOEXEC MSG_MORE",
    time: "CLOCK_BOOTTIME",
}
FULL_FLUSHES = os.environ.get("FULL_FLUSHES")
real_fcntl, real_popen = fcntl.fcntl, subprocess.Popen.__init__


def fcntl_with_full_flush(descriptor, command, *arguments):
    if command != fcntl.F_FULLFSYNC:
        return real_fcntl(descriptor, command, *arguments)
    os.fsync(descriptor)
    if FULL_FLUSHES:
        with open(FULL_FLUSHES, "a") as file:
            print(os.path.basename(sys.argv[0]), file=file)
    return 0


def popen_with_site(process, args, *arguments, **options):
    """Start the flush helper without the flags that would keep it from loading this file."""
    if isinstance(args, list) and args[1:3] == ["-I", "-S"]:
        args = [args[0], "-P", *args[3:]]
    real_popen(process, args, *arguments, **options)


def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and f"{arguments[0]}/".startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))


# On macOS these would load parts of the standard library that Linux lacks.
sysconfig.get_config_vars()
import_module("ctypes")
sys.modules["_scproxy"] = type(sys)("_scproxy")
vars(sys.modules["_scproxy"]).update(_get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": True})

socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
for module, prefixes in LINUX_ONLY.items():
    for name in dir(module):
        if name.startswith(tuple(prefixes.split())) and name != "O_DIRECTORY":
            delattr(module, name)
import_module("selectors").DefaultSelector = import_module("selectors").PollSelector
fcntl.F_FULLFSYNC, fcntl.fcntl = 51, fcntl_with_full_flush
subprocess.Popen.__init__ = popen_with_site
sys.addaudithook(hide_proc)
sys.platform = "darwin"
