//! Rule `NoPartialGrant`: a grant has everything that the request asked for. In particular, the
//! cluster grants all claims of a gang or none.

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;

use super::inspect::port_count;
use crate::history::{End, History};

pub fn check(history: &History) -> Vec<String> {
    let answered = history.ops.iter().filter_map(|op| match (&op.request, &op.end) {
        (Request::Allocate(asked), End::Ok(Response::Allocate(got))) if got.waiting.is_none() => {
            Some((op.id, asked, got))
        }
        _ => None,
    });
    answered.filter_map(|(op, asked, got)| missing(op, asked, got)).collect()
}

/// Describes the difference if a response does not contain each claim with its number of ports.
fn missing(op: u64, asked: &v1::AllocateRequest, got: &v1::AllocateResponse) -> Option<String> {
    let asked: Vec<_> = asked.claims.iter().map(|c| (c.name.as_str(), port_count(c))).collect();
    let got = got.allocations.iter().map(|a| (a.name.as_str(), a.ports.len()));
    let got: Vec<_> = got.collect();
    (asked != got).then(|| format!("op {op} asked for {asked:?} and got {got:?}"))
}
