"""Print sparkplug.json: payloads encoded by pysparkplug 0.6.1, as hex.

pysparkplug requires paho-mqtt 1, so run this in an environment of its own.
"""

import gzip
import json
import zlib

import pysparkplug as psp
from pysparkplug._protobuf.sparkplug_b_pb2 import Payload

NOON = 1_795_780_800_000
VALUES = {
    **{f"INT{bits}": -7 for bits in (8, 16, 32, 64)},
    **{f"UINT{bits}": 2**bits - 1 for bits in (8, 16, 32, 64)},
    "FLOAT": 0.5,
    "DOUBLE": 0.1,
    "BOOLEAN": True,
    "STRING": "größer",
    "BYTES": b"\x01",
    "INT16_ARRAY": (3, -4),
    "DOUBLE_ARRAY": (0.1,),
    "BOOLEAN_ARRAY": (False, True),
    "STRING_ARRAY": ("a", "b"),
}


def raw(*metrics, **fields):
    """Use the generated protobuf class for features that pysparkplug's own classes lack."""
    return Payload(timestamp=NOON, metrics=metrics, **fields).SerializeToString()


def compressed(algorithm, body):
    metric = {"name": "algorithm", "datatype": 12, "string_value": algorithm}
    return raw(metric, uuid="SPBV1.0_COMPRESSED", body=body)


def quality(code):
    return {"keys": ["Quality"], "values": [{"type": 3, "int_value": code}]}


def motor(**member):
    return {"template_ref": "MotorType", "metrics": [{"name": "rpm", **member}]}


metrics = tuple(psp.Metric(NOON, name, psp.DataType[name], value=value) for name, value in VALUES.items())
inner = raw({"alias": 1, "double_value": 2.5}, seq=1)
history = [{"alias": 1, "double_value": age, "timestamp": NOON - age * 60_000} for age in (60, 30)]
payloads = {
    "types birth": psp.NBirth(NOON, 7, metrics).encode(include_dtypes=True),
    "types data": psp.NData(NOON, 8, metrics).encode(),
    "birth": raw(
        {"name": "p", "alias": 1, "datatype": 10, "double_value": 1},
        {"name": "Motor", "alias": 2, "datatype": 19, "template_value": motor(datatype=3, int_value=0)},
        seq=0,
    ),
    "historical": raw(*(metric | {"is_historical": True} for metric in history), seq=1),
    "deflate": compressed("DEFLATE", zlib.compress(inner)),
    "gzip": compressed("GZIP", gzip.compress(inner, mtime=0)),
    "oversized": compressed("DEFLATE", zlib.compress(bytes(50_000))),
    "command": psp.NCmd(NOON, (psp.Metric(NOON, "p", psp.DataType.DOUBLE, value=999.0),)).encode(),
    "quality": raw(
        *({"alias": 1, "double_value": q, "properties": quality(q)} for q in (0, 192, 500)), seq=1
    ),
    "template": raw({"alias": 2, "template_value": motor(int_value=2**32 - 900)}, seq=1),
    "empty name": raw({"name": "", "alias": 1, "double_value": 2.5}, seq=1),
}
print(json.dumps({name: payload.hex() for name, payload in payloads.items()}, indent=1))
