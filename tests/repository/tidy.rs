//! Checks rules of the source code that no lint holds: the direction of the dependencies, the width
//! of lines, and that no probe of the host discards its error unnoticed.

use std::collections::BTreeSet;

use crate::sources::{files_below, product_sources, read};

/// The folders of `src`. A crate depends only on its own group, and on later ones.
const GROUPS: [&str; 5] = ["program", "worker", "node", "api", "support"];

#[test]
fn dependencies_between_groups_run_one_way() {
    let root: toml::Table = read("Cargo.toml").parse().unwrap();
    let path_of = |name: &str| root["workspace"]["dependencies"][name].get("path")?.as_str();

    for file in files_below("src") {
        let Some(dependent) = file.strip_suffix("/Cargo.toml") else { continue };
        let manifest: toml::Table = read(&file).parse().unwrap();
        let Some(dependencies) = manifest.get("dependencies") else { continue };

        for dependency in dependencies.as_table().unwrap().keys().filter_map(|name| path_of(name)) {
            assert!(
                may_depend(dependent, dependency),
                "{dependent} must not depend on {dependency}: see docs/internals/architecture.md"
            );
        }
    }
}

/// Takes the directories of two crates, such as `src/node/raft`.
fn may_depend(dependent: &str, dependency: &str) -> bool {
    // A worker calls a node like any other client. The two share only the table's types and limits.
    if dependent.starts_with("src/worker/") && dependency.starts_with("src/node/") {
        return dependency == "src/node/table";
    }
    // Code that touches the data of a node belongs in `daemon`.
    if dependent == "src/program/cli" && ["src/node/raft", "src/node/storage"].contains(&dependency)
    {
        return false;
    }

    let level = |path: &str| {
        let found = GROUPS.iter().position(|group| path.starts_with(&format!("src/{group}/")));
        found.unwrap_or_else(|| panic!("{path} is in none of the groups {GROUPS:?}"))
    };
    level(dependent) <= level(dependency)
}

/// Shared code belongs in `tests/runner`, and a slow test in a suite that `cargo test` omits.
#[test]
fn test_files_export_nothing_and_only_system_ignores_tests() {
    let files = ["src", "tests"].into_iter().flat_map(files_below);
    for file in files.filter(|file| file.ends_with(".rs")) {
        let text = read(&file);
        let has_line = |start| text.lines().any(|line| line.trim_start().starts_with(start));
        let is_in = |suite| file.starts_with(&format!("tests/{suite}/"));

        assert!(is_in("system") || !has_line("#[ignore"), "{file} ignores a test");
        if ["cluster", "slow", "system", "stress"].into_iter().any(is_in) {
            assert!(!has_line("pub ") && !has_line("pub("), "{file} exports an item");
        }
    }
}

/// rustfmt wraps neither comments nor strings. URLs and the rows of tables cannot be wrapped.
#[test]
fn lines_have_the_width_of_rustfmt() {
    let settings: toml::Table = read("rustfmt.toml").parse().unwrap();
    let width_max = settings["max_width"].as_integer().unwrap() as usize;
    let is_exempt =
        |line: &str| ["//! |", "/// |", "https://"].iter().any(|mark| line.contains(mark));

    let mut too_long = Vec::new();
    let files = ["src", "tests", "benches", "examples"].into_iter().flat_map(files_below);
    for file in files.filter(|file| file.ends_with(".rs")) {
        for (number, line) in (1..).zip(read(&file).lines()) {
            if line.chars().count() > width_max && !is_exempt(line) {
                too_long.push(format!("{file}:{number}"));
            }
        }
    }
    assert!(too_long.is_empty(), "these lines exceed {width_max} columns: {too_long:#?}");
}

/// Calls that read the host, and calls that discard an error.
const PROBES: &[&str] = &[
    "fs::",
    "Proc::",
    "read_file(",
    "read(pid)",
    "mounts(",
    "processes(",
    "sockets(",
    "published(",
    "owners(",
    "with_ancestors(",
    ".look(",
    ".spawn(",
    ".stat(",
    "stat(pid)",
    "device.",
    "text(&",
    "number(&",
    "waitid(",
];
const DISCARDS: &[&str] = &[".ok()", ".is_ok", ".unwrap_or", "letOk("];

/// The functions that may discard the error of a probe, by the reason why that frees nothing and
/// stops no program.
const MAY_DISCARD: &[(&str, &[&str])] = &[
    (
        "the result says that it is unknown",
        &[
            "agent/enforcement.rs user_of_process",
            "probes/amd.rs seen",
            "probes/cgroups.rs is_populated",
            "run/child.rs scan",
            "probes/devices.rs of_amd",
            "probes/devices.rs of_slice",
            "probes/gpu_program.rs read",
            "probes/identity.rs host_name",
            "probes/processes.rs name",
            "probes/processes.rs sees_other_users",
            "probes/processes.rs user_of",
        ],
    ),
    ("the port counts as in use", &["probes/probe.rs is_closing"]),
    (
        "the owner of a port is unknown",
        &["probes/probe.rs describe_owner", "probes/proxies.rs index"],
    ),
    (
        "the probe is repeated",
        &[
            "probes/cgroups.rs processes",
            "probes/processes.rs environment_of",
            "agent/lib.rs find_gpus",
        ],
    ),
    ("each user id is read as an account of its own", &["probes/bounded.rs by_account"]),
    ("only a name in /proc that is no pid is discarded", &["probes/processes.rs with_ancestors"]),
    (
        "the script may exist only where the job starts",
        &["run/code.rs add_command", "run/engine_calls.rs read_script"],
    ),
    ("only a warning depends on it", &["probes/firewall.rs blind_spot"]),
    (
        "only job control and the order of signals depend on it",
        &[
            "run/child.rs stop_status",
            "probes/processes.rs foreground_group",
            "probes/processes.rs ignores",
        ],
    ),
];

#[test]
fn errors_of_probes_are_not_discarded() {
    let mut found = BTreeSet::new();
    for (file, text) in product_sources() {
        let Some(file) = file.strip_prefix("worker/") else { continue };
        if !["agent/", "probes/", "run/"].iter().any(|name| file.starts_with(name)) {
            continue;
        }

        let product = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        found.extend(discarding_functions(product).map(|name| format!("{file} {name}")));
    }

    let allowed = MAY_DISCARD.iter().flat_map(|(_, functions)| *functions);
    let advice = "pass the error on (src/worker/probes/absence.rs), or update MAY_DISCARD";
    assert_eq!(found, allowed.map(|function| function.to_string()).collect(), "{advice}");
}

/// The names of the functions with a statement that has both a probe and a call that discards an
/// error.
fn discarding_functions(text: &str) -> impl Iterator<Item = &str> {
    let discards = |statement: &str| {
        let code: String = statement.split_whitespace().collect();
        [PROBES, DISCARDS].iter().all(|calls| calls.iter().any(|call| code.contains(call)))
    };
    let functions = text.split("fn ").skip(1).filter_map(|code| code.split_once(['(', '<']));
    functions.filter(move |(_, code)| code.split(';').any(discards)).map(|(name, _)| name)
}
