"""The payload shapes that the built-in rules have to guess at, with the series and the doubts of each.

A change to a guess shows here what it does to all other shapes. A needless note is better than a wrong
figure without one, so never remove a note from one row at the price of another row's doubt.
"""

import gzip
import json
import math
import random
import uuid
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from tests.spark.decoding import NOON, NOT_UTF_8, SECOND

T = NOON // SECOND - 60
T_MS = T * 1000
BAD = 0x8000_0000
KEPWARE = {"values": [{"id": "Oven.Temp", "v": 20, "t": T_MS}, {"id": "Motor.Rpm", "v": 1450, "t": T_MS}]}
OPC_UA = {"Messages": [{"DataSetWriterId": 3, "Timestamp": "2026-11-27T11:59:00Z", "Payload": {"p": 2}}]}
TELEGRAF = {"name": "cpu", "tags": {"host": "a b"}, "fields": {"load": 1}, "timestamp": T}
INFLUX = f'# note\r\nair\\ x,room=a t=20.5,n=3i,s="a, b",on=t {T_MS}000000\r\nair,room=b t=-18\n'
INFLUX_POINTS = [
    *(
        ("t measurement='air x' room=a", *each, T)
        for each in {"t": 20.5, "n": 3, "s": "a, b", "on": 1}.items()
    ),
    ("t measurement=air room=b", "t", -18, None),
]
MIXED = ("[0].ts", "[0].values", "[1].a")


class Shape(NamedTuple):
    payloads: Sequence
    # "2 by id: t@, h" means two sensors, named by `id`, with two fields. Points of `t` state their time.
    series: str
    # In the order shown: the kind, "warning" or "note", and any rule, which is "ready" or a "comment".
    doubts: str = ""
    says: str = ""  # words of the printed advice
    points: Sequence = ()  # of the first message, as if its topic were `t`
    corrected: Sequence = ()  # the same under the suggested rule
    arrival: Callable[[int], int] = lambda n: 0  # of each message, in seconds from NOON
    is_ordinary: bool = False  # the first few messages draw no warning either


def run(make, count=40):
    return [each if isinstance(each, str) else json.dumps(each) for each in map(make, range(count))]


def noise(n, scale=0.3):
    return round(random.Random(n).gauss(0, scale), 2)


def pick(n, *choices):
    return random.Random(f"pick {n}").choice(choices)


def two(n):
    """Return the reading of a room or of a freezer, in turn."""
    return (20.5, -18.5)[n % 2] + (n and noise(n))


def hive(n, size):
    """Return a message from one of *size* devices, which report at random."""
    number = pick(n, *range(size)) + 3
    return {"hive": number, "kg": 20 + number * 17 % 41 + noise(n)}


def among_thermometers(n, readings):
    """Return a message from one of four devices. The first sends *readings*, and the others often fall."""
    turn, device = divmod(n, 4)
    return {
        "device": f"d{device}",
        "ts": T - 6000 + 600 * turn,
        "v": (9, 7, 5)[turn % 3] if device else readings[turn],
    }


def chirpstack_uplink(n):
    reception = {
        "gatewayId": pick(n, "0016c001f153a14c", "0016c001f153a2ff"),
        "uplinkId": pick(n, *range(65_536)),
        "channel": pick(n + 50, *range(8)),
        "rssi": -70 - n % 3,
    }
    return {
        "deduplicationId": str(uuid.UUID(int=n)),
        "time": datetime.fromtimestamp(T + n, UTC).isoformat(),
        "deviceInfo": {"deviceName": "cellar", "devEui": "a84041000181c61b"},
        "devAddr": "00189a40",
        "fCnt": n,
        "object": {"temperature": 20 + noise(n)},
        "rxInfo": [reception],
        "txInfo": {"frequency": 867_100_000 + 200_000 * reception["channel"]},
    }


def wobble(n, scale):
    return round(random.Random(f"{n} {scale}").gauss(0, scale), 2)


def iso(second):
    return datetime.fromtimestamp(second, UTC).isoformat()


def databus(n, qc=3):
    levels = {"101": 20.5, "102": 1500.5, "103": 4.5}
    entries = enumerate(levels.items())
    return {
        "seq": n,
        "vals": [{"id": id, "qc": qc, "ts": iso(T + n - k), "val": v} for k, (id, v) in entries],
    }


def slowly(n):
    return 120 * (n - 40)


def turn(n):
    """Return one of three devices. Each reports once in a round, in changing order."""
    return random.Random(n // 3).sample(range(3), 3)[n % 3]


def total(device, n):
    return (1000.25, 2500.25, 4000.25)[device] + n // 3 / 10


def with_outage(n):
    return 0.5 if 10 < n < 20 else 8000.5 + n


def three_phases(n):
    return {"Pa": 100.5, "Qa": 1, "Qb": 2, "Qc": 0 if n in (4, 9) else 3}


def air_sensor(*, has_dust, chip=""):
    values = {"SDS_P1": "9.10", "SDS_P2": "4.30"} if has_dust else {}
    values |= {f"{chip}temperature": "22.70", f"{chip}humidity": "41.20", f"{chip}pressure": "100325.50"}
    return {"sensordatavalues": [{"value_type": name, "value": value} for name, value in values.items()]}


def probes(n):
    working = [{"id": "28-A", "temp": 23.2}, {"id": "28-B", "temp": 55}][n >= 30 :]
    return {f"sensor{slot}": probe for slot, probe in enumerate(working, 1)}


# By topic.
SHAPES = {
    # Single messages.
    "object": Shape([{"a": 1}], "a", points=[("t", "a", 1, None)]),
    "gzip": Shape([gzip.compress(b'{"a":1}', mtime=0)], "a", points=[("t", "a", 1, None)]),
    "signed number": Shape([" +21.5\n"], "value", points=[("t", "value", 21.5, None)]),
    "off": Shape(["OFF"], "value", points=[("t", "value", 0, None)]),
    "sentence": Shape(["a = b"], "value", points=[("t", "value", "a = b", None)]),
    "list of numbers": Shape([[4, 5]], "[0], [1]", points=[("t", "[0]", 4, None), ("t", "[1]", 5, None)]),
    "values as a number": Shape(
        [{"ts": T_MS, "values": 1, "a": 2}], "values@, a@", points=[("t", "values", 1, T), ("t", "a", 2, T)]
    ),
    "unlike entries": Shape(
        [[{"ts": 1, "values": 2}, {"a": 3}]],
        "[0].ts, [0].values, [1].a",
        "split note",
        points=[("t", name, n, None) for n, name in enumerate(MIXED, 1)],
    ),
    "id alone": Shape([{"id": 5}], "id", points=[("t", "id", 5, None)]),
    "named id": Shape([{"id": "fridge-2", "a": 4}], "1 by id: a", points=[("t id=fridge-2", "a", 4, None)]),
    "id msg-1234": Shape(
        [{"id": "msg-1234", "a": 4}], "id, a", points=[("t", "id", "msg-1234", None), ("t", "a", 4, None)]
    ),
    "id deadbeef": Shape(
        [{"id": "deadbeef", "a": 4}], "id, a", points=[("t", "id", "deadbeef", None), ("t", "a", 4, None)]
    ),
    "id f47ac10b-58cc": Shape(
        [{"id": "f47ac10b-58cc", "a": 4}],
        "id, a",
        points=[("t", "id", "f47ac10b-58cc", None), ("t", "a", 4, None)],
    ),
    "id x7Kq2pZ": Shape(
        [{"id": "x7Kq2pZ", "a": 4}], "id, a", points=[("t", "id", "x7Kq2pZ", None), ("t", "a", 4, None)]
    ),
    "sensor alone": Shape([{"sensor": 512}], "sensor", points=[("t", "sensor", 512, None)]),
    "sensor as a reading": Shape(
        [{"sensor": 21.5, "ts": T_MS}], "sensor@", points=[("t", "sensor", 21.5, T)]
    ),
    "state and mode": Shape(
        [{"state": "ON", "mode": "heat"}],
        "state, mode",
        points=[("t", "state", 1, None), ("t", "mode", "heat", None)],
    ),
    "readings of sensors": Shape(
        [{"mac": "m", "ts": T_MS, "readings": [{"sensor": "a", "v": 1}, {"sensor": "b", "v": 2}]}],
        "2 by mac sensor: v@",
        points=[("t mac=m sensor=a", "v", 1, T), ("t mac=m sensor=b", "v", 2, T)],
    ),
    "sensor as an object": Shape([{"sensor": {"t": 5}}], "sensor.t", points=[("t", "sensor.t", 5, None)]),
    "rtl_433": Shape(
        [{"id": 77, "temperature_C": -18}],
        "1 by id: temperature_C",
        points=[("t id=77", "temperature_C", -18, None)],
    ),
    "time alone": Shape(
        [{"time": "2026-11-27 12:59:00"}],
        "time",
        "time warning, comment; text note",
        points=[("t", "time", "2026-11-27 12:59:00", None)],
    ),
    "location": Shape([{"lat": 60, "tst": T}], "lat@", points=[("t", "lat", 60, T)]),
    "kepware": Shape(
        [KEPWARE], "Oven.Temp@, Motor.Rpm@", points=[("t", "Oven.Temp", 20, T), ("t", "Motor.Rpm", 1450, T)]
    ),
    "opc ua": Shape([OPC_UA], "1 by DataSetWriterId: p@", points=[("t DataSetWriterId=3", "p", 2, T)]),
    "telegraf": Shape([TELEGRAF], "1 by name host: load@", points=[("t name=cpu host='a b'", "load", 1, T)]),
    "telegraf batch": Shape(
        [{"metrics": [TELEGRAF]}], "1 by name host: load@", points=[("t name=cpu host='a b'", "load", 1, T)]
    ),
    "thingsboard": Shape([[{"ts": T_MS, "values": {"a": 1}}]], "a@", points=[("t", "a", 1, T)]),
    "senml base": Shape(
        [[{"bn": "dev:", "bv": 20, "n": "temp", "v": 1.5, "loc": "hall"}]],
        "dev:temp",
        points=[("t", "dev:temp", 21.5, None)],
    ),
    "senml quantities": Shape(
        run(
            lambda n: [{"bn": "dev", "bu": "%RH", "v": 20 + n}, {"u": "lon", "v": 24.3}, {"n": ":t", "v": 4}]
        ),
        "2 by unit: dev; dev:t",
        points=[("t unit=%RH", "dev", 20, None), ("t unit=lon", "dev", 24.3, None), ("t", "dev:t", 4, None)],
    ),
    "senml with one unit": Shape(
        [[{"bn": "t", "bu": "K"}, {"u": "Cel", "v": 1}, {"u": "", "v": 2}, {"n": "2", "v": 3}]],
        "t, t2",
        points=[("t", "t", 1, None), ("t", "t", 2, None), ("t", "t2", 3, None)],
    ),
    "json lines": Shape(
        ['{"mac":"x","a":1}\n{"mac":"y","a":2}'],
        "2 by mac: a",
        points=[("t mac=x", "a", 1, None), ("t mac=y", "a", 2, None)],
    ),
    "influx": Shape([INFLUX], "2 by measurement room: t@, n@, s@, on@, t", points=INFLUX_POINTS),
    "cut json": Shape(['{"a":'], "quarantine: not JSON"),
    "binary": Shape([b"\xff"], f"quarantine: {NOT_UTF_8}"),
    "nested": Shape(
        [
            {
                "metrics": [
                    {"timestamp": T_MS + n, "data": [{"name": "core", "value": "19"}]} for n in (0, 200)
                ],
                "request_id": "a",
            }
        ],
        "metrics[0].timestamp, metrics[0].data[0].name, metrics[0].data[0].value, metrics[1].timestamp, "
        "metrics[1].data[0].name, metrics[1].data[0].value, request_id",
        "split warning, comment",
    ),
    # Misread topics, which the suggested rule corrects.
    "text label": Shape(
        run(lambda n: {"where": "ab"[n % 2], "t": two(n), "ts": T + n, "pump": "ON", "mac": "m"}),
        "1 by mac: where@, t@, pump@",
        "mixed note, comment",
        corrected=[("t mac=m where=a", "t", 20.5, T), ("t mac=m where=a", "pump", 1, T)],
    ),
    "similar sensors": Shape(
        run(lambda n: {"q": pick(n, "a", "b", "c") if n else "a", "t": 20 + (n and noise(n))}),
        "q, t",
        "mixed note, comment",
        corrected=[("t q=a", "t", 20, None)],
    ),
    "integer label": Shape(
        run(lambda n: {"k": 3 + n % 2, "t": two(n)}),
        "k, t",
        "mixed note, comment",
        corrected=[("t k=3", "t", 20.5, None)],
    ),
    "source": Shape(
        run(lambda n: {"source": ("button", "timer")[n % 2], "wh": 500 + n}),
        "source, wh",
        "mixed warning, comment",
        corrected=[("t source=button", "wh", 500, None)],
    ),
    "plain id": Shape(
        run(lambda n: {"id": n % 2, "t": two(n)}),
        "id, t",
        "mixed warning, comment",
        corrected=[("t id=0", "t", 20.5, None)],
    ),
    "nested label": Shape(
        run(lambda n: {"meta": {"room": "ab"[n // 15 % 2]}, "t": 20 + n}),
        "meta.room, t",
        "mixed warning, comment",
        corrected=[("t meta.room=a", "t", 20, None)],
    ),
    "label in a list": Shape(
        run(lambda n: {"b": 3, "items": [{"q": "ab"[n % 2], "x": two(n)}]}),
        "b, items[0].q, items[0].x",
        "mixed note, comment",
        corrected=[("t q=a", "x", 20.5, None), ("t", "b", 3, None)],
    ),
    "label in a known shape": Shape(
        run(lambda n: {"ts": T + n, "values": {"room": "ab"[n % 2], "t": two(n)}}),
        "room@, t@",
        "mixed warning, comment",
        corrected=[("t values.room=a", "room", "a", T), ("t values.room=a", "t", 20.5, T)],
    ),
    "awkward key": Shape(
        run(lambda n: {'a"\\\x1b\x7f': "ab"[n % 2], "t": two(n)}),
        'a"\\\x1b\x7f, t',
        "mixed note, comment",
        corrected=[("t 'a\"\\\\\\x1b\\x7f'=a", "t", 20.5, None)],
    ),
    "counter": Shape(
        run(lambda n: {"time": T + n, "model": "PM", "id": 1001 + n, "kw": 4.2}),
        "40 by model id: kw@",
        "split note, comment",
        corrected=[("t model=PM", "id", 1001, T), ("t model=PM", "kw", 4.2, T)],
    ),
    "only tag": Shape(
        run(lambda n: {"idx": n, "t": 1}),
        "40 by idx: t",
        "split note, comment",
        corrected=[("t", "idx", 0, None), ("t", "t", 1, None)],
    ),
    "one curve": Shape(
        run(lambda n: {"node_id": n, "t": n / 10}),
        "40 by node_id: t",
        "split note, comment",
        corrected=[("t", "node_id", 0, None), ("t", "t", 0, None)],
    ),
    "unknown time key": Shape(
        run(lambda n: {"measured_at": datetime.fromtimestamp(T + n, UTC).isoformat(), "t": 1}),
        "measured_at, t",
        "time warning, comment",
        corrected=[("t", "measured_at", "2026-11-27T11:59:00+00:00", T), ("t", "t", 1, T)],
    ),
    "collectd": Shape(
        run(lambda n: f"{T + n}.5:{1714962432 + n}\0"),
        "value",
        "text warning, comment",
        corrected=[("t", "v1", 1714962432, T + 0.5)],
    ),
    "csv": Shape(
        run(lambda n: f"21.5,{n},7"),
        "value",
        "text warning, ready",
        corrected=[("t", "v1", 21.5, None), ("t", "v2", 0, None), ("t", "v3", 7, None)],
    ),
    "csv header": Shape(
        run(lambda n: f"time;t\r\n{T + n};21,5"),
        "value",
        "text warning, comment",
        corrected=[("t", "t", 21.5, T)],
    ),
    "xml": Shape(
        run(lambda n: f'<?xml version="1.0"?>\n<r id="a">\n <t>{21.5 + n}</t>\n <h>40</h>\n</r>'),
        "value",
        "text warning, ready",
        corrected=[("t", "id", "a", None), ("t", "t", 21.5, None), ("t", "h", 40, None)],
    ),
    "pairs": Shape(
        run(lambda n: f"T={21 + n},5 H=40%"),
        "value",
        "text warning, ready",
        corrected=[("t", "T", 21.5, None), ("t", "H", 40, None)],
    ),
    "two pairs": Shape(
        run(lambda n: f"T={20.1 + n} H=49.8"),
        "value",
        "text warning, ready",
        corrected=[("t", "T", 20.1, None), ("t", "H", 49.8, None)],
    ),
    "label and number": Shape(
        run(lambda n: f"Temp: {21.5 - n}"),
        "value",
        "text warning, ready",
        corrected=[("t", "Temp", 21.5, None)],
    ),
    "decimal comma": Shape(
        run(lambda n: f"{21 + n},5"), "value", "text warning, comment", corrected=[("t", "value", 21.5, None)]
    ),
    "unit": Shape(
        run(lambda n: "offline" if n == 5 else "21.5 C"),
        "value",
        "text warning, ready",
        corrected=[("t", "value", 21.5, None)],
    ),
    "unit in JSON": Shape(
        run(lambda n: {"t": f"{21.5 + n} C", "rssi": -70, "ts": T}),
        "t@, rssi@",
        "text warning, ready",
        corrected=[("t", "t", 21.5, T), ("t", "rssi", -70, T)],
    ),
    "numbered names": Shape(
        run(lambda n: {"id": f"pump-{100 - n}", "t": 4}),
        "id, t; 39 by id: t",
        "mixed warning, comment",
        corrected=[("t id=pump-100", "t", 4, None)],
    ),
    "milliseconds": Shape(
        run(lambda n: {"timestamp_ms": (T - 28_000 + 700 * n) * 1000, "value": 21}),
        "timestamp_ms, value",
        "time warning, comment",
        corrected=[("t", "timestamp_ms", (T - 28_000) * 1000, T - 28_000), ("t", "value", 21, T - 28_000)],
    ),
    "timed pairs": Shape(
        run(lambda n: {"samples": [[T + n, 20], [T + n + 1, 21]]}),
        "samples[0][0], samples[0][1], samples[1][0], samples[1][1]",
        "split warning, comment",
        corrected=[("t", "value", 20, T), ("t", "value", 21, T + 1)],
    ),
    "timed list": Shape(
        run(lambda n: {"b": 3, "samples": [{"ts": T + n, "t": 22}, {"ts": T + n - 60, "t": 21}]}),
        "b, samples[0].ts, samples[0].t, samples[1].ts, samples[1].t",
        "split warning, comment",
        corrected=[("t", "t", 22, T), ("t", "t", 21, T - 60), ("t", "b", 3, None)],
    ),
    "address": Shape(
        run(lambda n: {"info": {"devEui": "0a"}, "devAddr": f"7a0{n // 20}", "v": 3.9}),
        "2 by devAddr: info.devEui, v",
        "split warning, comment",
        corrected=[("t info.devEui=0a", "devAddr", "7a00", None), ("t info.devEui=0a", "v", 3.9, None)],
    ),
    "new unit": Shape(
        run(lambda n: {"value": 900, "unit": "W"} if n < 39 else {"value": 1.1, "unit": "kW"}),
        "value, unit",
        "mixed warning, comment",
        corrected=[("t unit=W", "value", 900, None)],
    ),
    # No rule is safe without the user's knowledge.
    "keys": Shape(run(lambda n: {str(T + n): 6.9}), "40 fields", "split note", says="new key"),
    "words": Shape(run(lambda n: pick(n, "online", "offline")), "value"),
    "thousands": Shape(run(lambda n: f"1,{200 + n} W"), "value", "text note", says="No message gave"),
    "units": Shape(run(lambda n: pick(n, "900 W", "1.2 kW")), "value", "text note", says="No message gave"),
    "senml": Shape(
        run(lambda n: [{"n": "p", "u": "W" if n else "kW", "v": 1}]),
        "p",
        "mixed warning",
        says="several units",
    ),
    "positions": Shape(
        run(lambda n: {"probes": [{"t": 20.5}, {"t": -18.5}]}),
        "probes[0].t, probes[1].t",
        "split note",
        says="position",
    ),
    "numbered messages": Shape(
        run(lambda n: {"id": n, "t": noise(n)}), "id, t", "unclear note, comment", says="If it names"
    ),
    "pieces": Shape(
        run(lambda n: {"ts": T + n // 3, "pieces": 1}),
        "pieces@",
        "time note, comment",
        says='repeats = "keep"',
    ),
    "stuck": Shape(
        run(lambda n: {"ts": T, "v": 20 + n % 2}), "v@", "time note, comment", says="stands still"
    ),
    "inverter": Shape(
        run(lambda n: 1 if 10 < n < 20 else 8000 + n),
        "value",
        "meter warning, comment",
        says='value = "KIND"',
    ),
    "sleeping inverter": Shape(
        run(lambda n: 0 if 10 < n < 20 else 8000 + n), "value", "meter warning, comment"
    ),
    "stuck later": Shape(
        run(lambda n: {"ts": T + min(n, 9), "v": 20 + n % 2}), "v@", "time note, comment", says="stands still"
    ),
    "inputs": Shape(
        run(lambda n: {"b": 3, "inputs": [{"channel": n % 2, "t": two(n)}]}),
        "b, inputs[0].channel, inputs[0].t",
        "mixed warning, comment",
        says="If it names",
    ),
    "levels": Shape(run(two), "value", "mixed note", says="between levels"),
    "random turns": Shape(
        run(lambda n: hive(n, 3)),
        "hive, kg",
        "mixed note, comment",
        says='payload_tags = ["hive"]',
    ),
    "one inverter": Shape(
        run(lambda n: among_thermometers(n, [8000, 8001, *[1] * 6, 8002, 8003])),
        "4 by device: v@",
        "meter warning, comment",
        says='v = "KIND"',
    ),
    "one draught": Shape(
        run(lambda n: among_thermometers(n, [20, 20.1, 20.2, 20.3, 20.4, 20.5, 17, 17.1, 17.2, 17.3])),
        "4 by device: v@",
        "unclear note, comment",
        says='v = "KIND"',
    ),
    "dip": Shape(run(lambda n: 0.42 if n == 9 else 8000 + n), "value"),
    "tele/gas/SENSOR": Shape(run(lambda n: {"Gas": {"m3": 0 if n == 9 else 5000 + n}}), "Gas.m3"),
    "tank": Shape(run(lambda n: 30 if n == 9 else 100 + n), "value", "meter warning, comment"),
    "tele/probes/SENSOR": Shape(
        run(lambda n: {"DS18B20-1": {"Id": f"0316E{n // 30}", "Temperature": two(n // 30)}}),
        "DS18B20-1.Id, DS18B20-1.Temperature",
        "mixed warning, comment",
        says="DS18B20-1.Id",
    ),
    "chirpstack": Shape(
        run(chirpstack_uplink),
        "1 by devAddr: deduplicationId@, deviceInfo.deviceName@, deviceInfo.devEui@, fCnt@, "
        "object.temperature@, rxInfo[0].gatewayId@, rxInfo[0].uplinkId@, rxInfo[0].channel@, "
        "rxInfo[0].rssi@, txInfo.frequency@",
        "split note, comment; unclear note, comment",
        says="deviceInfo.devEui",
    ),
    "random fleet": Shape(
        run(lambda n: hive(n, 500), 1500), "hive, kg", "mixed note, comment", says='["hive"]'
    ),
    "two rules": Shape(
        run(lambda n: {"t": f"{20 + n},5", "taken": T - 200_000 + n}, 9),
        "t, taken",
        "text warning, ready; time note, comment",
        says="A ready rule is also given for this topic",
    ),
    "stopped": Shape(
        run(lambda n: {"ts": T + min(n, 34), "v": n / 4}),
        "v@",
        "time warning, comment",
        says='clock = "arrival"',
        arrival=lambda n: 600 * (n >= 38),
    ),
    "bad entries": Shape(
        run(lambda n: databus(n, qc=0 if n == 4 else 3), 30),
        "seq, vals[0].id, vals[0].qc, vals[0].ts, vals[0].val, vals[1].id, vals[1].qc, vals[1].ts, "
        "vals[1].val, vals[2].id, vals[2].qc, vals[2].ts, vals[2].val",
        "split warning, comment; quality warning",
        says="a rule with records and quality",
    ),
    "stray json": Shape(run(lambda n: {"t": "21,5 C" if n == 7 else 20.25 + n}, 30), "t"),
    "stray bare": Shape(run(lambda n: "21,5 C" if n == 7 else 20.25 + n, 30), "value"),
    "rooms": Shape(
        run(lambda n: [{"ts": T + n - k, "room": room, "t": 20.5} for k, room in enumerate("abc")], 30),
        "room@, t@",
        "mixed warning, comment",
    ),
    # Any whole number or text may name sensors, so some readings draw a needless note.
    "addresses from 1": Shape(
        run(lambda n: {"slave": 1 + turn(n), "kw": (4.1, 8.2, 12.0)[turn(n)]}, 90),
        "slave, kw",
        "mixed note, comment",
        says='payload_tags = ["slave"]',
    ),
    "addresses from 11": Shape(
        run(lambda n: {"slave": 11 + turn(n), "kw": (4.1, 8.2, 12.0)[turn(n)]}, 90),
        "slave, kw",
        "mixed note, comment",
        says='payload_tags = ["slave"]',
    ),
    # A whole-number reading must not hide the doubt about the sensors.
    "addresses and humidity": Shape(
        run(lambda n: {"slave": 1 + turn(n), "t": 9 * turn(n) + noise(n), "hum": 40 + n % 7}, 90),
        "slave, t, hum",
        "mixed note, comment",
        says='payload_tags = ["slave"]',
    ),
    "addresses from 11 and humidity": Shape(
        run(lambda n: {"slave": 11 + turn(n), "t": 9 * turn(n) + noise(n), "hum": 40 + n % 7}, 90),
        "slave, t, hum",
        "mixed note, comment",
        says='payload_tags = ["slave"]',
    ),
    "levels and humidity": Shape(
        run(lambda n: {"t": two(n), "hum": 40 + n % 7}),
        "t, hum",
        "mixed note; mixed note, comment",
        says="jumps between levels",
    ),
    "numbered loads": Shape(
        run(lambda n: {"load": 1 + turn(n), "kw": 4.1 * turn(n)}), "load, kw", "mixed note, comment"
    ),
    "named uses": Shape(
        run(lambda n: {"usage": ("lights", "pumps")[n % 2], "kw": two(n)}), "usage, kw", "mixed note, comment"
    ),
    "cpu": Shape(
        run(lambda n: {"cpu": pick(n, *range(20, 26)), "t": 50 + noise(n)}), "cpu, t", "mixed note, comment"
    ),
    "machine": Shape(
        run(lambda n: {"temp": 61.3 + noise(n), "load": pick(n, *range(10, 91, 8))}, 30),
        "temp, load",
        "mixed note, comment",
    ),
    # A doubt about mixed sensors comes before any advice on meters.
    "totals in any order": Shape(
        run(lambda n: {"slave": 11 + turn(n), "kwh": total(turn(n), n)}, 90),
        "slave, kwh",
        "mixed note, comment",
        says='payload_tags = ["slave"]',
    ),
    "totals in turn": Shape(
        run(lambda n: {"slave": 11 + n % 3, "kwh": total(n % 3, n)}, 90),
        "slave, kwh",
        "mixed note, comment",
        says='payload_tags = ["slave"]',
    ),
    "nameless totals": Shape(run(lambda n: {"kwh": total(n % 3, n)}, 90), "kwh", "mixed note"),
    "inverter and address": Shape(
        run(lambda n: {"slave": 11 + n % 2, "kwh": with_outage(n)}),
        "slave, kwh",
        "mixed warning, comment; meter warning, comment",
    ),
    "inverter and room": Shape(
        run(lambda n: {"room": "ab"[n % 2], "kwh": with_outage(n)}),
        "room, kwh",
        "mixed warning, comment; meter warning, comment",
    ),
    "inverter and id": Shape(
        run(lambda n: {"id": n, "kwh": with_outage(n)}),
        "id, kwh",
        "mixed warning, comment; meter warning, comment",
    ),
    "inverter and gateways": Shape(
        run(lambda n: {"rxInfo": [{"gatewayId": "ab"[n % 2]}], "kwh": with_outage(n)}),
        "rxInfo[0].gatewayId, kwh",
        "meter warning, comment; unclear note, comment",
    ),
    "inverters in a list": Shape(
        run(lambda n: {"all": [{"kwh": with_outage(n)}, {"kwh": 0.5}]}),
        "all[0].kwh, all[1].kwh",
        "split warning; meter warning, comment",
    ),
    # Entries that move up when another is missing.
    "steady list": Shape(
        run(lambda n: air_sensor(has_dust=True), 30),
        "sensordatavalues[0].value_type, sensordatavalues[0].value, sensordatavalues[1].value_type, "
        "sensordatavalues[1].value, sensordatavalues[2].value_type, sensordatavalues[2].value, "
        "sensordatavalues[3].value_type, sensordatavalues[3].value, sensordatavalues[4].value_type, "
        "sensordatavalues[4].value",
        "split note",
    ),
    "shrinking list": Shape(
        run(lambda n: air_sensor(has_dust=n % 10 != 5), 30),
        "sensordatavalues[0].value_type, sensordatavalues[0].value, sensordatavalues[1].value_type, "
        "sensordatavalues[1].value, sensordatavalues[2].value_type, sensordatavalues[2].value, "
        "sensordatavalues[3].value_type, sensordatavalues[3].value, sensordatavalues[4].value_type, "
        "sensordatavalues[4].value",
        "mixed warning, comment",
        says="value_type",
    ),
    "shrinking list of chips": Shape(
        run(lambda n: air_sensor(has_dust=n % 10 != 5, chip="BME280_"), 30),
        "sensordatavalues[0].value_type, sensordatavalues[0].value, sensordatavalues[1].value_type, "
        "sensordatavalues[1].value, sensordatavalues[2].value_type, sensordatavalues[2].value, "
        "sensordatavalues[3].value_type, sensordatavalues[3].value, sensordatavalues[4].value_type, "
        "sensordatavalues[4].value",
        "mixed warning, comment",
    ),
    "moving probes": Shape(
        run(probes), "sensor1.id, sensor1.temp, sensor2.id, sensor2.temp", "mixed warning, comment"
    ),
    # Right data, with the condition of the rule that would spoil it.
    "sensors in a list": Shape(
        run(databus, 30),
        "seq, vals[0].id, vals[0].qc, vals[0].ts, vals[0].val, vals[1].id, vals[1].qc, vals[1].ts, "
        "vals[1].val, vals[2].id, vals[2].qc, vals[2].ts, vals[2].val",
        "split warning, comment",
        says='payload_tags = ["id"]',
    ),
    "late upload": Shape(
        run(lambda n: {"ts": T - 3540 + n, "t": 20.5}, 30),
        "t@",
        "time warning, comment",
        says="never sent late",
    ),
    "forecast": Shape(
        run(lambda n: {"ts": T + 7260 + n, "t": 20.5}, 30),
        "t@",
        "time warning, comment",
        says="never sent late",
    ),
    "next service": Shape(
        run(lambda n: {"due": iso(T + 100 + n), "t": 20.5}, 30),
        "due, t",
        "time warning, comment",
        says="when the reading was taken",
    ),
    "leading count": Shape(
        run(lambda n: f"{T - 5000 + n};20.5", 30),
        "value",
        "text warning, comment",
        says="when the reading was taken",
    ),
    "late local time": Shape(
        run(lambda n: {"time": f"2026-11-27 11:00:{n:02}", "t": 20.5}, 30),
        "time, t",
        "time warning, comment",
        says="form and zone",
    ),
    "clock at its build date": Shape(
        run(lambda n: {"ts": 1_500_000_000 + n, "t": 20.5}, 30),
        "t@",
        "time warning, comment",
        says="old readings",
    ),
    "bus behind a radio": Shape(
        run(lambda n: {"info": {"devEui": "0a"}, "slave_addr": f"s{n % 2}", "t": 20.5 - 40 * (n % 2)}, 30),
        "2 by slave_addr: info.devEui, t",
        "split warning, comment",
        says="several sensors behind it",
    ),
    "radio link": Shape(
        run(lambda n: {"quality": 170 + n, "t": 20.5}, 30),
        "quality, t",
        "quality warning, comment",
        says="good values",
    ),
    "air": Shape(
        run(lambda n: {"quality": pick(n, "good", "fair", "bad"), "pm": 20.5}, 30),
        "quality, pm",
        "quality warning, comment",
        says="good values",
    ),
    "two columns": Shape(
        run(lambda n: f"{20 + n},43", 30), "value", "text warning, comment", says="two readings need"
    ),
    # Qualities and missing values.
    "status code": Shape(
        run(lambda n: {"Status": BAD, "Val1": 0} if n in (4, 9) else {"Status": 0, "Val1": 12.5}, 30),
        "Status, Val1",
    ),
    "status bits": Shape(run(lambda n: {"status": BAD + 1, "t": 12.5}, 30), "status, t"),
    "qc": Shape(
        run(lambda n: {"qc": 0, "Val1": 0} if n in (4, 9) else {"qc": 3, "Val1": 12.5}, 30),
        "qc, Val1",
        "quality warning, comment",
        says="good = [3]",
    ),
    "mostly bad": Shape(
        run(lambda n: {"qc": 0, "Val1": 0} if n > 2 else {"qc": 3, "Val1": 12.5}, 30),
        "qc, Val1",
        "quality warning, comment",
        says="good = [3]",
    ),
    "own/qc": Shape(
        run(lambda n: {"qc": 0, "Val1": 0} if n in (4, 9) else {"qc": 3, "Val1": 12.5}, 30),
        "qc, Val1",
        "quality warning, comment",
        says="good = [3]",
    ),
    "data value": Shape(run(lambda n: {"Status": BAD * (n == 4), "Value": 12.5}, 30), "Status, Value"),
    "http": Shape(run(lambda n: {"status": pick(n, 200, 404), "ms": 12.5}, 30), "status, ms"),
    "all good": Shape(run(lambda n: {"qc": 3, "Val1": 12.5}, 30), "qc, Val1"),
    "reactive power": Shape(run(three_phases), "Pa, Qa, Qb, Qc"),
    "reactive power and qc": Shape(
        run(lambda n: three_phases(n) | {"qc": 0 if n == 4 else 3}),
        "Pa, Qa, Qb, Qc, qc",
        "quality warning, comment",
        says='path = "qc"',
    ),
    "Qc alone": Shape(
        run(lambda n: {"Qc": 0 if n == 4 else 3, "Val1": 12.5}),
        "Qc, Val1",
        "quality warning, comment",
        says='path = "Qc"',
    ),
    "unset clock": Shape(run(lambda n: {"ts": 0 if n < 5 else T + n, "t": 4.5}), "ts, t, t@", "time warning"),
    "outage": Shape([{"t": 7.6}, {"t": "n/a"}], "t"),
    # Ordinary data.
    "number": Shape(run(lambda n: str(20 + noise(n))), "value", is_ordinary=True),
    "switch": Shape(run(lambda n: ("ON", "OFF")[n % 2]), "value", is_ordinary=True),
    "sometimes unavailable": Shape(
        run(lambda n: "unavailable" if n % 7 == 6 else str(n)), "value", is_ordinary=True
    ),
    "switch and power": Shape(
        run(lambda n: {"relay": ("ON", "OFF")[n % 2], "w": two(n)}), "relay, w", is_ordinary=True
    ),
    "flag and power": Shape(run(lambda n: {"relay": n % 2, "w": two(n)}), "relay, w", is_ordinary=True),
    "status": Shape(
        run(lambda n: {"status": pick(n, "washing", "spinning"), "rpm": noise(n)}),
        "status, rpm",
        is_ordinary=True,
    ),
    "long phases": Shape(
        run(lambda n: {"program": ("wash", "spin")[n // 15 % 2], "rpm": two(n // 15) + noise(n)}),
        "program, rpm",
        is_ordinary=True,
    ),
    "counters": Shape(
        run(lambda n: {"seq": n % 4, "uptime": 10 * n, "t": 20 + noise(n)}),
        "seq, uptime, t",
        is_ordinary=True,
    ),
    "message names": Shape(
        run(lambda n: {"msg_id": str(uuid.UUID(int=n)), "at": f"12:00:{n:02}", "t": noise(n)}),
        "msg_id, at, t",
        is_ordinary=True,
    ),
    "radio": Shape(
        run(lambda n: {"rssi": pick(n, -70, -71), "bars": pick(n + 99, 3, 4), "t": 20 + noise(n)}),
        "rssi, bars, t",
        "mixed note, comment",
        is_ordinary=True,
    ),
    "two scales": Shape(
        run(lambda n: {"c": pick(n, 20, 21), "f": pick(n, 68, 69.8)}),
        "c, f",
        "mixed note, comment",
        is_ordinary=True,
    ),
    "wind": Shape(
        run(lambda n: {"wind": pick(n, "N", "NNE", "SW"), "kmh": 9 + noise(n)}), "wind, kmh", is_ordinary=True
    ),
    "codes": Shape(
        run(lambda n: {"serial": "007", "fw": "1.2.3", "net": pick(n // 20, "4G", "5G"), "t": noise(n)}),
        "1 by serial: fw, net, t",
        is_ordinary=True,
    ),
    "recognized sensors": Shape(
        run(lambda n: {"idx": n % 2, "name": "ab"[n % 2], "t": two(n)}), "2 by idx: name, t", is_ordinary=True
    ),
    "large fleet": Shape(
        run(lambda n: {"device_id": n, "t": 20 + noise(n, 3)}), "40 by device_id: t", is_ordinary=True
    ),
    "many names": Shape(
        run(lambda n: {"name": f"tag{n}", "value": noise(n)}), "40 by name: value", is_ordinary=True
    ),
    "kinds of message": Shape(
        run(lambda n: ({"type": "a", "x": noise(n)}, {"type": "b", "y": noise(n)})[n % 2]),
        "type, x, y",
        is_ordinary=True,
    ),
    "broken": Shape(run(lambda n: '{"a":'), "quarantine: not JSON", is_ordinary=True),
    "whole readings": Shape(
        run(lambda n: {"lux": pick(n, *range(30)), "t": noise(n)}), "lux, t", is_ordinary=True
    ),
    "related readings": Shape(
        run(lambda n: {"w": (w := pick(n, *range(100, 120))), "a": (w + noise(n)) / 230}),
        "w, a",
        "mixed note, comment",
        is_ordinary=True,
    ),
    "last start": Shape(
        run(lambda n: {"started": T - 90_000 + n // 30 * 5000, "t": noise(n)}), "started, t", is_ordinary=True
    ),
    "events": Shape(
        run(lambda n: {"ts": T + n // 3, "seq": n, "pieces": 1}), "seq@, pieces@", is_ordinary=True
    ),
    "homeassistant/sensor/room/state": Shape(
        run(lambda n: {"temperature": 23.2, "humidity": 43.7}), "temperature, humidity", is_ordinary=True
    ),
    "uplink": Shape(
        run(
            lambda n: {
                "end_device_ids": {"device_id": "a", "dev_addr": f"260B0{n // 20}"},
                "correlation_ids": [f"as:up:{n}"],
                "received_at": datetime.fromtimestamp(T + n, UTC).isoformat(),
                "uplink_message": {
                    "f_cnt": n,
                    "frm_payload": pick(n, "AQ==", "Ag==", "Aw=="),
                    "decoded_payload": {"temperature": pick(n, 20.1, 20.2, 20.3)},
                    "rx_metadata": [
                        {"gateway_ids": {"gateway_id": name}, "rssi": -70 - n % 3} for name in "ab"
                    ],
                    "settings": {"frequency": pick(n + 7, "868100000", "868300000", "868500000")},
                    "consumed_airtime": "0.061696s",
                },
            }
        ),
        "end_device_ids.device_id@, end_device_ids.dev_addr@, correlation_ids[0]@, "
        "uplink_message.f_cnt@, uplink_message.frm_payload@, "
        "uplink_message.decoded_payload.temperature@, "
        "uplink_message.rx_metadata[0].gateway_ids.gateway_id@, uplink_message.rx_metadata[0].rssi@, "
        "uplink_message.rx_metadata[1].gateway_ids.gateway_id@, uplink_message.rx_metadata[1].rssi@, "
        "uplink_message.settings.frequency@, uplink_message.consumed_airtime@",
        is_ordinary=True,
    ),
    # Healthy devices, over more than an hour.
    "home/valve": Shape(run(lambda n: {"position": (0, 60, 65, 0)[n // 10]}), "position", arrival=slowly),
    "home/washer": Shape(
        run(lambda n: {"rpm": (0, 50, 55, 1200, 0)[n // 8], "remaining": 20 - n % 20}),
        "rpm, remaining",
        "mixed warning, comment; meter warning, comment",
        arrival=slowly,
    ),
    "home/door": Shape(run(lambda n: ("open", "closed")[n % 2]), "value", arrival=slowly),
    "home/dimmer": Shape(
        run(lambda n: {"brightness": (0, 254, 128, 30)[n // 5 % 4]}), "brightness", arrival=slowly
    ),
    "home/fridge": Shape(
        run(lambda n: {"t": 4 + n % 9 / 4, "w": 80 * (n % 9 < 3)}),
        "t, w",
        "unclear note, comment",
        arrival=slowly,
    ),
    "home/air": Shape(
        run(lambda n: {"co2": 450 + 25 * (n % 25), "t": 21 + wobble(n, 0.1)}),
        "co2, t",
        "mixed note, comment; unclear note, comment",
        arrival=slowly,
    ),
    "host/memory": Shape(
        run(lambda n: {"used_mb": 2000 + 3 * n if n < 25 else 1400 + 3 * n}),
        "used_mb",
        "unclear note, comment",
        arrival=slowly,
    ),
    "host/load": Shape(run(lambda n: abs(1 + wobble(n, 0.4))), "value", arrival=slowly),
    "host/address": Shape(run(lambda n: "192.0.2.17"), "value", "text note", arrival=slowly),
    "host/version": Shape(run(lambda n: "2.14.1"), "value", "text note", arrival=slowly),
    "plant/mill": Shape(
        run(lambda n: {"tool": 3 + n % 4, "load": 40 + wobble(n, 5)}),
        "tool, load",
        "mixed note, comment",
        arrival=slowly,
    ),
    "plant/tank": Shape(
        run(lambda n: {"ts": NOON // SECOND + slowly(n), "level": 90 - 2.5 * (n % 30)}),
        "level@",
        arrival=slowly,
    ),
    "plant/line": Shape(
        run(lambda n: {"pieces": 12 * (n % 24), "state": "running"}), "pieces, state", arrival=slowly
    ),
    "garden/rain": Shape(run(lambda n: {"mm": 120 + 0.3 * (n // 7)}), "mm", arrival=slowly),
    "garden/outside": Shape(
        run(lambda n: round(2 * math.sin(n / 8) + wobble(n, 0.1), 1)), "value", arrival=slowly
    ),
    "owntracks/car/phone": Shape(
        run(lambda n: {"t": "ptu"[n % 3], "lat": 52.5 + n / 1000, "batt": 90 - n // 4}),
        "t, lat, batt",
        "mixed note, comment",
        arrival=slowly,
    ),
    "tele/plug/INFO2": Shape(
        run(lambda n: {"Info2": {"Hostname": "plug-1234", "IPAddress": "192.0.2.9"}}),
        "Info2.Hostname, Info2.IPAddress",
        "text note",
        arrival=slowly,
    ),
    "tele/plug/SENSOR": Shape(
        run(lambda n: {"ENERGY": {"Total": 50 + n / 100, "Today": n % 30 / 100, "Power": 300}}),
        "ENERGY.Total, ENERGY.Today, ENERGY.Power",
        arrival=slowly,
    ),
    "zigbee2mqtt/idle": Shape(
        run(lambda n: {"energy": 14.2 + n // 2 % 2 / 100, "power": 0}), "energy, power", arrival=slowly
    ),
    "zigbee2mqtt/heater": Shape(
        run(lambda n: {"energy": 7 + max(n - 30, 0) / 15, "power": 2000 * (n > 30)}),
        "energy, power",
        arrival=slowly,
    ),
}
