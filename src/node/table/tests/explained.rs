//! Tests of [`explain`], which shows on which workers a claim fits, without granting it.

use super::*;

/// A table with the workers `w0`, `w1` and so on, which have these numbers of ports. The label `n`
/// of `w1` is `1`.
fn fleet(ports: &[u16]) -> Table {
    let mut t = Table::default();
    for (i, count) in ports.iter().enumerate() {
        let labelled = |s: &mut WorkerSpec| s.labels = labels(&[("n", &i.to_string())]);
        let span = ("service", 40000, 40000 + count - 1);
        t.ok(register(&format!("w{i}"), with(spec(&[span], &[]), labelled)));
    }
    t
}

/// The explained workers, each with the missing resource. The text is empty if the claim fits.
fn verdicts(t: &Table, asked: &Claim) -> Vec<(String, String)> {
    let shown = explain(&mut t.state.clone(), asked, None).workers.into_iter();
    shown.map(|(name, fits)| (name.to_string(), fits.err().unwrap_or_default())).collect()
}

fn names(verdicts: Vec<(String, String)>) -> Vec<String> {
    verdicts.into_iter().map(|(name, _)| name).collect()
}

#[test]
fn explanation_of_a_named_worker_shows_only_that_worker() {
    let mut t = fleet(&[2, 9]);
    let asked = |on: &str| claim("a", on).count(3);
    let full = "has 2 free ports in range service; 3 requested (0 held; 0 quarantined; 0 reserved)";
    assert_eq!(verdicts(&t, &asked("w0")), [("w0".into(), full.into())]);
    assert_eq!(verdicts(&t, &asked("w1")), [("w1".into(), String::new())]);
    assert_eq!(verdicts(&t, &asked("w7")), [("w7".into(), "does not exist".into())]);
    t.ok(phase("w1", WorkerPhase::Draining));
    assert_eq!(verdicts(&t, &asked("w1")), [("w1".into(), "is DRAINING".into())]);
    assert_eq!(explain(&mut t.state.clone(), &asked("w1"), None).not_ready, 1);
}

#[test]
fn explained_workers_are_in_the_order_of_the_policy() {
    let t = fleet(&[3, 2, 5, 2]);
    let asked = |policy| claim("a", "any").count(1).select("", policy);
    assert_eq!(names(verdicts(&t, &asked(Policy::Binpack))), ["w1", "w3", "w0", "w2"]);
    assert_eq!(names(verdicts(&t, &asked(Policy::Spread))), ["w2", "w0", "w1", "w3"]);
}

#[test]
fn workers_with_too_few_free_ports_are_explained_last() {
    let mut t = fleet(&[3, 1, 5]);
    t.ok(quarantine("w0", &[40001]));
    let asked = claim("a", "any").contiguous(2).select("", Policy::Binpack);
    let shown = verdicts(&t, &asked);
    assert_eq!(names(shown.clone()), ["w0", "w2", "w1"]);
    assert!(
        shown[0].1.contains("has 2 free ports in range service, at most 1 contiguous; 2"),
        "{shown:?}"
    );
    assert_eq!(shown[1].1, "");
    assert!(shown[2].1.contains("has 1 free port in range service; 2 requested"), "{shown:?}");
}

#[test]
fn only_ready_workers_that_match_the_selector_are_explained() {
    let mut t = fleet(&[3, 3, 3, 3]);
    t.ok(phase("w3", WorkerPhase::Cordoned));
    let asked = claim("a", "any").count(1).select("n!=1", Policy::Binpack);
    let shown = explain(&mut t.state.clone(), &asked, None);
    assert_eq!((shown.candidates, shown.not_ready), (3, 1));
    assert_eq!(names(verdicts(&t, &asked)), ["w0", "w2"]);
    let narrow = explain(&mut t.state.clone(), &asked.select("n=2", Policy::Binpack), None);
    assert_eq!(narrow.candidates, 1, "only workers with the label n=2 are candidates");
}

#[test]
fn claim_is_placed_where_the_explanation_first_shows_a_fit() {
    let mut t = fleet(&[4, 2, 6, 3]);
    for (i, policy) in [Policy::Binpack, Policy::Spread].into_iter().cycle().take(6).enumerate() {
        let asked = claim(&format!("i{i}"), "any").contiguous(2).select("", policy);
        let shown = verdicts(&t, &asked);
        let first = shown.iter().find(|(_, lack)| lack.is_empty()).unwrap().0.clone();
        assert_eq!(t.grant(asked).worker.to_string(), first, "{policy:?}");
    }
}
