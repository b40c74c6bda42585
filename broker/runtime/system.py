"""Operating system differences: files, locks, sockets, signals and process limits.

The rest of the package calls these functions instead of anything that Linux, macOS or Windows lacks.
Each function looks for the feature it needs, never at the name of the platform, so a test can exercise
a fallback by removing the feature.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import importlib
import os
import select
import signal
import socket
import struct
import time
from collections.abc import Callable, Mapping
from types import ModuleType

from broker.runtime import forks

FilePath = str | os.PathLike[str]

# Windows locks also block reads, so the locked byte lies beyond the contents of a lock file.
LOCKED_BYTE_OFFSET = 1 << 20
# macOS reports an unlimited hard limit but rejects large values. It always accepts the last of these.
FALLBACK_DESCRIPTOR_LIMITS = (1 << 20, 1 << 16, 24_576, 10_240)
PREALLOCATED_DESCRIPTORS = 16_384
BLOCK_BYTES = 4096
UNKNOWN_VOLUME_BYTES = 1 << 50
TCP_PROGRESS = struct.Struct("=120xQ16xI")  # tcpi_bytes_acked and tcpi_notsent_bytes in Linux's tcp_info


def _optional_module(name: str) -> ModuleType | None:
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


_fcntl = _optional_module("fcntl")
_msvcrt = _optional_module("msvcrt")
_resource = _optional_module("resource")


# ---- files


def open_file(path: FilePath, flags: int, mode: int) -> int:
    """Like `os.open`, but without the newline translation that Windows applies by default."""
    return os.open(path, flags | getattr(os, "O_BINARY", 0), mode)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Like `os.pread`, except that the file position may change."""
    if hasattr(os, "pread"):
        return os.pread(descriptor, size, offset)
    os.lseek(descriptor, offset, os.SEEK_SET)
    return os.read(descriptor, size)


def write_at(descriptor: int, data: bytes, offset: int) -> int:
    """Like `os.pwrite`, except that the file position may change."""
    if hasattr(os, "pwrite"):
        return os.pwrite(descriptor, data, offset)
    os.lseek(descriptor, offset, os.SEEK_SET)
    return os.write(descriptor, data)


def sync_file(descriptor: int) -> None:
    """Make a file's contents and metadata survive a power loss. The file must be open for writing."""
    if not _flush_drive_cache(descriptor):
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but skip timestamps where the system can."""
    if not _flush_drive_cache(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def _flush_drive_cache(descriptor: int) -> bool:
    """Sync with F_FULLFSYNC, because `fsync` on macOS leaves the data in the drive's cache.

    Return False if the system or the file system does not support it.
    """
    if _fcntl is None or not hasattr(_fcntl, "F_FULLFSYNC"):
        return False
    try:
        _fcntl.fcntl(descriptor, _fcntl.F_FULLFSYNC)
    except OSError as error:
        if error.errno in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
            return False
        raise
    return True


def sync_folder(folder: FilePath) -> None:
    """Make the names in *folder* survive a power loss. Do nothing on Windows, which cannot open a folder."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def is_out_of_space(error: OSError) -> bool:
    """Return True if *error* reports a full volume or an exhausted quota."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def volume_space(folder: FilePath) -> tuple[int, int]:
    """Return the size of the volume of *folder* and its free bytes. One without a size counts as huge."""
    import shutil  # slow to import, and needed only with a store or a message log

    usage = shutil.disk_usage(folder)
    return (usage.total, usage.free) if usage.total else (UNKNOWN_VOLUME_BYTES, UNKNOWN_VOLUME_BYTES)


def allocate(path: FilePath, size: int) -> None:
    """Extend a file to *size* bytes with zeros that occupy disk space. Create it if necessary.

    Raise OSError. If the volume is too full, the file first takes what is left.
    """
    descriptor = open_file(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        step = size
        while (end := os.fstat(descriptor).st_size) < size:
            step = min(step, size - end)
            try:
                _append_zeros(descriptor, end, step)
            except OSError as error:
                if step <= BLOCK_BYTES or not is_out_of_space(error):
                    raise
                step //= 2
    finally:
        os.close(descriptor)


def _append_zeros(descriptor: int, end: int, size: int) -> None:
    """Append up to *size* bytes, without writing them where the system can."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, end, size)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL):
                raise
    write_at(descriptor, bytes(min(size, 1 << 20)), end)


def try_lock(descriptor: int) -> bool:
    """Lock a file until *descriptor* is closed or the process ends. Return False if it is already locked.

    Raise OSError if the system or the file system has no locks.
    """
    if _fcntl is not None:
        try:
            _fcntl.flock(descriptor, _fcntl.LOCK_EX | _fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        forks.keep_lock_from_children(descriptor)
    elif _msvcrt is not None:
        os.lseek(descriptor, LOCKED_BYTE_OFFSET, os.SEEK_SET)
        try:
            _msvcrt.locking(descriptor, _msvcrt.LK_NBLCK, 1)
        except OSError:  # Windows reports EACCES, but Wine sets no error number
            return False
    else:
        raise OSError(errno.ENOSYS, "file locks need the fcntl or msvcrt module, and this Python has neither")
    return True


def state_folder(environ: Mapping[str, str]) -> str:
    """Return the daemon's default data folder: the service manager's, the system's or the user's."""
    if folder := environ.get("STATE_DIRECTORY", "").partition(os.pathsep)[0]:
        return folder
    if not hasattr(os, "geteuid"):
        if base := environ.get("LOCALAPPDATA"):
            return os.path.join(base, "pybroker")
    elif os.geteuid() == 0:
        return "/var/lib/pybroker"
    home = environ.get("HOME") or os.path.expanduser("~")
    return os.path.join(environ.get("XDG_STATE_HOME") or os.path.join(home, ".local", "state"), "pybroker")


# ---- sockets


def has_epoll() -> bool:
    """Return True if the epoll engine can run here."""
    return hasattr(select, "epoll")


def has_unix_sockets() -> bool:
    """Return True if `unix:` addresses can be used here."""
    return hasattr(socket, "AF_UNIX")


def allow_rebind(sock: socket.socket) -> None:
    """Let *sock* bind a port that still has closing connections, but not one that has a listener.

    Windows does that by default, and its SO_REUSEADDR would let two brokers share a port.
    """
    if not hasattr(socket, "SO_EXCLUSIVEADDRUSE"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def read_send_progress(sock: socket.socket | None) -> tuple[int, int]:
    """Return the bytes that the TCP peer has acknowledged, and those that the kernel has yet to send.

    Both are 0 if the system does not tell. TCP_INFO has another layout on the systems without TCP_CORK.
    """
    if sock is not None and hasattr(socket, "TCP_INFO") and hasattr(socket, "TCP_CORK"):
        with contextlib.suppress(OSError, struct.error):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_PROGRESS.size)
            acknowledged, unsent = TCP_PROGRESS.unpack(info)
            return acknowledged, unsent
    return 0, 0


def try_add_reader(sock: socket.socket, callback: Callable[[socket.socket], object]) -> bool:
    """Call `callback(sock)` whenever *sock* is readable.

    Return False if the running loop cannot do that, as the default loop on Windows.
    """
    try:
        asyncio.get_running_loop().add_reader(sock, callback, sock)
    except NotImplementedError:
        return False
    return True


def remove_reader(sock: socket.socket) -> None:
    """Undo `try_add_reader`, whatever it returned."""
    with contextlib.suppress(NotImplementedError):
        asyncio.get_running_loop().remove_reader(sock)


# ---- the process


def boot_id() -> str:
    """Return a text that changes when the machine restarts.

    Without Linux's boot ID it is the estimated time of the boot, in steps of ten seconds. That can
    also change when the clock is adjusted or the machine sleeps.
    """
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return str(round(time.time() - time.monotonic(), -1))


def descriptor_limit() -> int | None:
    """Return how many files and sockets this process may have open, or None if there is no such limit."""
    if _resource is None:
        return None
    soft, _ = _resource.getrlimit(_resource.RLIMIT_NOFILE)
    return None if soft == _resource.RLIM_INFINITY else int(soft)


def raise_descriptor_limit() -> None:
    """Raise the limit on open files as far as the system allows, since each connection counts as one."""
    if _resource is None:
        return
    soft, hard = _resource.getrlimit(_resource.RLIMIT_NOFILE)
    for limit in (hard, *(each for each in FALLBACK_DESCRIPTOR_LIMITS if each > soft)):
        with contextlib.suppress(OSError, ValueError):
            _resource.setrlimit(_resource.RLIMIT_NOFILE, (limit, hard))
            return


def grow_descriptor_table() -> None:
    """Make room for many sockets now. Once a process has threads, Linux stalls it at each doubling."""
    limit = descriptor_limit()
    if _fcntl is not None and limit is not None:
        with contextlib.suppress(OSError), open(os.devnull, "rb") as file:
            os.close(_fcntl.fcntl(file, _fcntl.F_DUPFD, min(limit, PREALLOCATED_DESCRIPTORS) - 1))


def _existing_signals(*names: str) -> tuple[signal.Signals, ...]:
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that ask a process to stop. SIGBREAK is Ctrl-Break on Windows."""
    return _existing_signals("SIGTERM", "SIGINT", "SIGBREAK")


def reload_signals() -> tuple[signal.Signals, ...]:
    """Return SIGHUP, or nothing on a system without it."""
    return _existing_signals("SIGHUP")


def survive_user_signals() -> None:
    """Keep the signals that mosquitto's scripts send from ending the process. Existing handlers stay."""
    for number in _existing_signals("SIGUSR1", "SIGUSR2", "SIGRTMIN"):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda *_: None)  # programs that a hook starts would inherit SIG_IGN


def add_signal_handler(number: signal.Signals, callback: Callable[[signal.Signals], object]) -> None:
    """Call `callback(number)` in the running loop when the signal arrives. Main thread only."""
    loop = asyncio.get_running_loop()

    def forward(*_: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(callback, number)

    forks.handled_signals.add(number)
    try:
        loop.add_signal_handler(number, callback, number)
    except NotImplementedError:
        signal.signal(number, forward)


def remove_signal_handler(number: signal.Signals) -> None:
    """Undo `add_signal_handler` and restore Python's default action."""
    forks.handled_signals.discard(number)
    try:
        asyncio.get_running_loop().remove_signal_handler(number)
    except NotImplementedError:
        forks.restore_default_action(number)
