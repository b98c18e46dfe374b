//! The settings of a submission, as they are stored. Waiting jobs outlive an upgrade of portwarden,
//! and other machines may have another version.

pub(crate) mod array;
pub(crate) mod context;
pub(crate) mod failover;
pub(crate) mod queue_settings;
pub(crate) mod requirements;
pub(crate) mod script;

use std::collections::BTreeMap;
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};

use portwarden_proto::v1;
use portwarden_run::{JobSpec, split_rank};
use portwarden_user::Connection;
use serde::{Deserialize, Serialize};

use self::array::{Array, with_index};
use self::failover::Failover;
use self::script::Script;
use crate::cluster::Cluster;
use crate::files;

/// The version of all files of a submission. A later format must still read this one. Versions up
/// to 0.5.0 wrote format 1, which is refused with [`OldSubmission`].
const FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    spec: T,
}

/// A submission in a format that is no longer supported. Its files are never changed or deleted.
#[derive(Debug, thiserror::Error)]
#[error(
    "{name} was submitted with portwarden 0.5.0 or earlier, so this version cannot show, start or \
     stop it; use the old version, or read its output in {} and then delete that directory",
    dir.display()
)]
pub(crate) struct OldSubmission {
    pub name: String,
    dir: PathBuf,
}

impl OldSubmission {
    /// Whether a name can be that of the submission, or of a job in its array.
    pub fn may_have(&self, name: &str) -> bool {
        let is_job =
            |(array, index): (&str, &str)| array == self.name && index.parse::<u32>().is_ok();
        name == self.name || name.rsplit_once('-').is_some_and(is_job)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Spec {
    /// Its claim has the name of the submission, such as `alice/sweep`.
    pub job: JobSpec,
    pub log: LogSettings,
    /// The job is that of a `run`. It has the input and the output of that process, and ends with
    /// the connection.
    pub is_attached: bool,
    pub array: Option<Array>,
    /// The waiting jobs of the array are stopped once this many have failed.
    pub max_fails: Option<NonZero<usize>>,
    pub after: Vec<Dependency>,
    /// How often a job waits again after its time limit.
    pub continuations: u32,
    pub script: Option<Script>,
    pub directory: PathBuf,
    /// The jobs start only on machines that have these [paths](crate::spec::requirements).
    pub required_paths: Vec<PathBuf>,
    pub submitted_at_ms: u64,
    /// The worker of the submitting machine, whose scheduler has precedence.
    pub origin: String,
    pub connection: Connection,
    pub cluster: Cluster,
    pub failover: Failover,
    /// Jobs share a scheduler only if they have the same
    /// [`confinement`](crate::spec::context::confinement).
    pub confinement: u32,
    /// The workers that are on that machine, and so need no `ssh`.
    pub local: Vec<String>,
    /// The workers on which the probe of `submit` has failed, with the reasons.
    pub unusable: BTreeMap<String, String>,
}

/// The settings of the messages of `run`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LogSettings {
    pub filter: Option<String>,
    pub is_json: bool,
}

/// The jobs with a name in an earlier submission.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dependency {
    pub id: String,
    pub name: String,
    /// The jobs only have to end, as with `--after-any`.
    pub may_fail: bool,
}

impl Spec {
    pub(crate) fn write(&self, file: &Path) -> io::Result<()> {
        files::create(file, &Stored { format: FORMAT, spec: self })
    }

    /// The error contains an [`OldSubmission`] if the file has an earlier format.
    pub(crate) fn read(file: &Path) -> io::Result<Spec> {
        let parsed = files::read::<Stored<Spec>>(file);
        if let Ok(Stored { format: FORMAT, spec }) = parsed {
            return Ok(spec);
        }

        let json: serde_json::Value = files::read(file)?;
        let format = json["format"].as_u64().unwrap_or(0);
        if format == u64::from(FORMAT) {
            return parsed.map(|stored| stored.spec);
        }
        if format < u64::from(FORMAT) {
            let name = json["spec"]["job"]["grant"]["claim"]["name"].as_str().unwrap_or("a job");
            let dir = file.parent().unwrap_or(file).into();
            return Err(io::Error::other(OldSubmission { name: name.into(), dir }));
        }
        Err(io::Error::other(format!(
            "{} has format {format}, and this portwarden reads format {FORMAT}; use the version \
             that has submitted it, or delete its directory",
            file.display()
        )))
    }

    /// Whether the jobs may run in a cluster.
    pub fn belongs_to(&self, cluster: &Cluster) -> bool {
        cluster.continues(&self.cluster)
    }

    /// Names the cluster of the jobs for a command that uses another one.
    pub fn describe_cluster(&self) -> String {
        let cluster = &self.cluster;
        match (&self.connection.endpoints[..], &self.connection.client_config) {
            ([], None) => format!("{cluster} without --endpoints"),
            ([], Some(file)) => format!("{cluster} with --client-config {}", file.display()),
            (endpoints, _) => format!("{cluster} with --endpoints {}", endpoints.join(",")),
        }
    }

    /// The workers on other machines on which the probe of `submit` has succeeded.
    pub(crate) fn probed_workers(&self) -> impl Iterator<Item = &String> {
        self.failover.directory_ids.keys().filter(|worker| !self.unusable.contains_key(*worker))
    }

    pub fn claim(&self) -> &v1::Claim {
        &self.job.grant.claim
    }

    pub fn indexes(&self) -> Vec<u32> {
        self.array.as_ref().map_or(vec![0], |array| array.indexes.iter().copied().collect())
    }

    /// The name of a job in the cluster.
    pub fn name_of(&self, index: u32) -> String {
        match self.array {
            Some(_) => format!("{}-{index}", self.claim().name),
            None => self.claim().name.clone(),
        }
    }

    /// The names of all ranks of a job.
    pub fn names_of(&self, index: u32) -> Vec<String> {
        self.job.grant.names(&self.name_of(index))
    }

    pub fn nodes(&self) -> Option<u32> {
        self.job.grant.nodes
    }

    /// The jobs that a name stands for: all, one or none. The name of a rank stands for its job.
    pub fn select(&self, name: &str) -> Vec<u32> {
        let (job, rank) = split_rank(name);
        let is_rank = self.nodes().is_some_and(|count| rank < count) && name != self.claim().name;
        let name = if is_rank { job } else { name };
        let index = name.rsplit('-').next().and_then(|index| index.parse().ok());
        let exists =
            |index: &u32| self.array.as_ref().is_some_and(|array| array.indexes.contains(index));
        let job = index.filter(|index| exists(index) && self.name_of(*index) == name);
        if name == self.claim().name { self.indexes() } else { Vec::from_iter(job) }
    }

    pub fn request(&self, index: u32) -> v1::AllocateRequest {
        self.job.grant.request(self.claim_of(index))
    }

    pub fn claim_of(&self, index: u32) -> v1::Claim {
        v1::Claim { name: self.name_of(index), ..self.claim().clone() }
    }

    /// One job, with its own name, and with its index in the command.
    pub fn job_of(&self, index: u32) -> JobSpec {
        let mut job = self.job.clone();
        job.grant.claim.name = self.name_of(index);
        if self.array.is_some() {
            job.command = job.command.iter().map(|word| with_index(word, index)).collect();
        }
        job
    }

    /// The number of jobs that may run at the same time.
    pub fn throttle(&self) -> Option<usize> {
        self.array.as_ref()?.throttle.map(usize::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_2_stays_readable_and_a_later_one_is_named() {
        let stored = include_str!("spec-2.json");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, stored).unwrap();
        let job = Spec::read(file.path()).unwrap().job_of(2);
        assert_eq!(job.command, ["echo", "2"]);
        assert_eq!(job.grant.claim.name, "alice/sweep-2");
        assert_eq!((job.grant.claim.gpus.unwrap().count, job.grant.time_ms), (1, 3_600_000));

        std::fs::write(&file, r#"{"format": 3, "spec": []}"#).unwrap();
        assert!(Spec::read(file.path()).unwrap_err().to_string().contains("has format 3"));
    }

    #[test]
    fn name_selects_the_array_or_one_of_its_jobs() {
        let mut spec = Spec { array: "1-2".parse().ok(), ..Spec::default() };
        spec.job.grant.claim.name = "a/s".into();
        assert_eq!((spec.select("a/s"), spec.select("a/s-2")), (vec![1, 2], vec![2]));
        for other in ["a/s-3", "a/s-02", "a/s2", "b/s"] {
            assert!(spec.select(other).is_empty(), "{other}");
        }
    }
}
