//! Compares reference pages in `docs/` with the code: each page must list every limit, dependency or test,
//! with the value from the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The cells of the rows of all tables on a page, without backticks. The first two rows of each table are its header.
fn rows(page: &str) -> Vec<Vec<String>> {
    let row = |line: &str| {
        let cells = line.trim_matches('|').split('|');
        cells.map(|cell| cell.trim().trim_matches('`').to_string()).collect()
    };
    let tables = page.split("\n\n").filter(|block| block.starts_with('|'));
    tables.flat_map(|table| table.lines().skip(2)).map(row).collect()
}

/// The page of limits has those of the table before this heading.
const FIRST_HEADING_OF_A_NODE: &str = "### A node's caps for a Unix account";

#[test]
fn limits_page_lists_every_table_limit() {
    let source = read("src/table/limits.rs");
    let page = read("docs/reference/limits.md");
    let (of_the_table, _) = page.split_once(FIRST_HEADING_OF_A_NODE).unwrap();
    let mut listed = rows(of_the_table).into_iter();
    for line in source.lines().filter_map(|line| line.strip_prefix("pub const ")) {
        let (name, rest) = line.split_once(": ").unwrap();
        let number = number(rest.split_once(" = ").unwrap().1).unwrap();
        let row = listed.next().unwrap_or_else(|| panic!("{name} is missing on the page"));
        assert_eq!(row[0], name, "the page must have the order of the code");
        assert_eq!(row[1].replace(' ', ""), number.to_string(), "{name}");
    }
    assert_eq!(listed.next(), None, "the page lists a limit that the code does not have");
}

/// The value of a constant such as `1_024;`, `16 << 20;` or `24 * 60;`. `None` if it is computed from other constants.
fn number(value: &str) -> Option<u64> {
    let value = value.trim_end_matches(';').replace('_', "");
    match value.split_once(" << ") {
        Some((base, shift)) => Some(base.parse::<u64>().ok()? << shift.parse::<u32>().ok()?),
        None => value.split(" * ").map(|factor| factor.parse::<u64>().ok()).product(),
    }
}

/// Collects the paths of all `.rs` files below `dir`, relative to it.
fn sources(dir: &Path, from: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(dir.join(from)).unwrap() {
        let path = from.join(entry.unwrap().file_name());
        if dir.join(&path).is_dir() {
            sources(dir, &path, found);
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            found.push(path.display().to_string());
        }
    }
}

#[test]
fn limits_page_lists_every_node_limit() {
    let page = read("docs/reference/limits.md");
    let (_, of_a_node) = page.split_once(FIRST_HEADING_OF_A_NODE).unwrap();
    let listed: BTreeMap<(String, String), String> = rows(of_a_node)
        .into_iter()
        .map(|row| ((row[1].clone(), row[0].clone()), row[2].replace(' ', "")))
        .collect();
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    sources(&src, Path::new(""), &mut files);
    let mut limits = BTreeSet::new();
    for file in files.iter().filter(|file| !file.starts_with("table/")) {
        for line in read(&format!("src/{file}")).lines() {
            let Some((_, constant)) = line.split_once("const ") else { continue };
            let Some((name, rest)) = constant.split_once(": ") else { continue };
            let Some((kind, value)) = rest.split_once(" = ") else { continue };
            let counts = ["usize", "u16", "u32", "u64"].contains(&kind);
            if !name.ends_with("_MAX") && !name.contains("_MAX_") || !counts {
                continue;
            }
            let limit = (file.clone(), name.to_string());
            let shown =
                listed.get(&limit).unwrap_or_else(|| panic!("{limit:?} is missing on the page"));
            if let Some(value) = number(value) {
                assert_eq!(*shown, value.to_string(), "{limit:?}");
            }
            limits.insert(limit);
        }
    }
    assert_eq!(
        listed.into_keys().collect::<BTreeSet<_>>(),
        limits,
        "the page lists limits that the code does not have"
    );
}

#[test]
fn dependencies_page_lists_every_dependency() {
    let manifest: toml::Table = read("Cargo.toml").parse().unwrap();
    let declared = manifest["workspace"]["dependencies"].as_table().unwrap().keys();
    let used: BTreeSet<String> =
        declared.filter(|name| !name.starts_with("portwarden-")).cloned().collect();
    let listed: BTreeSet<String> = rows(&read("docs/internals/dependencies.md"))
        .into_iter()
        .map(|row| row[0].clone())
        .collect();
    assert_eq!(used, listed);
}

/// A row of that page begins with the methods of one service, such as "`Leases.Get`, `List`".
#[test]
fn guarantees_page_lists_every_method() {
    let mut listed = BTreeSet::new();
    for row in rows(&read("docs/concepts/guarantees.md")) {
        let Some((service, methods)) = row[0].split_once('.') else { continue };
        listed.extend(methods.split("`, `").map(|name| format!("/portwarden.v1.{service}/{name}")));
    }
    let methods = portwarden_proto::methods::ALL.iter().map(|method| method.path.to_string());
    assert_eq!(listed, methods.collect());
}

/// Checks that each row of `docs/internals/field-failures.md` names existing tests. A cell contains the path of a
/// file, then the names of tests in that file, and possibly further files with their tests.
#[test]
fn field_failures_page_names_existing_tests() {
    let listed = rows(&read("docs/internals/field-failures.md"));
    assert!(listed.len() >= 14, "the page lists {} of them", listed.len());
    for row in listed {
        let mut source = None;
        let mut tests = 0;
        for word in row[2].split('`').filter(|word| !word.trim_matches([',', ' ']).is_empty()) {
            if word.contains("/scripts/") {
                assert!(read(word).contains(&format!("# {}:", row[0])), "{word} lacks {}", row[0]);
                tests += 1;
                continue;
            }
            if word.ends_with(".rs") {
                source = Some(read(word));
                continue;
            }
            let source = source.as_ref().expect("the path of a file comes before its tests");
            let declared = source.contains(&format!("fn {word}() {{"));
            assert!(declared, "{}: there is no test {word}", row[0]);
            tests += 1;
        }
        assert!(tests > 0, "{} has no test", row[0]);
    }
}
