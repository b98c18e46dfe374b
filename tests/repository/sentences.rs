//! Checks that the product takes no text apart that is written for people. A decision matches on a
//! type, so that every message can be reworded.
//!
//! The check is a tripwire, and no proof. It finds only searches in a Rust value that has one of
//! the usual names for such a text.

use std::collections::BTreeSet;

use itertools::iproduct;

use crate::sources::product_sources;

const SENTENCES: &[&str] = &["message()", "message", "to_string()", "error", "reason", "why"];
const SEARCHES: &[&str] = &[
    ".contains(",
    ".starts_with(",
    ".ends_with(",
    ".split(",
    ".split_once(",
    ".strip_",
    ".trim_start_matches(",
    ".trim_end_matches(",
];

/// The files that may search such a text, each with the reason.
const MAY_SEARCH: &[(&str, &str)] = &[
    ("node/server/leader/sweeper/lost_grants.rs", "a quarantine stores its cause only as text"),
    ("node/storage/log.rs", "the text is from sled"),
    ("node/storage/recovery.rs", "the text is from sled"),
    ("worker/jobs/runner/order.rs", "the text is the output of ssh, and only changes a message"),
    ("worker/run/health/mark.rs", "the table stores the origin of a mark in its text"),
];

#[test]
fn no_decision_depends_on_the_wording_of_a_message() {
    let mut found = BTreeSet::new();
    for (file, text) in product_sources() {
        let product = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        let code: String = product.split_whitespace().collect();
        let mut searches = iproduct!(SENTENCES, SEARCHES);
        if searches.any(|(sentence, search)| code.contains(&format!("{sentence}{search}"))) {
            found.insert(file);
        }
    }

    let allowed = MAY_SEARCH.iter().map(|(file, _)| file.to_string()).collect();
    let advice = "match on a type, such as a Reason of errors.proto, or update MAY_SEARCH";
    assert_eq!(found, allowed, "{advice}");
}
