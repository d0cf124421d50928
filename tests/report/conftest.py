"""Stand-ins for the libraries of the trackers. ``make trackers`` tries the real ones."""

import sys
from types import SimpleNamespace

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format

SCHEMA = """
name: "record.proto"
syntax: "proto3"
message_type {
  name: "Item"
  field { name: "key" number: 1 type: TYPE_STRING }
  field { name: "nested_key" number: 2 type: TYPE_STRING label: LABEL_REPEATED }
  field { name: "value_json" number: 16 type: TYPE_STRING }
}
message_type {
  name: "History"
  field { name: "item" number: 1 type_name: "Item" label: LABEL_REPEATED }
}
message_type {
  name: "Record"
  field { name: "history" number: 2 type_name: "History" }
}
"""


@pytest.fixture
def wandb(monkeypatch):
    """Provide a protobuf class with the fields of W&B's record that the report reads."""
    pool = descriptor_pool.DescriptorPool()
    pool.Add(text_format.Parse(SCHEMA, descriptor_pb2.FileDescriptorProto()))
    record = message_factory.GetMessageClass(pool.FindMessageTypeByName("Record"))
    module = SimpleNamespace(Record=record)
    monkeypatch.setitem(sys.modules, "wandb.proto.wandb_internal_pb2", module)
