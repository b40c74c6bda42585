"""The protobuf message class for Sparkplug B, limited to the fields that decoding uses.

It is built at import time, because generated code works only with matching versions of `protobuf`.
Text fields are declared as bytes, since protobuf implementations treat invalid UTF-8 differently.
"""

from __future__ import annotations

from typing import Any

try:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
    from google.protobuf.message import DecodeError
except ImportError:
    raise ImportError(
        "decoding needs protobuf: run pip install '.[spark]' in the pybroker source folder"
    ) from None

__all__ = ["DecodeError", "PayloadMessage"]

SCALARS = (
    "uint32 int_value",
    "uint64 long_value",
    "float float_value",
    "double double_value",
    "bool boolean_value",
    "bytes string_value",
)
# Field numbers are those of Sparkplug 3.0, section 6.4.1. The fields named *_value form the oneof "value".
MESSAGES = {
    "Payload": {
        1: "uint64 timestamp",
        2: "Metric[] metrics",
        3: "uint64 seq",
        4: "bytes uuid",
        5: "bytes body",
    },
    "Metric": {
        1: "bytes name",
        2: "uint64 alias",
        3: "uint64 timestamp",
        4: "uint32 datatype",
        5: "bool is_historical",
        7: "bool is_null",
        9: "PropertySet properties",
        **dict(enumerate(SCALARS, 10)),
        16: "bytes bytes_value",
        17: "DataSet dataset_value",
        18: "Template template_value",
    },
    "PropertySet": {1: "bytes[] keys", 2: "PropertyValue[] values"},
    "PropertyValue": dict(enumerate(SCALARS, 3)),
    "DataSet": {2: "bytes[] columns", 3: "uint32[] types", 4: "Row[] rows"},
    "Row": {1: "Cell[] elements"},
    "Cell": dict(enumerate(SCALARS, 1)),
    "Template": {2: "Metric[] metrics", 5: "bool is_definition"},
}


def build_payload_class() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="sparkplug_b.proto", syntax="proto2")
    for message_name, fields in MESSAGES.items():
        message = file.message_type.add(name=message_name)
        for number, declaration in fields.items():
            kind, name = declaration.split()
            field = message.field.add(name=name, number=number)
            field.label = field.LABEL_REPEATED if kind.endswith("[]") else field.LABEL_OPTIONAL
            kind = kind.removesuffix("[]")
            if kind in MESSAGES:
                field.type = field.TYPE_MESSAGE
                field.type_name = f".{kind}"
            else:
                field.type = field.Type.Value(f"TYPE_{kind.upper()}")
            if name.endswith("_value"):
                if not message.oneof_decl:
                    message.oneof_decl.add(name="value")
                field.oneof_index = 0
    pool: Any = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Payload"))


PayloadMessage = build_payload_class()
