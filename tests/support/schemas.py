"""Validates HTTP API responses against their OpenAPI schemas. Undeclared fields count as errors."""

KINDS = {"object": dict, "array": list, "string": str, "number": int | float, "boolean": bool, "null": type(None)}


def check_response(api, name, document):
    """Assert that the JSON response `document` matches the schema of ``/api/v1/NAME`` in the OpenAPI spec `api`."""
    [operation] = api["paths"][f"/api/v1/{name}"].values()
    schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
    mismatches = list(_mismatches(api, schema, document, name))
    assert not mismatches, mismatches


def _mismatches(api, schema, value, where):
    if "$ref" in schema:
        schema = api["components"]["schemas"][schema["$ref"].rpartition("/")[2]]

    if "anyOf" in schema:
        by_option = [list(_mismatches(api, option, value, where)) for option in schema["anyOf"]]
        if all(by_option):
            yield by_option
    elif value not in schema.get("enum", [value]) or not isinstance(value, KINDS.get(schema.get("type"), object)):
        yield f"{where} is {value!r:.60}"
    elif "properties" in schema:
        yield from (f"{where}.{field} is missing" for field in schema["required"] - value.keys())
        yield from (f"{where}.{field} is undeclared" for field in value.keys() - schema["properties"].keys())
        for field in value.keys() & schema["properties"].keys():
            yield from _mismatches(api, schema["properties"][field], value[field], f"{where}.{field}")
    elif "additionalProperties" in schema:
        for field, inner in value.items():
            yield from _mismatches(api, schema["additionalProperties"], inner, f"{where}.{field}")
    elif "items" in schema:
        for inner in value:
            yield from _mismatches(api, schema["items"], inner, f"{where}[]")
