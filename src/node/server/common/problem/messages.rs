//! The kind, the subject, the text and the advice of each problem.
//!
//! - The text says what is wrong, without a final period. The advice says in full sentences what to
//!   do about it.
//! - Silence does not prove that a machine is off, and its programs may still use their GPUs. So a
//!   command with `--force` always follows its condition (decision 48).
//! - No advice deletes a data directory. It may have the only copy of an acknowledged change.

use std::fmt;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_proto::v1::problem::{Kind, Subject};
use portwarden_raft::NodeId;
use portwarden_storage::Progress;
use portwarden_table::{FEATURE_LEVEL, InstanceName, WorkerName};

use super::{
    BlockedLink, Holder, LostWorker, LowDisk, MissingEvidence, Problem, Reached,
    RefusedCertificate, Removal, SignOfLeader, UnreachableMember,
};

/// Maximum number of refusals or links that one problem lists.
const LISTED_MAX: usize = 6;

const FINISH_CHANGE: &str =
    "Wait until the change is complete. If that takes long, check that all its voters run.";
const FREE_SPACE: &str = "Free some space on the file system of the data directory.";
const FREE_PORTS: &str =
    "Stop programs that are no longer needed, or widen the range with `portwarden worker apply`.";
const REJOIN: &str = "Then let it join with another data directory: `up` needs a new join token, \
                      and `serve` a new --id.";
const TRY_AGAIN: &str = "Try again. If this lasts, check the member's load and its log.";

impl From<Problem> for v1::Problem {
    fn from(problem: Problem) -> v1::Problem {
        match problem {
            Problem::NotBootstrapped => message(
                Kind::NotBootstrapped,
                None,
                "the cluster has not begun: waiting for all nodes of --initial-cluster",
                "Start the other nodes. The log of this node names those that are missing.",
            ),
            Problem::NoQuorum { own, reached } => message(
                Kind::NoQuorum,
                None,
                format!("no quorum: {reached} can be reached"),
                format!(
                    "This is the view of member {own}, so first check that it is not partitioned. \
                     Then start the others at their recorded addresses, because a new address \
                     needs a quorum. Programs continue meanwhile. Use `portwarden recover` only if \
                     the others are lost permanently."
                ),
            ),
            Problem::NoLeader => message(
                Kind::NoLeader,
                None,
                "no leader: no reachable member reports one",
                "An election takes a few seconds. If it lasts longer, check the disks of the \
                 nodes, and the network between them.",
            ),
            Problem::CutOff { own, reached, sign } => message(
                Kind::MemberCutOff,
                of_member(own),
                match reached {
                    Some(reached) => format!("member {own} reaches only {reached}, but {sign}"),
                    None => format!("member {own} reaches no leader, but {sign}"),
                },
                format!("The cluster may still serve, so check the links of member {own}."),
            ),
            Problem::JointConfiguration => message(
                Kind::MembershipChanging,
                None,
                "the membership is being changed (joint configuration)",
                FINISH_CHANGE,
            ),
            Problem::MembershipNotCommitted => message(
                Kind::MembershipChanging,
                None,
                "the membership is being changed (not committed yet)",
                FINISH_CHANGE,
            ),
            Problem::TwoVoters { size } => message(
                Kind::TwoVoters,
                None,
                format!("the cluster has only 2 of {size} voters, so it stops if one of them does"),
                "Let another node join before you restart one.",
            ),
            Problem::OneVoter { size } => message(
                Kind::OneVoter,
                None,
                format!("the cluster has only 1 of {size} voters, so it stops if that one does"),
                "Its spares vote once two of them have caught up, so let a third node join. To \
                 keep one voter, run `portwarden member size --voters 1`.",
            ),
            Problem::MemberNotChecked { member, peer, missing } => message(
                Kind::CheckIncomplete,
                of_member(member),
                format!("member {member} at {peer} {missing}"),
                TRY_AGAIN,
            ),
            Problem::NewMemberNotChecked => {
                message(Kind::CheckIncomplete, None, "a new member cannot be reached", TRY_AGAIN)
            }
            Problem::FeatureLevelOutdated { level } => message(
                Kind::FeatureLevelOutdated,
                None,
                format!(
                    "the cluster has feature level {level}, and this version supports \
                     {FEATURE_LEVEL}"
                ),
                format!(
                    "Once all members run this version, raise the level with `portwarden member \
                     set-feature-level {FEATURE_LEVEL}`."
                ),
            ),
            Problem::CaKeyLost => message(
                Kind::CaKeyLost,
                None,
                "no voter has the key of the CA, so no machine can join or renew its certificates",
                "Copy ca/ca.key from the data directory of a former voter to that of a voter. If \
                 no copy is left, restore a backup with `portwarden up --restore`, which creates \
                 a new CA.",
            ),
            Problem::CredentialsUnconfirmed { tokens, token_count, has_certificates } => {
                let more = if token_count > tokens.len() { ", …" } else { "" };
                let tokens = (token_count > 0)
                    .then(|| format!("the access tokens {}{more}", tokens.join(", ")));
                let certificates = has_certificates.then(|| "the certificates of clients".into());
                message(
                    Kind::CredentialsUnconfirmed,
                    None,
                    format!(
                        "{} can only keep and end their allocations, because the old cluster may \
                         have revoked them in the lost changes",
                        tokens.into_iter().chain(certificates).join(" and ")
                    ),
                    "On a node, run `portwarden recover --confirm NAME...` for those that are \
                     still valid, and revoke the others. If none was revoked, `portwarden recover \
                     --confirm-all` confirms all.",
                )
            }
            Problem::MemberOfOtherCluster { member, peer, why } => message(
                Kind::TwoClusters,
                of_member(member),
                format!(
                    "the members belong to two clusters, which may grant the same ports and GPUs \
                     ({why})"
                ),
                format!(
                    "If the node at {peer} has lost its data and founded a new cluster, stop it, \
                     and run `portwarden member remove {member}`. {REJOIN}"
                ),
            ),
            Problem::CalledByOtherCluster { member, own, other, stops_grants: true } => message(
                Kind::TwoClusters,
                of_member(member),
                format!(
                    "node {member} refuses new grants, because it may have lost its data: it has \
                     founded cluster {own}, and cluster {other} still calls it as its member"
                ),
                format!(
                    "If so, stop it, and run `portwarden member remove {member}` against the other \
                     nodes. {REJOIN} If the two clusters share no workers, restart it with \
                     --ignore-other-clusters instead."
                ),
            ),
            Problem::CalledByOtherCluster { member, own, other, stops_grants: false } => message(
                Kind::TwoClusters,
                of_member(member),
                format!(
                    "node {member} is a member of two clusters, which may grant the same ports and \
                     GPUs: it serves cluster {own}, and cluster {other} still calls it"
                ),
                format!(
                    "If it has lost its data and founded a new cluster, stop it, and run \
                     `portwarden member remove {member}` against the other nodes. {REJOIN}"
                ),
            ),
            Problem::SuccessorAtMember { member, peer, successor, stops_grants } => message(
                Kind::ClusterReplaced,
                of_member(member),
                format!(
                    "this cluster {}, because cluster {successor} has replaced it, and runs at the \
                     address {peer} of member {member}",
                    if stops_grants { "refuses new grants" } else { "may grant twice" }
                ),
                format!(
                    "Stop all nodes of this cluster, and use its successor. To keep this cluster \
                     instead, stop the successor, and run `portwarden member remove {member}` here."
                ),
            ),
            Problem::PredecessorRuns { cluster, peer } => message(
                Kind::PredecessorRuns,
                None,
                format!(
                    "a node of the replaced cluster {cluster} is running at {peer}, and may grant \
                     the same ports and GPUs"
                ),
                "Stop that node, and move its data directory away.",
            ),
            Problem::ReplacedBySuccessor { member } => message(
                Kind::ClusterReplaced,
                None,
                format!(
                    "a client of member {member} reports that a recovery or a restore has replaced \
                     this cluster"
                ),
                "If so, stop all its nodes, because both clusters may grant the same ports and \
                 GPUs.",
            ),

            Problem::MemberPending { member } => message(
                Kind::MemberPending,
                of_member(member),
                format!("member {member} was added and has not joined yet"),
                format!("Start it with --join, or run `portwarden member remove {member}`."),
            ),
            Problem::MemberUnreachable(down) => unreachable_member(*down),
            Problem::TableDiffers { member, peer } => message(
                Kind::MemberTableDiffers,
                of_member(member),
                format!(
                    "member {member} at {peer} has stopped: its table differed from those of the \
                     others in its last comparison"
                ),
                format!(
                    "The cause is a bug or faulty memory, so keep its log and its data for a \
                     report. Run `portwarden member remove {member}`. {REJOIN}"
                ),
            ),
            Problem::MemberSilent { member } => message(
                Kind::MemberNotReplicating,
                of_member(member),
                format!("member {member} does not respond to the leader"),
                "Check the member's load and its log, and its link to the leader.",
            ),
            Problem::ReplicationFails { member, peer, since, why } => message(
                Kind::MemberNotReplicating,
                of_member(member),
                format!(
                    "member {member} at {peer} has accepted no log entries for {} s: {why}",
                    since.as_secs()
                ),
                "Check the member's disk and its log, and its link to the leader.",
            ),
            Problem::MemberLags { member, entries } => message(
                Kind::MemberLags,
                of_member(member),
                format!("member {member} is {entries} log entries behind"),
                "The member catches up automatically. If the lag grows, check its disk and its \
                 network.",
            ),
            Problem::MemberStuck { member, entries, standstill } => message(
                Kind::MemberLags,
                of_member(member),
                format!(
                    "member {member} is {entries} log entries behind, without progress for {} s",
                    standstill.as_secs()
                ),
                "Check its log, and the MTU of its link to the leader.",
            ),
            Problem::MemberRecovers { member } => message(
                Kind::MemberRecovering,
                of_member(member),
                format!("member {member} is still recovering its table after a restart"),
                "Wait for it before you restart another node. It needs a leader to finish.",
            ),
            Problem::DataOutdated { member, reported: Progress { leader, entry, .. } } => message(
                Kind::MemberDataOutdated,
                of_member(member),
                format!(
                    "member {member} may have an outdated data directory, and does not vote: \
                     member {leader} has reported a later acknowledgement from it, of entry {entry}"
                ),
                format!(
                    "Start the other voters, so that a leader can check this. If they serve \
                     already, replace member {member}. If no leader can return, stop all nodes, \
                     and run `portwarden recover` on the one with the newest log."
                ),
            ),
            Problem::LinksBlocked(links) => message(
                Kind::LinkBlocked,
                links.first().and_then(|link| of_member(link.caller)),
                listed(&links),
                "These members are running, so check their load, and the firewalls, routes and \
                 MTU between them.",
            ),
            // The text is short, because it may have to pass such a link.
            Problem::LargeMessagesLost { links, common } => {
                let links = links.iter().map(|[a, b]| format!("{a} and {b}")).collect_vec();
                message(
                    Kind::LargeMessagesLost,
                    common.and_then(of_member),
                    format!("only small messages arrive between members {}", listed(&links)),
                    match common {
                        Some(member) => format!("Check the MTU of member {member}."),
                        None => "Check the MTU between them.".into(),
                    },
                )
            }
            Problem::CertificatesRefused { refused, silent_holder } => {
                refused_certificates(&refused, silent_holder)
            }
            Problem::CertificateFilesUnusable { member, why } => message(
                Kind::CertificateFilesUnusable,
                of_member(member),
                format!(
                    "member {member} cannot use its changed certificate files, and keeps the \
                     previous ones ({why})"
                ),
                "Repair the files before any restart. The node reloads them.",
            ),
            Problem::DiskHangs { member, path, waited } => message(
                Kind::DiskHangs,
                of_member(member),
                format!(
                    "the disk of member {member} hangs: a write to {} has waited for {} s",
                    path.map_or("its log".into(), |path| path.display().to_string()),
                    waited.as_secs()
                ),
                format!(
                    "Check the disk and the kernel log of its host. The member counts for no \
                     quorum meanwhile. If the disk does not recover, run `portwarden member remove \
                     {member}`, and add another node."
                ),
            ),
            Problem::LacksCpu { member, late_percent, window } => message(
                Kind::MemberLacksCpu,
                of_member(member),
                format!(
                    "member {member} lacks processor time: it ran late for {late_percent} % of \
                     {} s",
                    window.as_secs()
                ),
                "Check the load and the swapping of its machine, and the CPU limit of its cgroup.",
            ),
            Problem::BackupFails { member, dir, why } => message(
                Kind::BackupFails,
                of_member(member),
                format!("member {member} cannot write its backup to {}: {why}", dir.display()),
                "Check the mount, the free space and the permissions there. The node retries \
                 within a minute.",
            ),
            Problem::DiskLow(disk) => {
                message(Kind::DiskLow, of_member(disk.member), disk.to_string(), FREE_SPACE)
            }
            Problem::AllocationsRefused { low, why } => message(
                Kind::AllocationsRefused,
                low.first().and_then(|disk| of_member(disk.member)),
                format!(
                    "{}disk nearly full: new allocations are refused; releases, confirmations and \
                     renewals still work ({why})",
                    low.iter().map(|disk| format!("{disk}; ")).join("")
                ),
                FREE_SPACE,
            ),

            Problem::WorkerLost { worker, removal } => message(
                Kind::WorkerLost,
                of_worker(&worker.name),
                format!(
                    "{worker} ({}): its agent does not report, so it gets no new allocations",
                    age(worker.lost_for)
                ),
                format!(
                    "Start the agent, or check its machine and the network.{}",
                    if_off(removal.as_slice())
                ),
            ),
            Problem::ManyWorkersLost { count } => message(
                Kind::WorkerLost,
                None,
                format!("{count} workers are LOST in total"),
                "`portwarden worker list` shows them. Their allocations stay, because their \
                 programs may still run.",
            ),
            Problem::WorkerUnverified { worker } => message(
                Kind::WorkerUnverified,
                of_worker(&worker),
                format!("worker {worker} is UNVERIFIED"),
                format!(
                    "It grants nothing until an agent has checked its ports and GPUs. If none can, \
                     compare its programs with its allocations, and then run `portwarden worker \
                     verify {worker}`."
                ),
            ),
            Problem::WorkerNotBack { worker, removal } => message(
                Kind::WorkerUnverified,
                of_worker(&worker),
                format!("worker {worker} is UNVERIFIED, and its agent does not report"),
                format!(
                    "Let its machine join this cluster, or start its agent with credentials for \
                     it.{}",
                    if_off(removal.as_slice())
                ),
            ),
            Problem::ManyWorkersUnverified { count } => message(
                Kind::WorkerUnverified,
                None,
                format!("{count} workers are UNVERIFIED in total"),
                "`portwarden worker list` shows them. They grant nothing until they are verified.",
            ),
            Problem::AgentCannotObserve { worker, what } => message(
                Kind::AgentCannotObserve,
                of_worker(&worker),
                format!("the agent of worker {worker} {what}"),
                "Nothing that depends on this is freed meanwhile. The log of the agent has the \
                 details.",
            ),
            Problem::EnforcementGap { worker, what } => message(
                Kind::EnforcementGap,
                of_worker(&worker),
                format!("enforcement on worker {worker}: {what}"),
                "Read the log of the agent, and run `portwarden doctor` on the worker.",
            ),
            Problem::RangesFull { count, worker, range } => message(
                Kind::RangeFull,
                of_worker(&worker),
                ranges(count, &worker, &range, "full"),
                FREE_PORTS,
            ),
            Problem::RangesNearlyFull { count, worker, range } => message(
                Kind::RangeNearlyFull,
                of_worker(&worker),
                ranges(count, &worker, &range, "nearly full"),
                FREE_PORTS,
            ),
            Problem::RangesOverlap { count, worker, rival } => message(
                Kind::RangesOverlap,
                of_worker(&worker),
                format!(
                    "{count} workers have overlapping ranges at one address, for example {worker} \
                     with ports {}-{} of {} at {}",
                    rival.first, rival.last, rival.worker, rival.address
                ),
                "Give the workers separate ranges with `portwarden worker apply WORKER --range`, \
                 and forward each range to its machine.",
            ),
            Problem::PortsTaken { count, worker } => message(
                Kind::PortTaken,
                of_worker(&worker),
                format!(
                    "drift: agents report {count} managed ports that are held, but in use by a \
                     process other than the holder's"
                ),
                format!(
                    "Compare `ss -lntup` on worker {worker} with its allocations, and end the \
                     program that uses the wrong port."
                ),
            ),
            Problem::GpusQuarantined { count, worker, gpu, reason } => message(
                Kind::GpuQuarantined,
                of_worker(&worker),
                match count {
                    1 => format!("GPU {gpu} of worker {worker} ({reason}) is quarantined"),
                    _ => format!(
                        "{count} GPUs are quarantined, for example GPU {gpu} of worker {worker} \
                         ({reason})"
                    ),
                },
                "Repair the GPU, or end the processes that hold no grant. The agent lifts its own \
                 quarantine once the GPU works, and `portwarden worker lift` ends any other.",
            ),
            Problem::GpusIdle { count, gpu, holder: Holder { name, owner, worker } } => {
                let example = format!("GPU {gpu} of worker {worker}, held by {name} of {owner}");
                message(
                    Kind::GpuIdle,
                    of_allocation(&name, &worker),
                    match count {
                        1 => format!("a request waits for an idle GPU: {example}"),
                        _ => format!("requests wait for {count} idle GPUs, for example {example}"),
                    },
                    format!(
                        "Ask the owner, run `portwarden stop {name}`, or set a limit with \
                         `portwarden quota set --max-idle`."
                    ),
                )
            }
            Problem::ForeignProcess { worker, gpu, holder, process } => message(
                Kind::GpuForeignProcess,
                of_worker(&worker),
                format!(
                    "foreign {process} uses GPU {gpu} of worker {worker}, which is granted to \
                     {holder}"
                ),
                "portwarden ends neither of them. Ask the user of the process to end it, and to \
                 start it with `portwarden run`.",
            ),
            Problem::GpuFinding { worker, what } => message(
                Kind::GpuFinding,
                of_worker(&worker),
                format!("on worker {worker}, {what}"),
                "`portwarden gpus --all` shows the processes of each GPU, and `portwarden doctor` \
                 on the worker checks the drivers.",
            ),
            Problem::GrantsLost { worker, count, name, pid } => {
                let others = match count {
                    1 => String::new(),
                    _ => format!("; that worker has {count} such programs"),
                };
                message(
                    Kind::GrantLost,
                    of_worker(&worker),
                    format!(
                        "process {pid} on worker {worker} runs with the grant {name}, which the \
                         backup lacks, so its ports and GPUs are withheld{others}"
                    ),
                    "A `run` claims its grant again once it has valid credentials. Record another \
                     program with `portwarden adopt`, or end it.",
                )
            }

            Problem::AllocationsLinger { count, holder, reason, is_asked_to_end } => {
                let Holder { name, worker, .. } = holder;
                let advice = if is_asked_to_end {
                    "Check on the worker whether the program still runs, and end it there."
                } else {
                    "The program may still work, so first read the log of its holder, which must \
                     reach the cluster. After a `token revoke`, the workers need the new token \
                     too. End the program only if nobody needs it."
                };
                message(
                    Kind::AllocationLingers,
                    of_allocation(&name, &worker),
                    match count {
                        1 => format!("{name} on worker {worker} is LINGERING ({reason})"),
                        _ => format!(
                            "{count} allocations are LINGERING, for example {name} on worker \
                             {worker} ({reason})"
                        ),
                    },
                    advice,
                )
            }
            Problem::AllocationOverdue(Holder { name, owner, worker }) => message(
                Kind::AllocationOverdue,
                of_allocation(&name, &worker),
                format!(
                    "{name} of {owner} on worker {worker} was asked to end, and has not ended in \
                     time"
                ),
                "End its processes on the worker.",
            ),
            Problem::OrphansRemain { count, holder: Holder { name, owner, worker }, pid } => {
                let others = match count {
                    1 => String::new(),
                    _ => format!("; {count} allocations of that worker have only orphans"),
                };
                message(
                    Kind::AllocationHasOrphans,
                    of_allocation(&name, &worker),
                    format!(
                        "the `run` of {name} of {owner} has ended, and the orphaned process {pid} \
                         keeps its ports and GPUs on worker {worker}{others}"
                    ),
                    format!("End that process on the worker, for example with `kill {pid}`."),
                )
            }
            Problem::KeptByProcess { holder: Holder { name, owner, worker }, pid } => message(
                Kind::AllocationKeptByProcess,
                of_allocation(&name, &worker),
                format!(
                    "{name} of {owner} has not started in time or no longer serves, and process \
                     {pid} keeps its ports and GPUs on worker {worker}"
                ),
                "Its scheduler was asked to end it. If that does not happen, end the process on \
                 the worker.",
            ),
            Problem::EndsUnprovable { first, others, has_more } => message(
                Kind::AllocationEndUnproven,
                Some(Subject { allocation: Some(first.to_string()), ..Subject::default() }),
                format!(
                    "these allocations show no sign of life, but their agents cannot prove that \
                     they have ended: {}{}",
                    [&first].into_iter().chain(&others).join(", "),
                    if has_more { " and more" } else { "" }
                ),
                format!(
                    "Only if the program of {first} has ended or its machine is off, run \
                     `portwarden release {first} --force --now`."
                ),
            ),
            Problem::RequestWaits { request, waited } => message(
                Kind::RequestWaits,
                Some(Subject { allocation: Some(request.to_string()), ..Subject::default() }),
                format!("{request} has waited in the queue for {} h", waited.as_secs() / 3600),
                "`portwarden queue` shows why.",
            ),
            Problem::AccountAtLimit { account, text } => message(
                Kind::AccountAtLimit,
                Some(Subject { account: Some(account), ..Subject::default() }),
                text,
                "Ask the user whether a program of theirs runs in a loop. The limit protects the \
                 other accounts.",
            ),

            Problem::Reported(message) => message,
        }
    }
}

fn unreachable_member(down: UnreachableMember) -> v1::Problem {
    let UnreachableMember { member, peer, silent_for, why, not_replaced, worker, removals } = down;
    let lost_for = worker.as_ref().map_or(Duration::ZERO, |worker| worker.lost_for);
    let age = age(silent_for.max(lost_for));

    let mut text = format!("member {member} at {peer} is unreachable ({age}: {why})");
    if let Some(worker) = &worker {
        text += &format!(", and its {worker}");
    }
    if let Some(why) = not_replaced {
        text += &not_replaced_because(&why);
    }

    let worker = worker.map(|worker| worker.name.to_string());
    let subject = Subject { member: Some(member), worker, ..Subject::default() };
    let advice =
        format!("Start the node, or check its machine and the network.{}", if_off(&removals));
    message(Kind::MemberUnreachable, Some(subject), text, advice)
}

/// Continues the text about a failed voter whose replacement is due.
pub(crate) fn not_replaced_because(why: &str) -> String {
    format!(". It is not replaced automatically, because {why}")
}

fn refused_certificates(
    refused: &[RefusedCertificate],
    silent_holder: Option<NodeId>,
) -> v1::Problem {
    let mut advice = "Repair the certificate files before any restart, because only open \
                      connections keep working. The nodes reload the files. A machine of `up` \
                      needs its own files back, or must be removed and join again."
        .to_string();
    // `portwarden up` creates a new CA on an empty disk, which hides the id of the new cluster.
    if let Some(member) = silent_holder {
        advice += &format!(
            " If member {member} has instead lost its data and founded a second cluster, stop it, \
             run `portwarden member remove {member}`, and let it join with another data directory."
        );
    }

    let subject = refused.first().and_then(|certificate| of_member(certificate.holder));
    let text = format!("new connections fail: {}", listed(refused));
    message(Kind::CertificateRefused, subject, text, advice)
}

fn message(
    kind: Kind,
    subject: Option<Subject>,
    text: impl Into<String>,
    advice: impl Into<String>,
) -> v1::Problem {
    let (text, advice) = (text.into(), advice.into());
    v1::Problem { kind: kind.into(), subject, text, advice, ..v1::Problem::default() }
}

fn of_member(member: NodeId) -> Option<Subject> {
    Some(Subject { member: Some(member), ..Subject::default() })
}

fn of_worker(worker: &WorkerName) -> Option<Subject> {
    Some(Subject { worker: Some(worker.to_string()), ..Subject::default() })
}

fn of_allocation(name: &InstanceName, worker: &WorkerName) -> Option<Subject> {
    let (allocation, worker) = (Some(name.to_string()), Some(worker.to_string()));
    Some(Subject { allocation, worker, ..Subject::default() })
}

fn ranges(count: u64, worker: &WorkerName, range: &str, how: &str) -> String {
    match count {
        1 => format!("range {range} of worker {worker} is {how}"),
        _ => format!("{count} ranges are {how}, for example range {range} of worker {worker}"),
    }
}

fn if_off(removals: &[Removal]) -> String {
    if removals.is_empty() {
        return String::new();
    }
    let commands = removals.iter().join(" and ");
    format!(" Only if the machine is off and will not return, run {commands}.")
}

/// Joins the first items, and counts the others.
fn listed(items: &[impl fmt::Display]) -> String {
    let first = items.iter().take(LISTED_MAX).join("; ");
    match items.len().saturating_sub(LISTED_MAX) {
        0 => first,
        more => format!("{first}; and {more} more"),
    }
}

/// The nodes measure ages in memory, so a restart can shorten them.
fn age(age: Duration) -> String {
    match age.as_secs() {
        0 => "just noticed".into(),
        seconds @ 1..120 => format!("for at least {seconds} s"),
        seconds @ 120..7200 => format!("for at least {} min", seconds / 60),
        seconds => format!("for at least {} h", seconds / 3600),
    }
}

impl fmt::Display for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} voters", self.live, self.voters)
    }
}

impl fmt::Display for SignOfLeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SignOfLeader::Leads { leader } => {
                write!(f, "member {leader} reports that it leads a majority")
            }
            SignOfLeader::Heartbeat { follower, leader } => {
                write!(f, "member {follower} has just had a heartbeat from leader {leader}")
            }
        }
    }
}

impl fmt::Display for MissingEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MissingEvidence::Response => "is running, but has not responded in time",
            MissingEvidence::Start => "is starting",
            MissingEvidence::Heartbeat => "has had no recent heartbeat",
            MissingEvidence::ConnectionCheck => "has not checked its connections in time",
        })
    }
}

impl fmt::Display for LostWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "worker {} is LOST", self.name)?;
        match self.allocations {
            0 => Ok(()),
            1 => write!(f, " with 1 allocation"),
            count => write!(f, " with {count} allocations"),
        }
    }
}

impl fmt::Display for Removal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Removal::Member(id) => write!(f, "`portwarden member remove {id}`"),
            Removal::Worker(name) => write!(f, "`portwarden worker remove {name} --force`"),
            Removal::Machine(name) => write!(f, "`portwarden member remove {name} --force`"),
        }
    }
}

impl fmt::Display for BlockedLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BlockedLink { caller, target, peer, why } = self;
        write!(f, "member {caller} cannot call member {target} at {peer} ({why})")
    }
}

impl fmt::Display for RefusedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = self.by.iter().join(", ");
        match self.by.len() {
            1 => write!(f, "member {ids} refuses the certificate")?,
            _ => write!(f, "members {ids} refuse the certificate")?,
        }
        if let Some(name) = &self.name {
            write!(f, " {name}")?;
        }
        write!(f, " of member {} ({})", self.holder, self.why)
    }
}

impl fmt::Display for LowDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LowDisk { member, peer, free_bytes } = self;
        write!(
            f,
            "member {member} at {peer} is low on disk space: {free_bytes} bytes free for its data \
             directory"
        )
    }
}
