"""Send each message to a URL, as one JSON document."""

from __future__ import annotations

import hashlib
from base64 import b64encode
from contextlib import suppress

from broker.config.forward import Forward
from broker.errors import DestinationInDoubt, DestinationSuspected, MqttError, Reject, Unavailable
from broker.forwards.answers import Answer
from broker.forwards.body import Body
from broker.forwards.destination import Destination
from broker.forwards.endpoint import HttpApi, HttpEndpoint
from broker.forwards.values import to_text
from broker.packet.message import Message
from broker.runtime.timing import monotonic
from broker.web.json_text import dump, is_json

UNCLEAR_STATUSES = (302, 303)  # from login pages, but also from some receivers that have stored the message
MAX_302_SECONDS = 24 * 3600.0  # ends the repeats if a receiver has begun to store and then redirect
SUCCESS_NOTE = "accepted_by"  # a digest of the URL that has accepted a message
REJECTION_STATUSES = (400, 422)  # by which a receiver says that it will never accept the message
# All requests have the same URL and headers, so these statuses say nothing against a message.
OUTAGE_STATUSES = (401, 405, 407, 408, 421, 425, 429, 502, 503)
DOUBTFUL_STATUSES = (403, 404, 410)  # like 500, they can concern the receiver, or just one message
PAUSE_STATUSES = (401, 407, 429)  # trying other topics would only make it worse


class Webhook(Destination):
    LATE_REMEDY = (
        "let the server answer sooner, or use more topics and `concurrency`, "
        "because a topic has one request at a time"
    )

    def __init__(self, forward: Forward, secret: str, url: str) -> None:
        super().__init__(forward, secret)
        self._endpoint = HttpEndpoint(
            self, url, "the webhook", HttpApi("application/json", value_setting="body")
        )
        body = Body(forward, secret)
        self._encode = body.encode if forward.body else encode_message
        self._receiver = hashlib.sha256(forward.to.encode()).hexdigest()[:8]
        self._has_succeeded = False
        self._redirected_at: float | None = None  # the first 302 or 303 since the latest success
        self.skip_empty_calls(body.sources.read)
        self.add_handler(self._send, concurrency=forward.concurrency)

    def __str__(self) -> str:
        return str(self._endpoint)

    def describe_latest_answer(self) -> str | None:
        return self._endpoint.describe_latest_answer()

    def inspect(self) -> list[str]:
        # VictoriaMetrics answers 204 to JSON, and saves nothing.
        if self.forward.to.partition("?")[0].endswith(("/write", "/write_lp")):
            return [
                *self._endpoint.notes,
                'it posts JSON; for InfluxDB or VictoriaMetrics, set format = "influx"',
            ]
        return self._endpoint.notes

    async def close(self) -> None:
        self.is_closed = True
        await self._endpoint.close()

    async def _send(self, forwarded_message: Message) -> None:
        with self.record_call(1):
            body = self._encode(forwarded_message)
            await self._endpoint.post(body, {"Idempotency-Key": forwarded_message.id}, self._judge)
        if not self._has_succeeded:
            await self._note_success()

    async def _note_success(self) -> None:
        with suppress(MqttError):  # the next success tries again
            if self.queues is not None and not self._has_ever_succeeded():
                await self.queues.write_forward_note(self.forward.name, SUCCESS_NOTE, self._receiver)
            self._has_succeeded = True

    def _has_ever_succeeded(self) -> bool:
        stored = self.queues and self.queues.read_forward_note(self.forward.name, SUCCESS_NOTE)
        return self._has_succeeded or stored == self._receiver

    def _judge(self, answer: Answer) -> None:
        may_be_echo = "ok" in self.forward.body
        if not self._is_done(answer.status) or (answer.denies_success and not may_be_echo):
            raise self._failure(answer)
        self._redirected_at = None

    def _is_done(self, status: int) -> bool:
        return 200 <= status < 300 or (status in UNCLEAR_STATUSES and self.forward.on_302 == "done")

    def _failure(self, answer: Answer) -> Exception:
        status = answer.status
        text = self._endpoint.describe(answer)
        if pause := self._endpoint.find_pause(answer):
            return pause
        if status in REJECTION_STATUSES:
            if "X-Influxdb-Version" in answer.headers:
                return Reject(f'{text} (for InfluxDB, set format = "influx")')
            return Reject(text if self.forward.body else f"{text} (if it needs other JSON, set `body`)")
        if self._is_done(status):  # but the body denies it
            return DestinationSuspected(text)
        if status in UNCLEAR_STATUSES:
            return self._judge_redirect(text)
        if status >= 400 and status not in OUTAGE_STATUSES:
            is_doubtful = status >= 500 or status in DOUBTFUL_STATUSES
            return DestinationInDoubt(text) if is_doubtful else DestinationSuspected(text)
        if 300 <= status < 400:
            text += "; redirects are not followed, so set `to` to the final URL"
        return Unavailable(text, stops_all=status in PAUSE_STATUSES)

    def _judge_redirect(self, text: str) -> Exception:
        """Unless the settings say what it means, repeat only for a receiver that has confirmed before."""
        if self.forward.on_302 == "retry":
            return DestinationSuspected(text)
        text += '; set on_302 = "done" if it has stored the message, or "retry" if that is a login page'
        if self._redirected_at is None:
            self._redirected_at = monotonic()
        may_wait = self._has_ever_succeeded() and monotonic() - self._redirected_at < MAX_302_SECONDS
        return DestinationSuspected(text) if may_wait else Reject(text)


def encode_message(message: Message) -> bytes:
    fields = {
        "id": message.id,
        "received_at": to_text(message.received_at),
        "topic": message.topic_name,
        "sender": message.client_id,
        "user_name": message.user_name,
    }
    try:
        text = message.payload.decode()
    except UnicodeDecodeError:
        fields["payload_base64"] = b64encode(message.payload).decode()
        text = "null"
    payload = text if is_json(text) else dump(text)  # numbers keep all their digits
    return f'{dump(fields)[:-1]},"payload":{payload}}}'.encode()
