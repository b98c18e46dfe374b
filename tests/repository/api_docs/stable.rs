//! Reads `proto/stable.toml`, the list of the API's stable parts, and checks that they exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use prost_reflect::{EnumDescriptor, Kind, MethodDescriptor, ServiceDescriptor};

use super::descriptors::{comment, files, services, short_name, type_name, value_type};
use crate::sources::read;

pub struct Stable {
    pub methods: Vec<String>,
    /// The keys of the metadata, by reason.
    pub reasons: BTreeMap<String, Vec<String>>,
    /// The fields of each message, and the values of each enum.
    pub types: BTreeMap<String, Vec<String>>,
}

pub static STABLE: LazyLock<Stable> = LazyLock::new(|| {
    let file: toml::Table = read("proto/stable.toml").parse().unwrap();
    Stable {
        methods: file["methods"].clone().try_into().unwrap(),
        reasons: file["reasons"].clone().try_into().unwrap(),
        types: file["types"].clone().try_into().unwrap(),
    }
});

pub fn stable_methods() -> Vec<MethodDescriptor> {
    let all: Vec<_> = services().iter().flat_map(ServiceDescriptor::methods).collect();
    let find = |name: &String| {
        let found = all.iter().find(|method| short_name(method.full_name()) == name);
        found.unwrap_or_else(|| panic!("the stable method {name} is missing")).clone()
    };
    STABLE.methods.iter().map(find).collect()
}

fn find_type(name: &str) -> Kind {
    let (pool, full_name) = (files()[0].parent_pool().clone(), format!("portwarden.v1.{name}"));
    let message = pool.get_message_by_name(&full_name).map(Kind::Message);
    let found = message.or_else(|| pool.get_enum_by_name(&full_name).map(Kind::Enum));
    found.unwrap_or_else(|| panic!("the stable type {name} is missing"))
}

fn reasons() -> EnumDescriptor {
    find_type("Error.Reason").as_enum().unwrap().clone()
}

/// Returns the strings that a source file assigns to its constants whose names have this prefix.
fn constants(file: &str, prefix: &str) -> BTreeSet<String> {
    let text = read(file);
    let lines = text.lines().filter(|line| line.trim_start().starts_with(prefix));
    let values = lines.filter_map(|line| line.split_once("= \"")?.1.split_once('"'));
    let values: BTreeSet<_> = values.map(|(value, _)| value.to_string()).collect();
    assert!(!values.is_empty(), "{file} defines no keys");
    values
}

/// A promise for a method or a field would be empty without one for its type.
#[test]
fn stable_parts_exist_and_have_stable_types() {
    let messages =
        stable_methods().into_iter().flat_map(|method| [method.input(), method.output()]);
    let mut needed: Vec<_> = messages.map(Kind::Message).collect();

    for (name, members) in &STABLE.types {
        let kind = find_type(name);
        for member in members {
            let field = kind.as_message().and_then(|message| message.get_field_by_name(member));
            let value = kind.as_enum().and_then(|values| values.get_value_by_name(member));
            assert!(field.is_some() || value.is_some(), "the stable {name}.{member} is missing");
            needed.extend(field.as_ref().map(value_type));
        }
    }

    for name in needed.iter().filter_map(type_name) {
        assert!(STABLE.types.contains_key(name), "a stable part has the unlisted type {name}");
    }
}

#[test]
fn stable_keys_are_defined_and_described_with_their_reasons() {
    let defined = constants("src/api/proto/error_keys.rs", "pub const");
    for (name, keys) in &STABLE.reasons {
        let reason = reasons().get_value_by_name(name);
        let reason = reason.unwrap_or_else(|| panic!("the stable reason {name} is missing"));
        let description = comment(&reason.parent_file(), reason.path());

        for key in keys {
            assert!(defined.contains(key), "nodes lack the stable key {key}");
            assert!(description.contains(&format!("`{key}`")), "{name} does not describe {key}");
        }
    }
}

/// These libraries must keep working with later nodes.
#[test]
fn python_and_go_read_only_stable_keys() {
    let stable: BTreeSet<_> = STABLE.reasons.values().flatten().collect();
    for (file, prefix) in [
        ("clients/python/src/portwarden_client/_error_keys.py", ""),
        ("clients/go/errors.go", "key"),
    ] {
        for key in constants(file, prefix) {
            assert!(stable.contains(&key), "{file} has the unlisted key {key}");
        }
    }
}
