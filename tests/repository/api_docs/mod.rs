//! Generates `docs/reference/api.md` and `docs/reference/openapi.yaml`, and checks that the
//! committed files are current.
//!
//! The sources are the files in `proto/` with their comments, and the roles in
//! `src/api/proto/methods.rs`. After a change of them, run
//! `UPDATE_GOLDENFILES=1 cargo test --test repository`. `tests/api` compares the description with a
//! node.
//!
//! The usual plug-ins of `protoc` cannot do this: they have neither the roles, nor the server-sent
//! events of `Watch`.

mod descriptors;
mod openapi;
mod reference;
mod stable;

use std::path::Path;
use std::{env, fs};

const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test --test repository";

#[test]
fn reference_is_current() {
    check("docs/reference/api.md", &format!("<!-- {} -->\n\n{}", notice(), reference::page()));
}

#[test]
fn openapi_description_is_current() {
    check("docs/reference/openapi.yaml", &format!("# {}\n{}", notice(), openapi::description()));
}

fn notice() -> String {
    format!("Do not edit. `{UPDATE_COMMAND}` generates this file from proto/.")
}

fn check(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    if env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, generated).unwrap();
    }
    let is_current = fs::read_to_string(&path).unwrap() == generated;
    assert!(is_current, "{name} is outdated: run `{UPDATE_COMMAND}`");
}
