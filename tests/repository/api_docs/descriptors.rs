//! Reads the services, types and comments of the API from the descriptors that the build has
//! compiled.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use portwarden_proto::{DESCRIPTORS, methods};
use prost_reflect::{
    DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    ServiceDescriptor,
};

const PACKAGE: &str = "portwarden.v1";

/// Returns the files of the API for clients, without the protocol between the nodes.
pub fn files() -> Vec<FileDescriptor> {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    pool.files().filter(|file| file.package_name() == PACKAGE).collect()
}

pub fn services() -> Vec<ServiceDescriptor> {
    files().iter().flat_map(FileDescriptor::services).collect()
}

/// Converts `portwarden.v1.Stop.Cause` into `Stop.Cause`.
pub fn short_name(full_name: &str) -> &str {
    &full_name[PACKAGE.len() + 1..]
}

/// Returns the short name of a message or an enum, and `None` for a scalar type.
pub fn type_name(kind: &Kind) -> Option<&str> {
    match kind {
        Kind::Message(message) => Some(short_name(message.full_name())),
        Kind::Enum(values) => Some(short_name(values.full_name())),
        _ => None,
    }
}

pub fn url_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// Returns the role that a caller of the method needs.
pub fn role(method: &MethodDescriptor) -> &'static str {
    let path = url_path(method);
    methods::ALL.iter().find(|row| row.path == path).expect("each method has a row").role.name()
}

/// Returns the comment before or behind the item at `path`, with its line breaks.
pub fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let source = file.file_descriptor_proto().source_code_info.as_ref().unwrap();
    let location = source.location.iter().find(|location| location.path == path).unwrap();
    let lines = location.leading_comments().lines().chain(location.trailing_comments().lines());
    lines.map(|line| line.strip_prefix(' ').unwrap_or(line)).join("\n")
}

/// Returns the comment of a field. A member of a `oneof` also gets the names of the members, and
/// their common comment.
pub fn field_comment(field: &FieldDescriptor) -> String {
    let own = comment(&field.parent_file(), field.path());
    let Some(oneof) = field.containing_oneof().filter(|oneof| !oneof.is_synthetic()) else {
        return own;
    };
    let members = oneof.fields().map(|member| format!("`{}`", member.name())).join(", ");
    let common = comment(&field.parent_file(), oneof.path());
    paragraphs([&own, format!("One of {members}. {common}").trim_end()])
}

/// Joins the texts that are not empty.
pub fn paragraphs<const N: usize>(texts: [&str; N]) -> String {
    texts.iter().filter(|text| !text.is_empty()).join("\n\n")
}

/// Returns the type of a field's values. For a map, these are the values of its entries.
pub fn value_type(field: &FieldDescriptor) -> Kind {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => entry.map_entry_value_field().kind(),
        kind => kind,
    }
}

/// Returns these messages, and all messages and enums that they contain, by their short names.
pub fn types_in(messages: impl IntoIterator<Item = MessageDescriptor>) -> BTreeMap<String, Kind> {
    let mut pending = messages.into_iter().map(Kind::Message).collect_vec();
    let mut found = BTreeMap::new();
    while let Some(kind) = pending.pop() {
        let Some(name) = type_name(&kind) else { continue };
        let is_new = found.insert(name.to_string(), kind.clone()).is_none();
        if is_new && let Kind::Message(message) = kind {
            pending.extend(message.fields().map(|field| value_type(&field)));
        }
    }
    found
}
