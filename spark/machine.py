"""The cores and the memory that this process may use."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MEMORY_LIMITS = ("memory.max", "memory.high", "memory.limit_in_bytes")


class Machine(NamedTuple):
    cores: int
    memory_bytes: int  # 0 if the system does not say


def inspect_machine(root: Path = Path("/")) -> Machine:
    """Return the least of the hardware, the CPU affinity and the limits of a container or a service."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if hasattr(os, "sysconf") else 0
    for group in _control_groups(root):
        match _read_limits(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period]:
                cores = min(cores, math.ceil(quota / period))
        memory = min([memory, *_read_limits(group, *MEMORY_LIMITS)])
    return Machine(cores, memory)


def measure_free_memory(root: Path = Path("/")) -> int:
    """Return the bytes that a new process could take now, counting the cache of files as free.

    Where the system does not say, as on macOS, return half of the memory.
    """
    available_kib = _read_counters(root / "proc/meminfo").get("MemAvailable")
    free = inspect_machine(root).memory_bytes // 2 if available_kib is None else available_kib << 10
    for group in _control_groups(root):
        counters = _read_counters(group / "memory.stat")
        names = ("total_rss", "total_shmem") if "total_rss" in counters else ("anon", "shmem", "kernel")
        used = sum(counters.get(name, 0) for name in names)
        free = min([free, *(limit - used for limit in _read_limits(group, *MEMORY_LIMITS))])
    return free


def _read_counters(file: Path) -> dict[str, int]:
    with suppress(OSError):
        return {name: int(value) for name, value in re.findall(r"(?m)^(\w+):? +(\d+)", file.read_text())}
    return {}


def _control_groups(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups, of version 1 or 2, and of their ancestors."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            group = Path(name.lstrip("/"))
            yield from (root / "sys/fs/cgroup" / controllers / each for each in (group, *group.parents))


def _read_limits(group: Path, *names: str) -> list[int]:
    """Return the numbers in these files. `max` and `-1`, which mean no limit, are left out."""
    words = []
    for name in names:
        with suppress(OSError):
            words += (group / name).read_text().split()
    return [int(word) for word in words if word.isdecimal()]
