//! Selectors: conditions on the labels of the workers on which a claim may be placed.
//!
//! The syntax is that of label selectors in Kubernetes
//! (<https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/>). A selector is a
//! list of terms, separated by commas, which must all hold:
//!
//! - `k=v` or `k==v`: the label has this value.
//! - `k!=v`: the label has another value or does not exist.
//! - `k in (a,b)`: the label has one of these values.
//! - `k notin (a,b)`: the label has none of these values or does not exist.
//! - `k`: the label exists.
//! - `!k`: the label does not exist.
//! - `@worker!=a` or `@worker notin (a,b)`: the worker has none of these names. Kubernetes lacks
//!   this form.
//!
//! For example, `zone in (a,b),gpu=4090,!spot` selects the workers in zone a or b that have the
//! label `gpu=4090` and no label `spot`.

use std::fmt;

use bincode::{BorrowDecode, Encode};
use derive_more::Display;
use itertools::Itertools as _;
use winnow::ascii::multispace0;
use winnow::combinator::{alt, delimited, opt, preceded, separated, terminated};
use winnow::prelude::*;
use winnow::token::take_while;

use super::encoding::stored_as;
use super::invalid::Invalid;
use super::names::{ITEM_BYTES, LabelKey, LabelValue, Labels, WorkerName};
use crate::limits::{SELECTOR_MAX_BYTES, SELECTOR_TERMS_MAX, SELECTOR_VALUES_MAX};

/// The key that stands for the name of a worker. No label can have it.
const WORKER_KEY: &str = "@worker";

/// The values of a term, sorted and without duplicates. Most terms have one value, for which a
/// B-tree would take 200 bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Values(Box<[LabelValue]>);

stored_as!(Values, |values| values.0, |list: Vec<LabelValue>| Ok(Values::from_iter(list)));

impl Values {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &LabelValue> {
        self.0.iter()
    }

    fn contains(&self, text: &str) -> bool {
        self.0.binary_search_by(|value| value.as_str().cmp(text)).is_ok()
    }
}

impl FromIterator<LabelValue> for Values {
    fn from_iter<I: IntoIterator<Item = LabelValue>>(values: I) -> Self {
        Values(values.into_iter().sorted().dedup().collect())
    }
}

/// A condition on one label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
pub enum Term {
    /// The label exists and has one of these values (`=`, `in`).
    In(LabelKey, Values),
    /// The label does not exist, or has none of these values (`!=`, `notin`).
    NotIn(LabelKey, Values),
    Exists(LabelKey),
    Absent(LabelKey),
    /// The object is a worker, and has none of these names.
    NotWorker(Values),
}

impl Term {
    pub fn matches(&self, labels: &Labels) -> bool {
        match self {
            Term::In(key, values) => labels.get(key).is_some_and(|v| values.contains(v.as_str())),
            Term::NotIn(key, values) => {
                labels.get(key).is_none_or(|v| !values.contains(v.as_str()))
            }
            Term::Exists(key) => labels.contains_key(key),
            Term::Absent(key) => !labels.contains_key(key),
            Term::NotWorker(_) => false,
        }
    }
}

/// A list of terms that must all hold. Without terms, it matches every worker.
///
/// Only [`Selector::parse`] and [`Selector::new`] create selectors, and they check the limits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Display)]
#[display("{}", terms.iter().format(","))]
pub struct Selector {
    pub(crate) terms: Vec<Term>,
}

stored_as!(Selector, |selector| selector.terms, |terms: Vec<Term>| Selector::new(terms));

impl Selector {
    /// An estimate of the memory for the terms, including their texts.
    pub(crate) fn data_bytes(&self) -> usize {
        let terms = self.terms.iter().map(|term| match term {
            Term::In(key, values) | Term::NotIn(key, values) => {
                let values = values.iter().map(|value| ITEM_BYTES + value.as_str().len());
                key.as_str().len() + values.sum::<usize>()
            }
            Term::Exists(key) | Term::Absent(key) => key.as_str().len() + ITEM_BYTES,
            Term::NotWorker(names) => {
                names.iter().map(|name| ITEM_BYTES + name.as_str().len()).sum()
            }
        });
        terms.sum()
    }

    pub fn matches(&self, labels: &Labels) -> bool {
        self.terms.iter().all(|term| term.matches(labels))
    }

    pub fn matches_worker(&self, name: &WorkerName, labels: &Labels) -> bool {
        self.terms.iter().all(|term| match term {
            Term::NotWorker(names) => !names.contains(name.as_str()),
            _ => term.matches(labels),
        })
    }

    /// # Errors
    ///
    /// Fails if there are more than [`SELECTOR_TERMS_MAX`] terms.
    pub fn new(terms: Vec<Term>) -> Result<Self, Invalid> {
        if terms.len() > SELECTOR_TERMS_MAX {
            let limit = format!("at most {SELECTOR_TERMS_MAX} terms");
            return Err(Invalid::new("selector", terms.len(), limit));
        }
        Ok(Selector { terms })
    }

    pub fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// Parses the text form.
    ///
    /// # Errors
    ///
    /// Fails if the text is too long or malformed, has too many terms or values, or has an invalid
    /// key or value. The field of the error starts with `selector`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let invalid = |limit: String| Invalid::new("selector", text, limit);
        if text.len() > SELECTOR_MAX_BYTES {
            return Err(invalid(format!("at most {SELECTOR_MAX_BYTES} bytes")));
        }
        if text.trim().is_empty() {
            return Ok(Selector::default());
        }

        let raw = terms.parse(text).map_err(|e| {
            invalid(format!(
                "like `k=v,k!=v,k in (a,b),k notin (a,b),k,!k` (stopped at byte {})",
                e.offset()
            ))
        })?;
        if raw.len() > SELECTOR_TERMS_MAX {
            return Err(invalid(format!("at most {SELECTOR_TERMS_MAX} terms")));
        }

        let terms = raw
            .into_iter()
            .map(RawTerm::check)
            .collect::<Result<_, _>>()
            .map_err(|e| e.within("selector"))?;
        Ok(Selector { terms })
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |values: &Values| values.iter().join(",");
        match self {
            Term::In(key, values) if values.0.len() == 1 => write!(f, "{key}={}", list(values)),
            Term::In(key, values) => write!(f, "{key} in ({})", list(values)),
            Term::NotIn(key, values) if values.0.len() == 1 => write!(f, "{key}!={}", list(values)),
            Term::NotIn(key, values) => write!(f, "{key} notin ({})", list(values)),
            Term::Exists(key) => write!(f, "{key}"),
            Term::Absent(key) => write!(f, "!{key}"),
            Term::NotWorker(names) => write!(f, "{WORKER_KEY} notin ({})", list(names)),
        }
    }
}

/// The operator of a term.
#[derive(Clone, Copy)]
enum Operator {
    In,
    NotIn,
    Exists,
    Absent,
}

/// A term whose names are not checked yet.
struct RawTerm<'a> {
    key: &'a str,
    operator: Operator,
    values: Vec<&'a str>,
}

impl RawTerm<'_> {
    fn check(self) -> Result<Term, Invalid> {
        if self.values.len() > SELECTOR_VALUES_MAX {
            return Err(Invalid::new(
                self.key,
                self.values.len(),
                format!("at most {SELECTOR_VALUES_MAX} values"),
            ));
        }

        let values = self.values.into_iter().map(LabelValue::parse).collect::<Result<_, _>>()?;
        if let (WORKER_KEY, Operator::NotIn) = (self.key, self.operator) {
            return Ok(Term::NotWorker(values));
        }
        let key = LabelKey::parse(self.key)?;
        Ok(match self.operator {
            Operator::In => Term::In(key, values),
            Operator::NotIn => Term::NotIn(key, values),
            Operator::Exists => Term::Exists(key),
            Operator::Absent => Term::Absent(key),
        })
    }
}

/// Takes everything up to the next operator. [`LabelKey`] and [`LabelValue`] check the characters.
fn word<'a>(input: &mut &'a str) -> ModalResult<&'a str> {
    take_while(1.., |c: char| !c.is_whitespace() && !",=!()".contains(c)).parse_next(input)
}

fn value<'a>(input: &mut &'a str) -> ModalResult<&'a str> {
    opt(word).map(|v| v.unwrap_or("")).parse_next(input)
}

fn spaced<'a, O>(
    inner: impl ModalParser<&'a str, O, winnow::error::ContextError>,
) -> impl ModalParser<&'a str, O, winnow::error::ContextError> {
    delimited(multispace0, inner, multispace0)
}

fn values<'a>(input: &mut &'a str) -> ModalResult<Vec<&'a str>> {
    delimited("(", separated(1.., spaced(value), ","), ")").parse_next(input)
}

fn condition<'a>(input: &mut &'a str) -> ModalResult<(Operator, Vec<&'a str>)> {
    let set = |operator: Operator| move |list: Vec<&'a str>| (operator, list);
    let one = |operator: Operator| move |v: &'a str| (operator, vec![v]);
    alt((
        preceded((terminated("notin", multispace0),), values).map(set(Operator::NotIn)),
        preceded((terminated("in", multispace0),), values).map(set(Operator::In)),
        preceded(("!=", multispace0), value).map(one(Operator::NotIn)),
        preceded(("==", multispace0), value).map(one(Operator::In)),
        preceded(("=", multispace0), value).map(one(Operator::In)),
    ))
    .parse_next(input)
}

fn term<'a>(input: &mut &'a str) -> ModalResult<RawTerm<'a>> {
    if let Some(key) = opt(preceded(("!", multispace0), word)).parse_next(input)? {
        return Ok(RawTerm { key, operator: Operator::Absent, values: vec![] });
    }
    let key = word.parse_next(input)?;
    let condition = opt(preceded(multispace0, condition)).parse_next(input)?;
    let (operator, values) = condition.unwrap_or((Operator::Exists, vec![]));
    Ok(RawTerm { key, operator, values })
}

fn terms<'a>(input: &mut &'a str) -> ModalResult<Vec<RawTerm<'a>>> {
    separated(1.., spaced(term), ",").parse_next(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs
            .iter()
            .map(|(k, v)| (LabelKey::parse(k).unwrap(), LabelValue::parse(v).unwrap()))
            .collect()
    }

    #[test]
    fn every_form_can_be_parsed_matched_and_printed() {
        let worker = labels(&[("zone", "a"), ("gpu", "4090"), ("empty", "")]);
        for (text, matches, printed) in [
            ("", true, ""),
            ("zone=a", true, "zone=a"),
            ("zone == a", true, "zone=a"),
            ("zone=b", false, "zone=b"),
            ("zone!=b", true, "zone!=b"),
            ("nope!=b", true, "nope!=b"),
            ("zone in (a, b)", true, "zone in (a,b)"),
            ("zone in (c,b,a,c)", true, "zone in (a,b,c)"),
            ("zone in (b,c)", false, "zone in (b,c)"),
            ("zone notin (b,c)", true, "zone notin (b,c)"),
            ("gpu", true, "gpu"),
            ("!gpu", false, "!gpu"),
            ("!nope", true, "!nope"),
            ("empty=", true, "empty="),
            (" zone=a , gpu = 4090 ", true, "zone=a,gpu=4090"),
            ("inner=1", false, "inner=1"),
        ] {
            let selector = Selector::parse(text).unwrap_or_else(|e| panic!("{text}: {e}"));
            assert_eq!(selector.matches(&worker), matches, "{text}");
            assert_eq!(selector.to_string(), printed);
            assert_eq!(Selector::parse(&selector.to_string()).unwrap(), selector);
        }
    }

    /// Field failure llm-d-72: the name of a model, such as `qwen2.5:32b`, could not be selected.
    #[test]
    fn every_valid_label_can_be_selected() {
        let texts = ('\0'..='~').map(|inner| format!("a{inner}1"));
        let texts = texts.chain(["in", "notin", ""].map(String::from));
        let keys = texts.clone().filter(|text| LabelKey::parse(text).is_ok());
        let values = texts.filter(|text| LabelValue::parse(text).is_ok());

        for (key, value) in keys.cartesian_product(values) {
            let selector = Selector::parse(&format!("{key},{key}={value},{key} in (x,{value})"));
            assert!(selector.unwrap().matches(&labels(&[(&key, &value)])), "{key}={value}");
        }
    }

    #[test]
    fn workers_are_excluded_by_name() {
        let selector = Selector::parse("zone=a,@worker!=w1,@worker notin (w2,w3)").unwrap();
        let labels = labels(&[("zone", "a")]);
        let matches = |name: &str| selector.matches_worker(&name.parse().unwrap(), &labels);
        assert_eq!(["w1", "w3", "w4"].map(matches), [false, false, true]);
        assert!(!selector.matches(&labels), "the term selects no allocation");
        assert_eq!(Selector::parse(&selector.to_string()).unwrap(), selector);
        Selector::parse("@worker=w1").unwrap_err();
    }

    #[test]
    fn invalid_selectors_are_refused() {
        for bad in ["=", "zone=a,", "zone in ()x", "zone in (a", "a b", "zone=a=b", "ä=1", "-a=1"]
        {
            let error = Selector::parse(bad).unwrap_err();
            assert!(error.field.starts_with("selector"), "{bad}: {error}");
        }
        let long = vec!["a=b"; SELECTOR_TERMS_MAX + 1].join(",");
        assert!(Selector::parse(&long).is_err());
        assert!(Selector::parse(&vec!["a=b"; SELECTOR_TERMS_MAX].join(",")).is_ok());
        assert!(Selector::parse(&"a".repeat(SELECTOR_MAX_BYTES + 1)).is_err());
    }
}
