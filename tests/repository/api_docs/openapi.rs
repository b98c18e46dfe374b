//! Writes the OpenAPI description of JSON over HTTP.
//!
//! `base.yaml` has the parts that `proto/` does not define: the headers, the errors, and the two
//! paths with GET. This module adds the services, the unary methods and the messages. It uses
//! OpenAPI 3.0, which most generators support.

use itertools::Itertools as _;
use portwarden_proto::methods;
use prost_reflect::{
    EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};
use serde_json::json;
use serde_norway::{Mapping, Value};

use super::descriptors::{
    comment, field_comment, paragraphs, role, services, short_name, type_name, types_in, url_path,
    value_type,
};

/// The messages in which a type occurs.
#[derive(Clone, Copy)]
struct Usage {
    in_requests: bool,
    in_responses: bool,
}

pub fn description() -> String {
    let mut document: Value = serde_norway::from_str(include_str!("base.yaml")).unwrap();
    let tag = |service: &ServiceDescriptor| {
        let text = comment(&service.parent_file(), service.path());
        described(json!({ "name": service.name() }), &text)
    };
    document["tags"] = services().iter().map(tag).collect();

    let all = services().iter().flat_map(ServiceDescriptor::methods).collect_vec();
    let unary = all.iter().filter(|method| !method.is_server_streaming()).collect_vec();
    for method in &unary {
        document["paths"][url_path(method)]["post"] = unary_operation(method);
    }
    let watch = all.iter().find(|method| url_path(method) == methods::WATCH.info.path).unwrap();
    complete_watch(&mut document["paths"][url_path(watch)]["get"], watch);

    let event = watch.parent_pool().get_message_by_name("portwarden.v1.WatchEvent");
    let requests = types_in(unary.iter().map(|method| method.input()));
    let responses = types_in(unary.iter().map(|method| method.output()).chain(event));
    for (name, kind) in requests.iter().chain(&responses).sorted_by_key(|(name, _)| *name) {
        let usage = Usage {
            in_requests: requests.contains_key(name),
            in_responses: responses.contains_key(name),
        };
        document["components"]["schemas"][name] = match kind {
            Kind::Message(message) => message_schema(message, usage),
            Kind::Enum(values) => enum_schema(values),
            scalar => unreachable!("{scalar:?} has no name"),
        };
    }
    serde_norway::to_string(&document).unwrap()
}

/// Converts JSON, whose keys are sorted, into YAML, which keeps further keys in the order of their
/// insertion.
fn yaml(value: serde_json::Value) -> Value {
    serde_norway::to_value(value).unwrap()
}

/// Adds a description, unless it is empty.
fn described(object: serde_json::Value, text: &str) -> Value {
    let mut object = yaml(object);
    if !text.is_empty() {
        object["description"] = text.into();
    }
    object
}

fn method_text(method: &MethodDescriptor) -> String {
    let role = format!("Role: `{}`.", role(method));
    paragraphs([&comment(&method.parent_file(), method.path()), &role])
}

fn unary_operation(method: &MethodDescriptor) -> Value {
    let content =
        |message| json!({"application/json": {"schema": schema(&Kind::Message(message))}});
    yaml(json!({
        "operationId": short_name(method.full_name()).replace('.', "_"),
        "tags": [method.parent_service().name()],
        "description": method_text(method),
        "parameters": [
            {"$ref": "#/components/parameters/Timeout"},
            {"$ref": "#/components/parameters/RequestId"},
        ],
        "requestBody": {"required": true, "content": content(method.input())},
        "responses": {
            "200": {"description": "The call has succeeded.", "content": content(method.output())},
            "default": {"$ref": "#/components/responses/Failure"},
        },
    }))
}

/// Adds the comment of `Watch` to its operation, and the fields of its request as the query.
fn complete_watch(operation: &mut Value, method: &MethodDescriptor) {
    let parameter = |field: FieldDescriptor| {
        let (name, schema) = (field.json_name(), schema(&field.kind()));
        described(json!({"name": name, "in": "query", "schema": schema}), &field_comment(&field))
    };
    let request = method.input();
    operation["parameters"].as_sequence_mut().unwrap().extend(request.fields().map(parameter));
    let filters = comment(&request.parent_file(), request.path());
    operation["description"] = paragraphs([&method_text(method), &filters]).into();
}

fn message_schema(message: &MessageDescriptor, usage: Usage) -> Value {
    let text = comment(&message.parent_file(), message.path());
    let mut schema = described(json!({"type": "object"}), &text);
    // A node refuses unknown fields, but a client must accept those of a later version.
    if !usage.in_responses {
        schema["additionalProperties"] = false.into();
    }
    // A node sends every field that cannot be unset, but a client can omit it.
    let sent = message.fields().filter(|field| !field.supports_presence());
    let sent = sent.map(|field| field.json_name().to_string()).collect_vec();
    if !usage.in_requests && !sent.is_empty() {
        schema["required"] = sent.into();
    }
    let properties = message.fields().map(|field| (field.json_name().into(), field_schema(&field)));
    schema["properties"] = properties.collect::<Mapping>().into();
    schema
}

fn enum_schema(values: &EnumDescriptor) -> Value {
    let file = values.parent_file();
    let mut items = values.values().filter_map(|value| {
        let text = comment(&file, value.path()).split_whitespace().join(" ");
        (!text.is_empty()).then(|| format!("- `{}`: {text}", value.name()))
    });
    let text = paragraphs([&comment(&file, values.path()), &items.join("\n")]);
    let names = values.values().map(|value| value.name().to_string()).collect_vec();
    described(json!({"type": "string", "enum": names}), &text)
}

fn field_schema(field: &FieldDescriptor) -> Value {
    let (value, text) = (schema(&value_type(field)), field_comment(field));
    let schema = if field.is_map() {
        json!({"type": "object", "additionalProperties": value})
    } else if field.is_list() {
        json!({"type": "array", "items": value})
    } else if value.get("$ref").is_some() && !text.is_empty() {
        // OpenAPI 3.0 ignores a description beside `$ref`.
        json!({ "allOf": [value] })
    } else {
        value
    };
    described(schema, &text)
}

/// Returns the schema of one value in the canonical JSON of protobuf.
fn schema(kind: &Kind) -> serde_json::Value {
    if let Some(name) = type_name(kind) {
        return json!({ "$ref": format!("#/components/schemas/{name}") });
    }
    match kind {
        Kind::Bool => json!({"type": "boolean"}),
        Kind::String => json!({"type": "string"}),
        Kind::Bytes => json!({"type": "string", "format": "byte"}),
        Kind::Int32 => json!({"type": "integer", "format": "int32"}),
        Kind::Uint32 => {
            json!({"type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX})
        }
        Kind::Uint64 => json!({"type": "string", "format": "uint64", "pattern": "^[0-9]+$"}),
        other => panic!("add the schema of the type {other:?} here"),
    }
}
