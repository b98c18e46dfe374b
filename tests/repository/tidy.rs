//! Checks the structure of the source code: the layers of the crates, and that no import cycle
//! within a crate has more than three files. Also checks that no probe of the host discards its
//! error unnoticed.
//!
//! A file imports another one if it names an item that the other one defines, in a `use` or in a
//! path such as `crate::a::b`. A re-export is followed to the definition. Tests, comments and `mod`
//! declarations do not count. Neither do method calls, because only the compiler can resolve them.
//! `use a::*` counts as an import of `a` alone.
//!
//! A cycle is a strongly connected component of these imports: each of its files imports all the
//! others, directly or indirectly. So a reader cannot understand one of them without the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use itertools::Itertools as _;

const CYCLE_FILES_MAX: usize = 3;

/// A cycle that may exceed the limit.
struct Exception {
    /// One file of the cycle.
    file: &'static str,
    files_max: usize,
    reason: &'static str,
}

const EXCEPTIONS: &[Exception] = &[Exception {
    file: "table/state.rs",
    files_max: 34,
    reason: "The table is one data structure. `State` contains the queue and the indexes of the \
             placement, and each of these types shares a file with the rules that read `State`.",
}];

#[test]
fn import_cycles_are_small() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut sources = Vec::new();
    read_sources(&src, &src, &mut sources);
    let problems = problems(&imports(&sources), EXCEPTIONS);
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n\n"));
}

#[test]
fn cli_depends_on_neither_raft_nor_storage() {
    let manifest: toml::Table = include_str!("../../src/program/cli/Cargo.toml").parse().unwrap();
    for name in ["portwarden-raft", "portwarden-storage"] {
        let advice = "move the code that needs it into src/program/daemon";
        assert!(manifest["dependencies"].get(name).is_none(), "cli depends on {name}: {advice}");
    }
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
            "host/amd.rs seen",
            "host/cgroups.rs is_populated",
            "run/child.rs scan",
            "host/devices.rs of_amd",
            "host/devices.rs of_slice",
            "host/gpu_program.rs read",
            "host/identity.rs host_name",
            "host/processes.rs name",
            "host/processes.rs sees_other_users",
            "host/processes.rs user_of",
        ],
    ),
    ("the port counts as in use", &["host/probe.rs is_closing"]),
    ("the owner of a port is unknown", &["host/probe.rs describe_owner", "host/proxies.rs index"]),
    (
        "the probe is repeated",
        &[
            "host/cgroups.rs processes",
            "host/processes.rs environment_of",
            "agent/lib.rs find_gpus",
        ],
    ),
    ("each user id is read as an account of its own", &["host/bounded.rs by_account"]),
    ("only a name in /proc that is no pid is discarded", &["host/processes.rs with_ancestors"]),
    ("only a warning depends on it", &["host/firewall.rs blind_spot"]),
    (
        "only job control and the order of signals depend on it",
        &[
            "run/child.rs stop_status",
            "host/processes.rs foreground_group",
            "host/processes.rs ignores",
        ],
    ),
];

#[test]
fn errors_of_probes_are_not_discarded() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut sources = Vec::new();
    for name in ["agent", "host", "run"] {
        read_sources(&src, &src.join(name), &mut sources);
    }
    let mut found = BTreeSet::new();
    for (file, text) in &sources {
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

/// Collects the path below `src` and the text of each Rust file in `dir`, except for tests and
/// benchmarks.
fn read_sources(src: &Path, dir: &Path, sources: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().is_some_and(|stem| stem == "tests" || stem == "benches") {
            continue;
        }
        if path.is_dir() {
            read_sources(src, &path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(src).unwrap().display().to_string();
            sources.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
}

// Cycles.

/// The names that one file takes from another, by the importing and the imported file.
type Imports<'a> = BTreeMap<(&'a str, &'a str), BTreeSet<&'a str>>;

/// Describes each cycle that is too large, and each exception that is not needed.
fn problems(imports: &Imports, exceptions: &[Exception]) -> Vec<String> {
    let cycles = large_cycles(imports);
    let too_large = cycles.iter().filter_map(|cycle| {
        let exception = exceptions.iter().find(|exception| cycle.contains(exception.file));
        let limit = exception.map_or(CYCLE_FILES_MAX, |exception| exception.files_max);
        (cycle.len() > limit).then(|| describe(cycle, limit, imports))
    });
    let needless =
        exceptions.iter().filter(|it| !cycles.iter().any(|cycle| cycle.contains(it.file)));
    let needless = needless.map(|Exception { file, reason, .. }| {
        format!("{file} is in no large cycle. Remove its exception: {reason}")
    });
    too_large.chain(needless).collect()
}

/// Returns the files of each cycle above [`CYCLE_FILES_MAX`].
fn large_cycles<'a>(imports: &Imports<'a>) -> BTreeSet<BTreeSet<&'a str>> {
    let files = imports.keys().map(|(from, _)| *from).dedup();
    let reached: BTreeMap<_, _> = files.map(|file| (file, reachable(imports, file))).collect();
    let cycles = reached.iter().map(|(file, others)| {
        let leads_back = |other: &&str| reached.get(other).is_some_and(|it| it.contains(file));
        others.iter().copied().filter(leads_back).collect::<BTreeSet<_>>()
    });
    cycles.filter(|cycle| cycle.len() > CYCLE_FILES_MAX).collect()
}

/// Returns the files that `start` imports, directly or indirectly.
fn reachable<'a>(imports: &Imports<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(file) = pending.pop() {
        let from_file = imports.range((file, "")..).take_while(|((from, _), _)| *from == file);
        pending.extend(from_file.map(|((_, to), _)| *to).filter(|to| found.insert(*to)));
    }
    found
}

fn describe(cycle: &BTreeSet<&str>, limit: usize, imports: &Imports) -> String {
    let mut lines = imports
        .iter()
        .filter(|((from, to), _)| cycle.contains(from) && cycle.contains(to))
        .map(|((from, to), names)| format!("  {from} -> {to}: {}", names.iter().join(", ")));
    format!(
        "{} files form an import cycle, and the limit is {limit}. Move the items that several of \
         them need into a file that imports none of them.\n{}",
        cycle.len(),
        lines.join("\n")
    )
}

// Name resolution.

/// The segments of a path such as `super::api::Api`. An absolute path begins with the directory of
/// its crate.
type Segments<'a> = Vec<&'a str>;

/// The modules of all crates, by their absolute paths.
type Modules<'a> = BTreeMap<Segments<'a>, Module<'a>>;

fn imports(sources: &[(String, String)]) -> Imports<'_> {
    let modules: Modules =
        sources.iter().map(|(file, text)| (module_path(file), Module::parse(file, text))).collect();
    let mut imports = Imports::new();
    for (at, module) in &modules {
        for path in &module.mentions {
            if let Some((defining, name)) = resolve(&modules, at, path)
                && defining != *at
            {
                imports.entry((module.file, modules[&defining].file)).or_default().insert(name);
            }
        }
    }
    imports
}

/// Converts `grpc/json/mod.rs` into `grpc::json`.
fn module_path(file: &str) -> Segments<'_> {
    file.trim_end_matches(".rs").split('/').filter(|name| !["lib", "mod"].contains(name)).collect()
}

/// Follows a path from the module `at`, and returns the module and the name of the item. Returns
/// `None` for a module, and for an item of another crate. An unknown name belongs to the last
/// module, because a macro may define it there.
fn resolve<'a>(
    modules: &Modules<'a>,
    at: &[&'a str],
    path: &[&'a str],
) -> Option<(Segments<'a>, &'a str)> {
    let (module, (&first, rest)) = (modules.get(at)?, path.split_first()?);
    let is_child = |name| modules.contains_key(&[at, &[name]].concat());
    match (first, module.uses.get(first)) {
        ("crate", _) => resolve(modules, &at[..1], rest),
        ("super", _) => resolve(modules, &at[..at.len() - 1], rest),
        ("self", _) => resolve(modules, at, rest),
        // A module and a function can have the same name, as in `pub use apply::apply`.
        (_, used) if is_child(first) && (used.is_none() || !rest.is_empty()) => {
            resolve(modules, &[at, &[first]].concat(), rest)
        }
        (_, Some(used)) if ["crate", "super", "self"].contains(&used[0]) || is_child(used[0]) => {
            resolve(modules, at, &[used, rest].concat())
        }
        (_, Some(_)) => None,
        (_, None) => {
            let is_local = |glob: &&Segments<'a>| glob[0] == "self" || is_child(glob[0]);
            let globs = module.reexported.iter().filter(is_local);
            let mut found = globs.filter_map(|glob| resolve(modules, at, &[glob, path].concat()));
            found.find(|(at, name)| modules[at].items.contains(name)).or(Some((at.to_vec(), first)))
        }
    }
}

// Parsing.

/// The paths in one file.
#[derive(Default)]
struct Module<'a> {
    file: &'a str,
    /// The names of the items that the file defines.
    items: BTreeSet<&'a str>,
    /// The path `a` of each `pub use a::*`.
    reexported: Vec<Segments<'a>>,
    /// The path behind each name that a `use` declares.
    uses: BTreeMap<&'a str, Segments<'a>>,
    /// The paths in the code, and in each `use` that is no re-export.
    mentions: BTreeSet<Segments<'a>>,
}

impl<'a> Module<'a> {
    fn parse(file: &'a str, text: &'a str) -> Self {
        let mut module = Module { file, ..Module::default() };
        let tokens = tokens(text);
        let mut rest = &tokens[..];
        loop {
            rest = match rest {
                [] => return module,
                ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => skip_item(item),
                ["pub", "use", tree @ ..] | ["pub", "(", _, ")", "use", tree @ ..] => {
                    module.parse_use(Vec::new(), tree, true)
                }
                ["use", tree @ ..] => module.parse_use(Vec::new(), tree, false),
                ["struct" | "enum" | "trait" | "type" | "fn", name, rest @ ..]
                | ["const" | "static", name, ":", rest @ ..] => {
                    module.items.insert(name);
                    rest
                }
                // These are the names of modules, methods, fields and parameters.
                ["mod" | ".", _, rest @ ..] | [_, ":", rest @ ..] => rest,
                _ => {
                    let mut path = Vec::new();
                    let rest = parse_path(&mut path, rest);
                    module.mentions.insert(path);
                    rest
                }
            };
        }
    }

    /// Parses a tree such as `a::{self, b::C as D}`, and returns the tokens after it.
    fn parse_use<'t>(
        &mut self,
        mut path: Segments<'a>,
        tokens: &'t [&'a str],
        is_reexport: bool,
    ) -> &'t [&'a str] {
        let mut rest = parse_path(&mut path, tokens);
        if path.pop_if(|last| *last == "{").is_some() {
            while rest[0] != "}" {
                rest = self.parse_use(path.clone(), rest, is_reexport);
                rest = rest.strip_prefix(&[","]).unwrap_or(rest);
            }
            return &rest[1..];
        }
        path.pop_if(|last| *last == "self");
        let (name, rest) = match rest {
            ["as", name, rest @ ..] => (*name, rest),
            _ => (path[path.len() - 1], rest),
        };
        if !is_reexport {
            self.mentions.insert(path.clone());
        }
        match name {
            "*" if is_reexport => self.reexported.push(path[..path.len() - 1].to_vec()),
            "*" | "_" => {}
            _ => drop(self.uses.insert(name, path)),
        }
        rest
    }
}

/// Appends the segments of `a::b::c` to `path`, and returns the tokens after them.
fn parse_path<'a, 't>(path: &mut Segments<'a>, tokens: &'t [&'a str]) -> &'t [&'a str] {
    path.push(tokens[0]);
    match &tokens[1..] {
        ["::", rest @ ..] => parse_path(path, rest),
        rest => rest,
    }
}

/// Returns the tokens after the first item, statement or field.
fn skip_item<'a, 't>(tokens: &'t [&'a str]) -> &'t [&'a str] {
    let mut depth = 0;
    for (i, token) in tokens.iter().enumerate() {
        match *token {
            "{" | "(" | "[" => depth += 1,
            "}" if depth <= 1 => return &tokens[i + 1..],
            "}" | ")" | "]" => depth -= 1,
            ";" | "," if depth == 0 => return &tokens[i + 1..],
            _ => {}
        }
    }
    &[]
}

/// Splits Rust code into words and punctuation. Omits comments, strings and characters.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        if let Some(rest) = skip_comment_or_literal(text) {
            text = rest;
            continue;
        }
        let length = match first {
            _ if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
            _ if text.starts_with("::") || text.starts_with("..") => 2,
            _ => first.len_utf8(),
        };
        if !first.is_whitespace() {
            tokens.push(&text[..length]);
        }
        text = &text[length..];
    }
    tokens
}

/// Returns the text after the comment, string or character with which it begins.
fn skip_comment_or_literal(text: &str) -> Option<&str> {
    let after = |start: usize, end: &str| Some(text[start..].split_once(end)?.1);
    match text.as_bytes() {
        [b'/', b'/', ..] => after(2, "\n"),
        [b'/', b'*', ..] => after(2, "*/"),
        [b'r', b'"', ..] => after(2, "\""),
        [b'r', b'#', b'"', ..] | [b'b', b'r', b'#', b'"', ..] => after(text.find('"')? + 1, "\"#"),
        [b'\'', b'\\', ..] => after(3, "'"),
        [b'\'', _, b'\'', ..] => Some(&text[3..]),
        [b'"', ..] => {
            let mut rest = text[1..].chars();
            loop {
                match rest.next()? {
                    '\\' => drop(rest.next()),
                    '"' => return Some(rest.as_str()),
                    _ => {}
                }
            }
        }
        _ => None,
    }
}

// Tests of the check itself.

fn sources(files: &[(&str, &str)]) -> Vec<(String, String)> {
    files.iter().map(|(file, text)| (format!("x/{file}.rs"), text.to_string())).collect()
}

#[test]
fn imports_lead_to_the_defining_file() {
    for (code, expected) in [
        ("use crate::Exported;", "x/b/c.rs"),
        ("use crate::Globbed;", "x/d.rs"),
        ("use crate::{Root, b::{self, c::{One, Two as _}}};", "x/b/c.rs x/lib.rs"),
        ("use super::b::{self}; fn f() { b::run() }", "x/b/mod.rs"),
        ("use super::b::*;", "x/b/mod.rs"),
        ("fn f() -> S { S { field: 1, ..crate::b::c::new() } }", "x/b/c.rs"),
        (
            "fn f() { crate::b::Inner::new('\"', \"\\\"\", r#\"\"\"#, crate::Root) }",
            "x/b/c.rs x/lib.rs",
        ),
        ("pub use crate::Root;", ""),
        ("pub use crate::Root; fn f(_: Root) {}", "x/lib.rs"),
        ("#[cfg(test)] mod tests { use crate::Root; } use crate::b::Own;", "x/b/mod.rs"),
        ("use other::b::Own; // crate::Root\n const S: &str = \"crate::Root\";", ""),
    ] {
        let sources = sources(&[
            (
                "lib",
                "mod a; mod b; mod d; pub use d::*; pub use b::Inner as Exported; pub struct Root;",
            ),
            ("a", code),
            ("b/mod", "pub mod c; pub(crate) use self::c::Inner;"),
            ("b/c", "pub struct Inner;"),
            ("d", "pub struct Globbed;"),
        ]);
        let found = imports(&sources).into_keys().map(|(_, to)| to).join(" ");
        assert_eq!(found, expected, "{code}");
    }
}

#[test]
fn large_cycles_and_needless_exceptions_are_reported() {
    let check = |last_import, files_max: Option<usize>| {
        let chain =
            [("a", "use super::b::B;"), ("b", "use super::c::C;"), ("c", "use super::d::D;")];
        let last = [("d", "use super::e::E;"), ("e", last_import), ("lib", "")];
        let exception =
            files_max.map(|files_max| Exception { file: "x/c.rs", files_max, reason: "" });
        problems(&imports(&sources(&[chain, last].concat())), exception.as_slice()).join("\n")
    };
    let [three, four, five] = ["use super::c::C;", "use super::b::B;", "use super::a::A;"];
    assert_eq!(check(three, None), "");
    let report = check(four, None);
    assert!(report.starts_with("4 files") && report.ends_with("x/e.rs -> x/b.rs: B"), "{report}");
    assert_eq!(check(four, Some(4)), "");
    assert!(check(five, Some(4)).starts_with("5 files"));
    assert!(check(three, Some(4)).contains("Remove its exception"));
}
