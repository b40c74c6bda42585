"""The series that `auto` makes of one message."""

import pytest

from tests.spark.decoding import NOON, SECOND, decoded

T = NOON // SECOND - 60
U = T + 30
ISO = "2026-11-27T11:59:00Z"


def numbers(payload):
    """Return the series (without the topic), field, number and, if there is one, the time of each number."""
    return [
        (series.removeprefix("t").strip(), field, value, *([time] if time else []))
        for series, field, value, time in decoded(payload)
        if not isinstance(value, str)
    ]


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"idx": 1, "svalue1": "20.4"}, [("idx=1", "svalue1", 20.4)]),
        ({"idx": 2, "svalue1": "-18.5"}, [("idx=2", "svalue1", -18.5)]),
        ({"from": 1, "payload": {"temperature": 25.9}}, [("from=1", "payload.temperature", 25.9)]),
        (
            {"from": 1_795_000_000, "to": -1, "payload": {"t": 1}, "timestamp": T},
            [("from=1795000000", "to", -1, T), ("from=1795000000", "payload.t", 1, T)],
        ),
        *(
            ({key: 7, "t": 1}, [(f"{key}=7", "t", 1)])
            for key in (
                "node_id",
                "nodeID",
                "serial",
                "SerialNumber",
                "meter-no",
                "DeviceID",
                "slaveid",
                "imei",
            )
        ),
        ({"id": "A4:C1:38:00:11:22", "t": 1}, [("id=A4:C1:38:00:11:22", "t", 1)]),
        ({"NodeId": "temp", "Value": {"Value": 23.7}}, [("NodeId=temp", "Value.Value", 23.7)]),
        (
            [{"NodeId": "freemem", "Value": {"Value": 6306189312, "SourceTimestamp": ISO}}],
            [("NodeId=freemem", "Value.Value", 6306189312, T)],
        ),
        ({"tags": [{"name": "t", "value": 123}]}, [("name=t", "value", 123)]),
        ({"tags": [{"name": "rpm", "value": 1450}]}, [("name=rpm", "value", 1450)]),
        ({"tag": "rpm", "numVal": 1450}, [("tag=rpm", "numVal", 1450)]),
        (
            {
                "node": "plc",
                "group": "g",
                "timestamp": T,
                "tags": [{"name": "t", "value": 1}, {"name": "x", "error": 2}],
            },
            [("node=plc name=t", "value", 1, T), ("node=plc name=x", "error", 2, T)],
        ),
        (
            {"battery": 3, "data": {"points": [{"metric": "p", "val": 1, "ts": T}]}},
            [("metric=p", "val", 1, T), ("", "battery", 3)],
        ),
        ({"device": "d", "type": "co2", "value": 1}, [("device=d type=co2", "value", 1)]),
        ({"register": 40001, "value": 1}, [("register=40001", "value", 1)]),
        ({"sensor": 3, "value": 1}, [("sensor=3", "value", 1)]),
        ({"model": "Acurite-Rain", "id": 5, "rain_mm": 1}, [("model=Acurite-Rain id=5", "rain_mm", 1)]),
        (
            {"Device A": [{"ts": T * 1000, "values": {"t": 42}}, {"ts": U * 1000, "values": {"t": 43}}]},
            [("device='Device A'", "t", 42, T), ("device='Device A'", "t", 43, U)],
        ),
        (
            {"A": [{"ts": T, "values": {"t": 1}}], "B": [{"ts": U, "values": {"t": 2}}], "C": []},
            [("device=A", "t", 1, T), ("device=B", "t", 2, U)],
        ),
        (
            {"in": [{"ts": T, "value": 1}], "out": [{"ts": U, "value": 2}]},
            [("key=in", "value", 1, T), ("key=out", "value", 2, U)],
        ),
        (
            {"mac": "m", "log": [{"ts": T, "t": 1}, {"ts": U, "t": 2}]},
            [("mac=m", "t", 1, T), ("mac=m", "t", 2, U)],
        ),
    ],
)
def test_sensors_and_quantities_get_their_own_series(payload, expected):
    assert numbers(payload) == expected


@pytest.mark.parametrize(
    "payload",
    [
        {"sensor": 512, "battery": 3.3},
        {"id": 1001, "model": "PM5300", "kw": 4.2},
        *(
            {key: 7, "t": 1}
            for key in ("msg_id", "messageId", "packet_id", "seq", "sequenceNumber", "order_id")
        ),
        {"from": ISO, "kwh": 1},
        {"from": T, "to": U, "kwh": 1},
        {"from": "idle", "to": "busy", "seconds": 1},
        {"serial": 1.5, "t": 1},
        {"node_id": 5},
        {"value": 1, "unit": "C", "status": "ok", "type": "float"},
        {"name": "kitchen", "temperature": 1},
    ],
)
def test_readings_and_counters_do_not_become_tags(payload):
    assert [point[:2] for point in decoded(payload)] == [("t", key) for key in payload]


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"device_id": "d", "serial": 7, "t": 1}, [("device_id=d", "serial", 7), ("device_id=d", "t", 1)]),
        (
            {"devEUI": "d", "fCnt": 2, "rx": [{"name": "roof", "time": ISO, "rssi": -35}]},
            [("devEUI=d", "fCnt", 2), ("devEUI=d", "rx[0].rssi", -35)],
        ),
        ({"samples": [{"time": 0.1, "x": 1}]}, [("", "samples[0].time", 0.1), ("", "samples[0].x", 1)]),
        ({"t": {"name": "Temperature", "value": 1}}, [("", "t.value", 1)]),
    ],
)
def test_details_of_one_device_stay_in_its_series(payload, expected):
    assert numbers(payload) == expected
