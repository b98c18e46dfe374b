//! Tests of listings by labels: the index omits no match, and skips the rest of the table.

use itertools::{Itertools as _, iproduct};

use super::*;

/// 60 allocations, whose labels `two`, `three` and `five` are the remainders of their number.
fn numbered() -> Table {
    let mut table = Table::with_ports(40099);
    for number in 0..60 {
        let [two, three, five] = [2, 3, 5].map(|divisor| (number % divisor).to_string());
        let labels = labels(&[("two", &two), ("three", &three), ("five", &five)]);
        table.grant(with(claim(&format!("n{number:02}"), "w").count(1), |c| c.labels = labels));
    }
    table
}

#[test]
fn candidates_have_the_matches_of_a_scan_in_its_order() {
    let Table { state, .. } = numbered();
    let selectors = [
        "",
        "two=0",
        "two=7",
        "two=1,three=2",
        "two=1,two=0",
        "five in (1,4),three!=0",
        "two in (0,1),three in (0,2),five in (0,1,2,3)",
        "!two",
    ];
    let afters = [None, Some("a"), Some("n24"), Some("n245"), Some("n59")];

    for (text, prefix, after) in iproduct!(selectors, ["", "n", "n2", "x"], afters) {
        let (selector, after) = (Selector::parse(text).unwrap(), after.map(instance));
        let matches = |held: &&std::sync::Arc<Allocation>| selector.matches(&held.claim.labels);
        let scanned = state.allocations_named(prefix, after.as_ref()).filter(matches);
        let found = state.candidates_for(&selector, prefix, after.as_ref()).filter(matches);
        assert_eq!(found.collect_vec(), scanned.collect_vec(), "{text} {prefix} {after:?}");
    }
}

#[test]
fn rarest_label_bounds_the_candidates() {
    let mut table = numbered();
    let rare = labels(&[("two", "0"), ("model", "qwen")]);
    let token = table.grant(with(claim("n30a", "w").count(1), |c| c.labels = rare)).token;
    let count = |table: &Table, text| {
        table.state.candidates_for(&Selector::parse(text).unwrap(), "", None).count()
    };

    assert_eq!(count(&table, "five=3"), 12);
    assert_eq!(count(&table, "two=0,model=qwen"), 1);
    table.ok(release("n30a", token));
    assert_eq!(count(&table, "two=0,model=qwen"), 0);
}
