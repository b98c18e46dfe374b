//! Describes a machine whose node, agent or both have stopped, with its age and the next command.
//!
//! Silence does not prove that a machine is off, and its programs may still use their GPUs. So a
//! command with `--force` always follows its condition (decision 48).

use std::time::Duration;

use portwarden_listener::host_of;
use portwarden_proto::v1;
use portwarden_table::{RecordKey, State, Worker};

/// A member that no other member can reach.
pub(super) struct DownMember<'a> {
    pub member: &'a v1::Member,
    pub silent_for: Duration,
    pub why: &'a str,
    /// The reason why the leader cannot replace this voter, although it is due.
    pub not_replaced: Option<&'a str>,
}

pub(super) struct LostWorker<'a> {
    pub worker: &'a Worker,
    pub lost_for: Duration,
}

/// The facts that decide which command removes a machine.
pub(super) struct Machines<'a> {
    pub state: &'a State,
    pub members: &'a [v1::Member],
    /// Without a leader, no removal can succeed.
    pub has_leader: bool,
}

impl Machines<'_> {
    /// Describes a member. If `lost` has the worker of its machine, this takes it out and describes
    /// it too.
    pub fn member_problem(&self, down: &DownMember<'_>, lost: &mut Vec<LostWorker<'_>>) -> String {
        let v1::Member { id, name, peer_endpoint, .. } = down.member;
        let by_name = lost.iter().position(|lost| lost.worker.name.as_str() == name);
        let host = host_of(peer_endpoint);
        let is_host_on = self.members.iter().any(|other| {
            other.id != *id && other.state != "unreachable" && host_of(&other.peer_endpoint) == host
        });
        let by_address = lost.iter().position(|lost| lost.worker.spec.address == host);
        let position = if is_host_on { by_name } else { by_name.or(by_address) };
        let lost = position.map(|position| lost.remove(position));

        let lost_for = lost.as_ref().map_or(Duration::ZERO, |lost| lost.lost_for);
        let age = age(down.silent_for.max(lost_for));
        let why = down.why;
        let mut text = format!("member {id} at {peer_endpoint} is unreachable ({age}: {why})");
        if let Some(LostWorker { worker, .. }) = &lost {
            text += &format!(", and its worker {} is LOST{}", worker.name, holdings(worker));
        }
        text += ". Start the node, or check its machine and the network";
        if let Some(why) = down.not_replaced {
            text += &format!(". It is not replaced automatically, because {why}");
        }

        let of_member = format!("`portwarden member remove {id}`");
        let commands = match lost {
            None => of_member,
            Some(lost) if by_name.is_some() && self.is_removable(lost.worker) => {
                self.removal_of(lost.worker)
            }
            Some(lost) => format!("{of_member} and {}", self.removal_of(lost.worker)),
        };
        text + &self.if_off(&commands)
    }

    pub fn worker_problem(&self, LostWorker { worker, lost_for }: &LostWorker<'_>) -> String {
        format!(
            "worker {} is LOST{} ({}): its agent does not report, so it gets no new allocations. \
             Start the agent, or check its machine and the network{}",
            worker.name,
            holdings(worker),
            age(*lost_for),
            self.if_off(&self.removal_of(worker))
        )
    }

    /// Whether the worker belongs to a machine of `portwarden up` on which no node responds. The
    /// removal of such a machine also revokes its certificates.
    fn is_removable(&self, worker: &Worker) -> bool {
        let mut records = self.state.certificates().find(RecordKey::Machine(worker.name.clone()));
        let mut members = self.members.iter().filter(|member| member.name == worker.name.as_str());
        // `member remove` reads a number as an id.
        let is_number = worker.name.as_str().parse::<u64>().is_ok();
        records.next().is_some()
            && !is_number
            && members.all(|member| member.state == "unreachable")
    }

    fn removal_of(&self, worker: &Worker) -> String {
        let group = if self.is_removable(worker) { "member" } else { "worker" };
        format!("`portwarden {group} remove {} --force`", worker.name)
    }

    fn if_off(&self, commands: &str) -> String {
        if !self.has_leader {
            return String::new();
        }
        format!(". Only if the machine is off and will not return, run {commands}")
    }
}

fn holdings(worker: &Worker) -> String {
    match worker.allocations.len() {
        0 => String::new(),
        1 => " with 1 allocation".into(),
        count => format!(" with {count} allocations"),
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
