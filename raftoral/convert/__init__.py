"""Convert between typed Python objects, stored values and JSON.

An application's objects are stored as plain values, and read back as the types that its code declares. This
module exports the package's whole interface.
"""

from raftoral.convert.annotations import signature_of
from raftoral.convert.classes import AS_STORED, BARE, is_text
from raftoral.convert.exact import EXACT_VALUES, Values, result_as
from raftoral.convert.hints import (
    flow_result,
    has_fields,
    hints_of,
    mentions_float,
    result_type,
    shape,
    takes_float,
    type_text,
)
from raftoral.convert.json import from_json, json_schema, relaxed, schema_of, to_json
from raftoral.convert.messages import clarify
from raftoral.convert.places import Unreadable
from raftoral.convert.plain import PLAIN_VALUES
from raftoral.convert.plain_decode import copied, fits, from_plain
from raftoral.convert.plain_encode import check_declared, register_type, to_plain
from raftoral.convert.tagged_encode import holds_objects, is_from_elsewhere

__all__ = [
    "AS_STORED",
    "BARE",
    "EXACT_VALUES",
    "PLAIN_VALUES",
    "Unreadable",
    "Values",
    "check_declared",
    "clarify",
    "copied",
    "fits",
    "flow_result",
    "from_json",
    "from_plain",
    "has_fields",
    "hints_of",
    "holds_objects",
    "is_from_elsewhere",
    "is_text",
    "json_schema",
    "mentions_float",
    "register_type",
    "relaxed",
    "result_as",
    "result_type",
    "schema_of",
    "shape",
    "signature_of",
    "takes_float",
    "to_json",
    "to_plain",
    "type_text",
]
