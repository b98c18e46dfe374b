//! Compares reference pages in `docs/` with the code: the values of limits, and the lists of
//! dependencies, methods and tests.

use std::collections::BTreeSet;

use crate::sources::read;

/// The cells of the rows of all tables on a page, without backticks. The first two rows of each
/// table are its header.
fn rows(page: &str) -> Vec<Vec<String>> {
    let row = |line: &str| {
        let cells = line.trim_matches('|').split('|');
        cells.map(|cell| cell.trim().trim_matches('`').to_string()).collect()
    };
    let tables = page.split("\n\n").filter(|block| block.starts_with('|'));
    tables.flat_map(|table| table.lines().skip(2)).map(row).collect()
}

/// Each value on that page names its constant in a comment:
/// `64 KiB <!-- node/listener/caps.rs ACCOUNT_REQUEST_MAX_BYTES -->`.
#[test]
fn limits_page_has_the_values_of_the_code() {
    let listed = rows(&read("docs/reference/limits.md"));
    assert!(!listed.is_empty(), "the page has no table");
    for row in listed {
        let (shown, comment) =
            row[1].split_once(" <!-- ").unwrap_or_else(|| panic!("{row:?} names no constant"));
        let (file, name) = comment.trim_end_matches(" -->").split_once(' ').unwrap();
        assert_eq!(quantity(shown), constant(file, name), "{row:?}");
    }
}

/// Converts a value such as `4 000`, `64 KiB` or `24 hours` into a count, bytes or milliseconds.
fn quantity(text: &str) -> u64 {
    let (digits, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let factor = match unit {
        "" | "bytes" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "s" => 1_000,
        "hours" => 3_600_000,
        _ => panic!("{text} has an unknown unit"),
    };
    digits.replace(' ', "").parse::<u64>().unwrap() * factor
}

/// Reads a constant with a value such as `1_024` or `16 << 20` from a file below `src`.
fn constant(file: &str, name: &str) -> u64 {
    let source = read(&format!("src/{file}"));
    let (_, declaration) = source
        .split_once(&format!("const {name}: "))
        .unwrap_or_else(|| panic!("src/{file} has no constant {name}"));
    let value = declaration.split(['=', ';']).nth(1).unwrap().replace(['_', ' '], "");
    let (base, shift) = value.split_once("<<").unwrap_or((&value, "0"));
    let parse = |text: &str| text.parse::<u64>().unwrap_or_else(|_| panic!("{name} is {value}"));
    parse(base) << parse(shift)
}

#[test]
fn dependencies_page_lists_every_dependency() {
    let manifest: toml::Table = read("Cargo.toml").parse().unwrap();
    let declared = manifest["workspace"]["dependencies"].as_table().unwrap().keys();
    let used: BTreeSet<String> =
        declared.filter(|name| !name.starts_with("portwarden-")).cloned().collect();
    let page = read("docs/internals/dependencies.md");
    let (crates, _) = page.split_once("\n## ").expect("the list of crates comes first");
    let listed: BTreeSet<String> = rows(crates).into_iter().map(|row| row[0].clone()).collect();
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

/// Checks that each row of `docs/internals/field-failures.md` names existing tests. A cell contains
/// the path of a file, then the names of tests in that file, and possibly further files with their
/// tests.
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
