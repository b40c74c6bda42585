"""Store time: the clock for every age, idle time and delay that is written down.

The broker's `clock` begins anew in each process, and the system time can be set. Store time does neither. It
is Unix time minus the steps that the system time has made while a broker was watching, so it equals Unix time
until the first step. The steps are kept, and a stored moment is always shown as the Unix time it had then.

    store time   ----a----------b|c----------d---->
    Unix time    ----a----------b|                          the system time is set forward between b and c
                                         |c----------d---->

A change below `STEP_SECONDS` is followed like a correction of the clock's speed.
"""

from __future__ import annotations

import math
import struct
from bisect import bisect_right
from collections.abc import Callable

NOTE_KEY = "$clock/steps"
STEP_SECONDS = 1.0
MAX_STEPS = 1000
MAX_SECONDS = 1e14  # a stored time beyond this is damaged, and would overflow a STEP
SHIFT = struct.Struct("<d")
STEP = struct.Struct("<qq")


class Steps:
    """Converts between store time and Unix time. It never changes, so any thread may use it.

    *starts_ms* are the store times of the steps. *leads_ms* has Unix time minus store time before the first
    step, and after each one.
    """

    def __init__(self, starts_ms: tuple[int, ...] = (), leads_ms: tuple[int, ...] = (0,)) -> None:
        self.starts_ms = starts_ms
        self.leads_ms = leads_ms
        self.lead = leads_ms[-1] / 1000  # in seconds, since the latest step
        self.latest = starts_ms[-1] / 1000 if starts_ms else -math.inf

    def add(self, start_ms: int, lead_ms: int) -> Steps:
        """Return a copy with another step. Beyond `MAX_STEPS`, it forgets the oldest."""
        return Steps((*self.starts_ms, start_ms)[-MAX_STEPS:], (*self.leads_ms, lead_ms)[-MAX_STEPS - 1 :])

    def to_unix_ms(self, store_ms: int) -> int:
        return store_ms + self.leads_ms[bisect_right(self.starts_ms, store_ms)]

    def from_unix(self, unix_seconds: float, now: float, margin: float) -> float:
        """See `StoreTime.from_unix`."""
        starts = [-math.inf, *(start_ms / 1000 for start_ms in self.starts_ms)]
        ends = [*starts[1:], now + STEP_SECONDS]
        found = unix_seconds - self.lead
        for start, end, lead_ms in reversed(list(zip(starts, ends, self.leads_ms, strict=True))):
            moment = unix_seconds - lead_ms / 1000
            if moment < start:
                found = start
            elif moment < end + margin:
                return moment
        return found


def encode_note(shift: float, steps: Steps) -> bytes:
    pairs = zip((0, *steps.starts_ms), steps.leads_ms, strict=True)
    return SHIFT.pack(shift) + b"".join(STEP.pack(*pair) for pair in pairs)


def decode_note(note: bytes | None, recorded_lead: float | None) -> tuple[float, Steps]:
    """Return store time minus the journal's time, and the steps.

    *recorded_lead* is Unix time minus the journal's time when the store was last written, or None if the
    journal's time has started over as Unix time. Without a usable *note*, the stored moments are in Unix
    time, as releases up to 0.3.0 wrote them, and store time continues from there.
    """
    if note is not None and len(note) > SHIFT.size and len(note) % STEP.size == SHIFT.size:
        (shift,) = SHIFT.unpack_from(note)
        starts_ms, leads_ms = zip(*STEP.iter_unpack(note[SHIFT.size :]), strict=True)
        steps = Steps(starts_ms[1:], leads_ms)
        if abs(shift) < MAX_SECONDS and max(map(abs, starts_ms + leads_ms)) < 1000 * MAX_SECONDS:
            return -steps.lead if recorded_lead is None else shift, steps
    return recorded_lead or 0.0, Steps()


class StoreTime:
    """One broker's store time, in seconds. Call `now` only in the event loop, because it may write a note.

    With *is_shared* it stays Unix time, which is the only clock that the nodes of a cluster have in common.
    """

    def __init__(
        self, clock: Callable[[], float], wall: Callable[[], float], *, is_shared: bool = False
    ) -> None:
        self._clock = clock
        self._wall = wall  # `unix_time` is the only other reader
        self._tolerance = math.inf if is_shared else STEP_SECONDS
        self._offset = wall() - clock()  # store time minus broker time
        self._shift = 0.0
        self._steps = Steps()
        self._last = -math.inf  # the latest result of `now`
        self._save: Callable[[bytes], None] = lambda note: None

    def resume(
        self, journal_offset: float, shift: float, steps: Steps, save: Callable[[bytes], None]
    ) -> None:
        """Continue the time of a store, from the result of `decode_note`. *save* gets each new note."""
        self._offset = journal_offset + shift
        self._shift = shift
        self._steps = steps
        self._last = self._expected()
        self._save = save

    def _expected(self) -> float:
        return self._clock() + self._offset

    def now(self) -> float:
        steps = self._steps
        now = self._wall() - steps.lead
        if abs(now - self._clock() - self._offset) > self._tolerance:
            now = self._record_step()
        elif now < steps.latest:
            now = steps.latest
        self._last = now
        return now

    def _record_step(self) -> float:
        """Return the store time. Look again first, since a pause between two readings looks like a step."""
        expected = self._expected()
        unix_seconds = self._wall()
        now = unix_seconds - self._steps.lead
        if expected - STEP_SECONDS <= now <= self._expected() + STEP_SECONDS:
            return max(now, self._steps.latest)
        # The step comes after the moments handed out so far, so that their Unix times stay as they are.
        start_ms = math.floor(max(expected, self._last, self._steps.latest) * 1000 + 0.001) + 1
        gain = start_ms / 1000 - expected
        self._offset += gain
        self._shift += gain
        self._steps = self._steps.add(start_ms, math.floor(unix_seconds * 1000) - start_ms)
        self._save(encode_note(self._shift, self._steps))
        return start_ms / 1000

    def now_ms(self) -> int:
        return int(self.now() * 1000 + 0.001)  # a whole millisecond may have been rounded down as a float

    def to_unix_ms(self, store_ms: int) -> int:
        """Return what the system time was at that moment, for showing it to a client."""
        return self._steps.to_unix_ms(store_ms)

    def to_unix(self, moment: float) -> float:
        """Like `to_unix_ms`, in seconds."""
        store_ms = round(moment * 1000)
        return moment + (self.to_unix_ms(store_ms) - store_ms) / 1000

    def from_unix(self, unix_seconds: float) -> float:
        """Return the latest moment at which the system time was *unix_seconds*, or was set past it."""
        self.now()
        return self._steps.from_unix(unix_seconds, self._expected(), 0.0)

    def age_of(self, unix_seconds: float, margin: float) -> float:
        """Return the seconds since a Unix time that was up to *margin* seconds ahead when it was noted.

        Any thread may call this.
        """
        now = self._expected()
        return now - self._steps.from_unix(unix_seconds, now, margin)
