"""Evaluates the flags of flags.rs with OpenFeature's OFREP provider, at the given URL."""

import sys

from openfeature import api
from openfeature.contrib.provider.ofrep import OFREPProvider
from openfeature.evaluation_context import EvaluationContext

api.set_provider_and_wait(OFREPProvider(sys.argv[1], timeout=60))
client = api.get_client()
staff = EvaluationContext("user-7", {"team": "staff"})

for details, value, outcome in [
    (client.get_boolean_details("shop/pay", False), True, "STATIC"),
    (client.get_integer_details("limit", 0), 7, "STATIC"),
    (client.get_object_details("layout", {}), {"columns": 2}, "STATIC"),
    (client.get_string_details("theme", ""), "light", "DEFAULT"),
    (client.get_string_details("theme", "", staff), "dark", "TARGETING_MATCH"),
    (client.get_boolean_details("split", False, staff), True, "SPLIT"),
    (client.get_boolean_details("split", False), False, "TARGETING_KEY_MISSING"),
    (client.get_boolean_details("disabled", False), False, "DISABLED"),
    (client.get_boolean_details("absent", True), True, "FLAG_NOT_FOUND"),
    (client.get_boolean_details("broken", True), True, "PARSE_ERROR"),
]:
    found = (details.error_code or details.reason).value
    assert (details.value, found) == (value, outcome), details
print("ok")
