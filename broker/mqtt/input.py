"""Turns a client's bytes into calls of the packet handlers.

`handle_input` never waits. The transport's callback calls it for an idle client, which therefore needs no
task. When something has to wait, it returns a `Pause`. The read coroutine, `read_loop`, awaits that and
continues where it stopped, until no input is left.

Packets are handled one at a time, which keeps the acknowledgements in order.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from broker.errors import ImplementationSpecificError, MqttError, StreamEnded
from broker.mqtt.client import HANDLER_RUNNING, NEW, Client
from broker.mqtt.client_state import Pause, ReadState
from broker.mqtt.fastlane.runs import ACK_BYTES, FIRST_BYTES, MAX_FAST_LANE_PACKET_BYTES
from broker.mqtt.gate import PUBACK
from broker.mqtt.output import NO_BACKPRESSURE
from broker.mqtt.refusal import check_first_bytes
from broker.runtime.diagnostics import quote
from broker.runtime.futures import resolve
from broker.runtime.timing import monotonic, sleep
from broker.stats import Stats
from broker.transport.base import FramingError

log = logging.getLogger("broker.client")

TIME_SLICE_SECONDS = 0.01  # how long all busy clients together run before they yield to the event loop
# The handlers take this much input before the replies are checked, and before the fast lane is tried again.
STEP_BYTES: Final = 4096
# A device keeps sending the same kind of message, so after a declined packet it skips the fast lane.
SKIPPED_READS_AFTER_DECLINE: Final = 32


def handle_input(client: Client, data: bytes) -> Pause | None:
    """Handle new input. Return None when all of it is handled, or the connection is closing."""
    context = client.context
    size = len(data)
    context.stats.bytes_received += size
    if client.cached_info is not None:
        client.cached_info.bytes_received += size
    try:
        if client.reader is not None or client.close_reason is not None or client.phase is NEW:
            return _handle_packets(client, _add_to_partial(client, data), offset=0, step_end=0)
        step_end = 0
        if client.reads_without_fast_lane:
            client.reads_without_fast_lane -= 1
        elif data[0] in context.fast_lane_first_bytes or (size >= 2 * ACK_BYTES and data[0] == PUBACK):
            data = context.fast_lane(client, data)
            if not data:
                client.record_activity()
                return None
            if len(data) != size:
                return _handle_packets(client, data, offset=0, step_end=STEP_BYTES, has_packet=True)
            step_end = STEP_BYTES
        packet, end = context.shared_readers[client.version].decode(data, 0)
        if packet is None or end < size:
            return _handle_packets(client, data, offset=0, step_end=step_end)
        if step_end:
            client.reads_without_fast_lane = SKIPPED_READS_AFTER_DECLINE
        context.stats.messages_received += 1  # most reads hold exactly one packet
        pending = context.dispatch(client, packet)
        if pending is not None:
            return Pause(pending)
        client.record_activity()
        output = client.output
        if (output.gate or output.backpressure is not NO_BACKPRESSURE) and output.should_pause_reading:
            return Pause(output.wait_to_resume_reading())
    except Exception as error:
        _fail(client, error)
    return None


def _handle_packets(
    client: Client, data: bytes, offset: int, step_end: int, has_packet: bool = False, deadline: float = 0.0
) -> Pause | None:
    """Handle any number of packets from *offset* on, and keep an incomplete last one.

    From *step_end* on, waiting replies can pause the client, and the fast lane is offered the rest of *data*.
    *has_packet* says that an earlier part of this read held a complete packet. *deadline* is the end of
    the time slice, if one has begun.
    """
    context = client.context
    reader = client.reader or context.shared_readers[client.version]
    first_offset = -1 if deadline else offset  # a new time slice takes at least one packet
    deadline = deadline or time_slice_deadline(context.stats)
    while offset < len(data) and not client.is_closing:
        if offset != first_offset and monotonic() > deadline:
            # The memory budget does not count a pause's data, so leave out the handled part.
            return Pause(yield_time_slice(context.stats), data[offset:], 0, step_end - offset)
        packet, end = reader.decode(data, offset)
        if packet is None:
            client.ensure_reader().hold(data[offset:], end - offset)
            break
        is_first = not has_packet
        has_packet = True
        if offset >= step_end:
            if not is_first and client.output.should_pause_reading:
                return Pause(client.output.wait_to_resume_reading(), data, offset, step_end)
            is_pipelined = end < len(data) and end - offset <= MAX_FAST_LANE_PACKET_BYTES
            may_use_lane = client.session is not None and client.optional.put_off_close is None
            if is_pipelined and may_use_lane and data[offset] in FIRST_BYTES:
                data = context.fast_lane(client, data[offset:])
                offset = 0
                first_offset = 0
                step_end = STEP_BYTES
                continue
        offset = end
        context.stats.messages_received += 1
        pending = context.dispatch(client, packet)
        if pending is not None:
            return Pause(pending, data, offset, step_end, deadline)  # it may never suspend
    if client.is_closing:
        return None
    if has_packet:
        client.record_activity()  # time spent in handlers does not count against the Keep Alive
    if client.reader is not None:
        client.track_partial_packet(has_packet)
    return Pause(client.output.wait_to_resume_reading()) if client.output.should_pause_reading else None


def _add_to_partial(client: Client, data: bytes) -> bytes:
    """Return the client's incomplete packet followed by *data*, or nothing if that does not complete it."""
    reader = client.ensure_reader()
    if client.phase is NEW and not reader.partial:
        check_first_bytes(data)
    data = reader.join(data)
    if data:
        client.reserve_partial(0)  # the session or store that keeps the message reserves it now
    return data


async def read_loop(client: Client, pause: Pause | None = None) -> bool:
    """Wait out *pause*, and handle all further input.

    Return True if the client is idle again, or False if the connection ended for its `close_reason`.
    """
    connection = client.connection
    client.task = asyncio.current_task()
    is_idle = False
    try:
        while pause is not None or (not client.is_closing and connection.has_unread()):
            if pause is None:
                pause = await _read(client)
                continue
            if pause.wait is None:
                pause = None if client.is_closing else handle_input(client, pause.data)
                continue
            client.last_packet_at = HANDLER_RUNNING
            client.pause = pause
            await pause.wait
            client.pause = None
            client.record_activity()
            pause = _handle_packets(
                client, pause.data, pause.offset, pause.step_end, bool(pause.data), pause.deadline
            )
        is_idle = not client.is_closing
    except asyncio.CancelledError:
        if not client.is_closing:
            client.end(MqttError("cancelled"))
            raise
        if task := asyncio.current_task():
            task.uncancel()  # `Client.end` only meant to stop the loop; the task still has to clean up
    except Exception as error:
        client.pause = None  # nothing counts after a packet that closes the connection
        _fail(client, error)
    finally:
        client.task = None
        if is_idle:
            client.read_state = ReadState.IDLE
        else:
            client.end_reading()
        if client.optional.input_finished is not None:
            resolve(client.optional.input_finished)
            client.optional.input_finished = None
    return is_idle


async def _read(client: Client) -> Pause | None:
    data = await client.connection.read()
    if data:
        return handle_input(client, data)
    client.record_end_of_stream("closed by the client without DISCONNECT")
    return None


def _fail(client: Client, error: Exception) -> None:
    if isinstance(error, MqttError):
        client.fail(error)
    elif isinstance(error, FramingError):
        client.set_close_reason(StreamEnded(f"connection lost: {error}"))
    elif isinstance(error, ConnectionError):
        client.record_end_of_stream(f"connection lost: {error}")
    else:
        log.error(
            "client %s from %s: unexpected error",
            quote(client.client_id),
            client.peer.address,
            exc_info=error,
        )
        client.fail(ImplementationSpecificError("unexpected error in the read loop"))


def time_slice_deadline(stats: Stats) -> float:
    """Return the `time.monotonic` value at which a time slice that starts now ends."""
    return monotonic() + TIME_SLICE_SECONDS / (1 + stats.busy)


async def yield_time_slice(stats: Stats) -> None:
    """Let other clients run."""
    stats.busy += 1
    try:
        await sleep(0)
    finally:
        stats.busy -= 1
