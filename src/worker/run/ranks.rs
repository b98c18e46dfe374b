//! The names and the claims of a job on several machines (decision 42).
//!
//! `--nodes 2 --gpus 4` for the job `alice/train` is one request with these claims, on distinct
//! workers:
//!
//! ```text
//! alice/train        4 GPUs, the port `master`, and all other ports of the job
//! alice/train.rank1  4 GPUs
//! ```

use portwarden_proto::{RANK_INFIX, RANK_LABEL, v1};

/// The name of a rank in the cluster. The first one has the name of the job.
pub fn rank_name(job: &str, rank: u32) -> String {
    if rank == 0 { job.into() } else { format!("{job}{RANK_INFIX}{rank}") }
}

/// The inverse of [`rank_name`], for a name that is known to belong to a gang.
pub fn split_rank(name: &str) -> (&str, u32) {
    let split =
        name.rsplit_once(RANK_INFIX).and_then(|(job, rank)| Some((job, rank.parse().ok()?)));
    split.filter(|(job, rank)| rank_name(job, *rank) == name).unwrap_or((name, 0))
}

/// The name of the job and the rank of an allocation. `None` if it is no job with `--nodes`.
pub fn rank_of(held: &v1::Allocation) -> Option<(&str, u32)> {
    // The ranks of a server have the label too, but other names.
    if held.rank.is_some() {
        return None;
    }

    let rank = held.labels.get(RANK_LABEL)?.parse().ok()?;
    Some((if rank == 0 { &held.name } else { split_rank(&held.name).0 }, rank))
}

/// Derives the claims of all ranks from that of the job.
pub(super) fn claims(job: &v1::Claim, count: u32) -> Vec<v1::Claim> {
    let of_rank = |rank: u32| {
        let name = rank_name(&job.name, rank);
        let mut claim = v1::Claim { name, distinct_worker: count > 1, ..job.clone() };
        claim.labels.insert(RANK_LABEL.into(), rank.to_string());
        if rank > 0 {
            claim.ports.clear();
            // Like a job without GPUs and ports, the rank gets one CPU.
            if claim.gpus.is_none() {
                claim.cpus = claim.cpus.max(1);
            }
        }
        claim
    };
    (0..count).map(of_rank).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_rank_of_a_job_with_only_ports_gets_a_cpu() {
        let job = v1::Claim { ports: vec![Default::default()], ..Default::default() };
        assert_eq!(Vec::from_iter(claims(&job, 2).iter().map(|claim| claim.cpus)), [0, 1]);
    }

    #[test]
    fn only_a_generated_name_is_split() {
        assert_eq!(split_rank(&rank_name("a/t.rank2", 13)), ("a/t.rank2", 13));
        for name in ["a/t", "a/t.rank0", "a/t.rank01", "a/t.ranking"] {
            assert_eq!(split_rank(name), (name, 0));
        }
    }
}
