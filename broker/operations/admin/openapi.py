"""Builds the OpenAPI document, and the JSON Schemas that routes declare."""

from __future__ import annotations

from broker.config import VERSION
from broker.operations.admin.routing import Handler, Json, Route, RouteTable, Scope

STRING: Json = {"type": "string"}
INTEGER: Json = {"type": "integer"}
NUMBER: Json = {"type": "number"}
BOOLEAN: Json = {"type": "boolean"}
DATE_TIME: Json = {"type": "string", "format": "date-time"}


def record(**properties: Json) -> Json:
    return {"type": "object", "properties": properties, "required": list(properties)}


def array(items: Json) -> Json:
    return {"type": "array", "items": items}


def nullable(schema: Json) -> Json:
    return {**schema, "type": [schema["type"], "null"]}


def in_cluster(schema: Json, **properties: Json) -> Json:
    """Add the properties that a record has only in a cluster."""
    return {**schema, "properties": schema["properties"] | properties}


def _with_nodes(schema: Json, scope: Scope) -> Json:
    if scope == "pages":
        item = in_cluster(schema["properties"]["items"]["items"], node=STRING)
        return in_cluster(schema, items=array(item), unreachable=array(STRING))
    if scope in ("all", "cluster"):
        return in_cluster(schema, nodes=array(STRING), warnings=array(STRING))
    if scope in ("merged", "queried"):
        return in_cluster(schema, node=STRING, unreachable=array(STRING))
    return in_cluster(schema, node=STRING) if scope == "owner" else schema


def build_document(routes: RouteTable) -> Json:
    paths: Json = {}
    for route, handler in routes.entries:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, handler)
    error = {"description": "The request was refused.", "content": _content(record(error=STRING))}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "pybroker admin API",
            "version": VERSION,
            "description": "Local requests need no token while the broker has neither a token nor a login.",
        },
        "paths": paths,
        "security": [{"token": []}],
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {"Error": error},
        },
    }


def _operation(route: Route, handler: Handler) -> Json:
    responses: Json = {"204": {"description": "Done."}}
    if route.result is not None:
        content = _content(_with_nodes(route.result, route.scope))
        responses = {"200": {"description": "Success.", "content": content}}
    responses |= {status: {"$ref": "#/components/responses/Error"} for status in ("4XX", "503")}
    parameters: list[Json] = []
    operation: Json = {
        "operationId": handler.__name__,
        "summary": handler.__doc__ or "",
        "parameters": parameters,
        "responses": responses,
    }
    if route.scope == "node":
        operation["description"] = "In a cluster, this is the view of the node that answers."
    if route.is_public:
        operation["security"] = []
    if route.placeholder:
        schema = {**STRING, "minLength": 1}
        parameters.append({"name": route.placeholder, "in": "path", "required": True, "schema": schema})
    schemas = {field.name: field.schema() for field in route.fields}
    required = [field.name for field in route.fields if field.default is None]
    if route.method != "POST":
        for name, schema in schemas.items():
            parameters.append({"name": name, "in": "query", "required": name in required, "schema": schema})
    elif schemas:
        body = {**record(**schemas), "required": required, "additionalProperties": False}
        operation["requestBody"] = {"required": bool(required), "content": _content(body)}
    return operation


def _content(schema: Json) -> Json:
    return {"text/plain" if schema is STRING else "application/json": {"schema": schema}}
