"""The production guide's middleware for OpenTelemetry and Sentry, with the real SDKs."""

import pytest

from broker.testing import MqttBroker
from tests.project.manual import ROOT, blocks

TRACE_ID = 0x4BF92F3577B34DA6A3CE929D0E0E4736
SPAN_ID = 0x00F067AA0BA902B7


def load_example(word, work, is_async):
    [code] = [x for x in blocks(ROOT / "docs/python/handlers-in-production.md", "python") if word in x]
    names = {}
    exec(code, names)

    async def work_in_loop(number: int):
        work(number)

    handler = work_in_loop if is_async else work
    names["broker"].on("d/+", name="save", attempts=1)(handler)
    names["broker"].login(lambda: True)
    return names


@pytest.mark.parametrize("is_async", [False, True])
def test_handler_continues_the_trace_of_a_device(is_async):
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
    from paho.mqtt import publish

    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = provider.get_tracer("test")

    def save(number: int):
        with tracer.start_as_current_span("insert"):
            print(1 / number)

    names = load_example("opentelemetry", save, is_async)
    names["tracer"] = tracer  # a process can set its global provider only once
    with MqttBroker(app=names["broker"], allow_hook_errors=True, timeout=30) as mqtt:
        for number, parent in [(1, f"00-{TRACE_ID:032x}-{SPAN_ID:016x}-01"), (0, "junk")]:
            mqtt.publish("d/1", number, properties={"user_property": [("traceparent", parent)]})
        publish.single("d/1", 2, qos=1, hostname=mqtt.host, port=mqtt.port)
        mqtt.wait_for_handlers()

    spans = [each for each in exporter.get_finished_spans() if each.name in ("save", "insert")]
    insert, continued, _, failed, _, untraced = spans
    assert (continued.context.trace_id, continued.parent.span_id) == (TRACE_ID, SPAN_ID)
    assert insert.parent.span_id == continued.context.span_id
    assert [(each.parent, each.status.is_ok) for each in (failed, untraced)] == [(None, False), (None, True)]


@pytest.mark.parametrize("is_async", [False, True])
def test_sentry_gets_each_error_once_with_its_tags(is_async):
    import sentry_sdk
    from sentry_sdk.integrations.dedupe import DedupeIntegration
    from sentry_sdk.integrations.logging import LoggingIntegration

    events = []

    class InMemory(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    def save(number: int):
        sentry_sdk.set_tag("number", str(number))
        raise LookupError(number)

    # The other default integrations would patch the standard library for later tests.
    integrations = [LoggingIntegration(), DedupeIntegration()]
    sentry_sdk.init(
        transport=InMemory(),
        default_integrations=False,
        integrations=integrations,
        enable_backpressure_handling=False,
    )
    try:
        app = load_example("sentry_sdk", save, is_async)["broker"]
        with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
            for number in range(2):
                mqtt.publish(f"d/{number}", number)
                mqtt.wait_for_handlers()
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)

    assert [each.get("tags") for each in events] == [{"handler": "save", "number": x} for x in "01"]
