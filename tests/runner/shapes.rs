//! The shapes of the JSON output, on which scripts rely.

use serde_json::{Value, json};

/// Asserts that a JSON value has the given shape. A shape is
/// - an object: the value has exactly these keys, each with its shape;
/// - an array with one shape: an array of any length whose items have that shape;
/// - a string with a type: `string`, `number`, `decimal`, `bool`, or `map` (with string values).
///   After a `?` the value may also be null.
///
/// `at` is the path of the value, for failure messages.
pub fn assert_shape(value: &Value, shape: &Value, at: &str) {
    match shape {
        Value::Object(keys) => {
            let object =
                value.as_object().unwrap_or_else(|| panic!("{at}: not an object: {value}"));
            let found: Vec<_> = object.keys().collect();
            assert_eq!(found, keys.keys().collect::<Vec<_>>(), "the keys of {at}");
            for (key, shape) in keys {
                assert_shape(&object[key], shape, &format!("{at}.{key}"));
            }
        }
        Value::Array(shape) => {
            let array = value.as_array().unwrap_or_else(|| panic!("{at}: not an array: {value}"));
            for (i, item) in array.iter().enumerate() {
                assert_shape(item, &shape[0], &format!("{at}[{i}]"));
            }
        }
        Value::String(kind) => {
            let fits = match kind.trim_end_matches('?') {
                "string" => value.is_string(),
                "number" => value.is_u64(),
                "decimal" => value.is_number(),
                "bool" => value.is_boolean(),
                "object" => value.is_object(),
                "map" => value.as_object().is_some_and(|map| map.values().all(Value::is_string)),
                other => panic!("{other} is not a type"),
            };
            assert!(
                fits || (kind.ends_with('?') && value.is_null()),
                "{at}: expected {kind}: {value}"
            );
        }
        other => panic!("{other} is not a shape"),
    }
}

/// The shape of an allocation.
pub fn allocation() -> Value {
    let mut shape = json!({
        "name": "string", "uid": "string", "worker": "string", "address": "string",
        "ports": [{"name": "string?", "range": "string", "number": "number"}],
        "gpus": [{
            "index": "number", "uuid": "string?", "memory_bytes": "number", "exclusive": "bool",
            "vendor": "string?",
        }],
        "token": "number", "version": "number", "phase": "string", "lease": "number?",
        "labels": "map", "reason": "string?", "liveness": "string?", "granted_at_ms": "number",
        "owner": "string?", "granted_by": "string?",
        "changed_at_ms": "number", "changed_by": "string?",
        "program": "string?", "stop": "object?", "preemptible": "bool",
        "priority": "number", "time_ms": "number?", "remaining_ms": "number?", "notice": "string?",
        "slot": "string?", "worker_lost": "bool", "uncollected": "bool", "unhealthy": "object?",
        "confirm_within_ms": "number", "swaps": "number", "cpus": "number",
        "memory_bytes": "number",
    });
    // One object with all fields would exceed the recursion limit of `json!`.
    let mut more = json!({
        "first_token": "number", "loopback_ports": ["number"],
        "holder": "object?", "runner": "object?", "supervised": "bool", "lease_ended": "bool",
        "confirmed": "bool", "state": "string", "fills_slot": "bool", "discovery": "string",
        "rank": "object?",
    });
    shape.as_object_mut().unwrap().append(more.as_object_mut().unwrap());
    shape
}

/// The shape of a worker.
pub fn worker() -> Value {
    json!({
        "name": "string", "address": "string", "phase": "string", "phase_before": "string?",
        "labels": "map", "advertise_address": "string?", "gpu_overcommit_percent": "number",
        "gpu_links": [{"a": "number", "b": "number", "link": "string"}],
        "memory_bytes": "number", "memory_held_bytes": "number",
        "cpus": "number", "cpus_held": "number",
        "ranges": [{
            "name": "string", "first": "number", "last": "number", "managed": "number",
            "free": "number", "held": "number", "reserved": "number",
            "quarantined_count": "number", "closing_count": "number", "closing": ["number"],
            "quarantined": [{"number": "number", "reason": "string", "since": "number"}],
        }],
        "reserved": ["number"],
        "gpus": [{
            "index": "number", "uuid": "string?", "model": "string?", "memory_bytes": "number",
            "vendor": "string?",
            "held_bytes": "number", "exclusive": "bool", "holder_count": "number",
            "foreign_use": "bool", "unified_memory": "bool", "resident_bytes": "number",
            "holders": ["string"], "quarantined": "map?",
        }],
        "allocations": "number", "created": "number", "version": "number", "identity": "map?",
    })
}

/// The shape of a member.
pub fn member() -> Value {
    json!({
        "id": "number", "role": "string", "state": "string", "endpoint": "string",
        "applied": "number", "lag": "number",
        "peer_endpoint": "string", "version": "string", "pending": "bool", "spare": "bool",
        "replaced_in_ms": "number?", "name": "string?",
    })
}
