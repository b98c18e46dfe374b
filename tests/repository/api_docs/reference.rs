//! Writes the reference of the API as Markdown.
//!
//! The page has one section for each service, in which the request and the response follow their
//! first method. Then come the errors, and all other types in order of name.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use prost_reflect::{
    EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    ServiceDescriptor,
};

use super::descriptors::{
    comment, field_comment, files, paragraphs, role, services, short_name, type_name, types_in,
    value_type,
};
use super::stable::{STABLE, stable_methods};

const INTRODUCTION: &str = "\
# API reference

Every node serves these methods with gRPC, as the package \
[`portwarden.v1`](../../proto/portwarden/v1), and as
[JSON over HTTP](../guides/http.md). In JSON, the names of fields are in lowerCamelCase. \
[Write a scheduler](../guides/schedulers.md) shows
how the methods work together. If the cluster identifies its callers, each method needs a \
[role](../guides/security.md#roles).";

const STABLE_INTRODUCTION: &str = "\
## Stable parts

These methods and reasons [stay stable](../guides/upgrades.md#what-stays-stable), and so do the \
listed keys of each reason's metadata.
The section of each message or enum says which of its fields or values do. \
[stable.toml](../../proto/stable.toml) has the whole list.";

/// The path of the statement `package` in the descriptor of a file.
const PACKAGE_STATEMENT: &[i32] = &[2];

pub fn page() -> String {
    let methods = services().iter().flat_map(ServiceDescriptor::methods).collect_vec();
    // A type leaves this map when it gets its section.
    let mut types = types_in(methods.iter().flat_map(|method| [method.input(), method.output()]));

    let mut blocks = vec![INTRODUCTION.to_string(), overview(), stable_section()];
    for service in services() {
        blocks.push(format!("## {}", service.name()));
        blocks.push(comment(&service.parent_file(), service.path()));
        blocks.extend(service.methods().map(|method| method_section(&method, &mut types)));
    }
    blocks.push("## Errors".into());
    for message in file("errors.proto").messages() {
        blocks.push(comment(&message.parent_file(), message.path()));
        blocks.extend(message.child_enums().map(|values| enum_section("###", &values)));
    }
    blocks.push("## Types".into());
    blocks.push(comment(&file("types.proto"), PACKAGE_STATEMENT));
    blocks.extend(types.values().map(|kind| type_section("###", kind)));
    link_pages(&blocks.join("\n\n")) + "\n"
}

fn file(name: &str) -> FileDescriptor {
    files().into_iter().find(|file| file.name().ends_with(name)).unwrap()
}

/// Lists all methods by their service and their role.
fn overview() -> String {
    let mut rows = Vec::new();
    for service in services() {
        for needed in service.methods().map(|method| role(&method)).unique() {
            let methods = service.methods().filter(|method| role(method) == needed);
            let mut links = methods.map(|method| link(method.name(), &method_title(&method)));
            rows.push([link(service.name(), service.name()), needed.into(), links.join(", ")]);
        }
    }
    let others = "[Errors](#errors) and [types](#types) follow after the services.";
    paragraphs([&table(["service", "role", "methods"], rows), others])
}

fn stable_section() -> String {
    let link_to =
        |method: &MethodDescriptor| link(short_name(method.full_name()), &method_title(method));
    let methods = stable_methods().iter().map(link_to).join(", ");
    let reasons = STABLE.reasons.iter().map(|(name, keys)| [format!("`{name}`"), quoted(keys)]);
    paragraphs([STABLE_INTRODUCTION, &methods, &table(["reason", "keys"], reasons.collect())])
}

/// Says which of the fields or values of a type are stable. It is empty for other types.
fn stability(full_name: &str, members: Vec<String>) -> String {
    let Some(stable) = STABLE.types.get(short_name(full_name)) else { return String::new() };
    let others = members.into_iter().filter(|member| !stable.contains(member));
    match others.filter(|member| !member.ends_with("_UNSPECIFIED")).collect_vec() {
        others if others.is_empty() => "[Stable](#stable-parts).".into(),
        others => format!("[Stable](#stable-parts), except for {}.", quoted(&others)),
    }
}

fn quoted(names: &[String]) -> String {
    names.iter().map(|name| format!("`{name}`")).join(", ")
}

/// The first word keeps the anchor of `History.Sum` apart from that of the message `HistorySum`.
fn method_title(method: &MethodDescriptor) -> String {
    format!("Method {}", short_name(method.full_name()))
}

fn method_section(method: &MethodDescriptor, types: &mut BTreeMap<String, Kind>) -> String {
    let messages = [method.input(), method.output()].map(Kind::Message);
    let [request, response] = messages.each_ref().map(type_text);
    let stream = if method.is_server_streaming() { "a stream of " } else { "" };
    let signature = format!("{request} → {stream}{response}. Role: `{}`.", role(method));
    let new = messages.iter().filter_map(|kind| types.remove(type_name(kind)?));
    paragraphs([
        &format!("### {}", method_title(method)),
        &signature,
        &comment(&method.parent_file(), method.path()),
        &new.map(|kind| type_section("####", &kind)).join("\n\n"),
    ])
}

fn type_section(level: &str, kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => message_section(level, message),
        Kind::Enum(values) => enum_section(level, values),
        scalar => unreachable!("{scalar:?} has no section"),
    }
}

fn message_section(level: &str, message: &MessageDescriptor) -> String {
    let row = |field: FieldDescriptor| {
        [format!("`{}`", field.name()), field_type(&field), cell(&field_comment(&field))]
    };
    let fields = match message.fields().map(row).collect_vec() {
        rows if rows.is_empty() => "The message has no fields.".into(),
        rows => table(["field", "type", "description"], rows),
    };
    let title = format!("{level} {}", short_name(message.full_name()));
    let names = message.fields().map(|field| field.name().to_string()).collect();
    let stability = stability(message.full_name(), names);
    paragraphs([&title, &comment(&message.parent_file(), message.path()), &stability, &fields])
}

fn enum_section(level: &str, values: &EnumDescriptor) -> String {
    let file = values.parent_file();
    let rows = values
        .values()
        .map(|value| [format!("`{}`", value.name()), cell(&comment(&file, value.path()))]);
    let title = format!("{level} {}", short_name(values.full_name()));
    let rows = table(["value", "description"], rows.collect());
    let names = values.values().map(|value| value.name().to_string()).collect();
    let stability = stability(values.full_name(), names);
    paragraphs([&title, &comment(&file, values.path()), &stability, &rows])
}

fn field_type(field: &FieldDescriptor) -> String {
    let value = type_text(&value_type(field));
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            format!("map of {} to {value}", type_text(&entry.map_entry_key_field().kind()))
        }
        _ if field.is_list() => format!("list of {value}"),
        _ if field.field_descriptor_proto().proto3_optional() => format!("optional {value}"),
        _ => value,
    }
}

/// Returns a link to a message or an enum, or the name of a scalar type as in a proto file.
fn type_text(kind: &Kind) -> String {
    type_name(kind).map_or_else(|| format!("{kind:?}"), |name| link(name, name))
}

/// Links to a heading, with the anchor that GitHub gives it.
fn link(text: &str, heading: &str) -> String {
    format!("[{text}](#{})", heading.to_lowercase().replace('.', "").replace(' ', "-"))
}

fn table<const N: usize>(header: [&str; N], rows: Vec<[String; N]>) -> String {
    let mut rows = rows.iter().map(|row| format!("| {} |", row.join(" | ")));
    format!("| {} |\n{}|\n{}", header.join(" | "), "|---".repeat(N), rows.join("\n"))
}

/// Puts a comment on one line. Its paragraphs and the items of its lists still begin new lines on
/// the screen.
fn cell(comment: &str) -> String {
    let text = comment.replace("\n\n", "<br><br>").replace("\n- ", "<br>- ");
    text.replace('|', "\\|").split_whitespace().join(" ")
}

/// Converts the files that comments name, such as `docs/reference/limits.md`, into links.
fn link_pages(text: &str) -> String {
    let text = text.replace("The file errors.proto", "The section [Errors](#errors)");
    let mut parts = text.split("docs/");
    let start = parts.next().unwrap().to_string();
    parts.fold(start, |linked, part| {
        let (page, rest) = part.split_once(".md").expect("comments name only pages in docs/");
        format!("{linked}[{page}.md](../{page}.md){rest}")
    })
}
