"""Puts a value into a class, and takes it through a state or a call."""

import dataclasses
import json

import pydantic

import synod
from framework.state.stored_models import Key
from synod.framework.service.tasks._call_codec import CallCodec


def as_dataclass(kind, default=lambda: None):
    fields = [("item", kind, dataclasses.field(default_factory=default)), ("other", int, 0)]
    return dataclasses.make_dataclass("Holder", fields)


def as_model(kind, default=lambda: None):
    return pydantic.create_model("Holder", item=(kind, pydantic.Field(default_factory=default)), other=(int, 0))


def holding(model, item):
    value = model()
    value.item = item
    return value


def codec_for(kind):
    def echo(value): ...

    echo.__annotations__ = {"value": kind, "return": kind}
    return CallCodec(echo)


def through_state(value):
    key = Key()
    with key.request():
        synod.set_state(value)
    with key.request(type(value)) as loaded:
        return loaded


def through_argument(value, sender=None, receiver=None):
    text = codec_for(sender or type(value)).encode_arguments({"value": value})
    return codec_for(receiver or sender or type(value)).decode_arguments(json.loads(text))["value"]


def through_result(value):
    codec = codec_for(type(value))
    return codec.decode_result(json.loads(codec.encode_result(value)))
