//! Converts between openraft's types, the records on disk, and the messages between members.

use bytes::Bytes;
use openraft::EntryPayload as Payload;
use openraft::entry::RaftEntry as _;
use portwarden_proto::peer as proto;
use portwarden_storage::codec::{
    self, Ballot, CodecError, MembershipRecord, Position, SnapshotHead,
};
use portwarden_storage::{LogRecord, Progress};

use super::types::{Entry, LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, Vote};

// Records on disk.

pub fn position(id: &LogId) -> Position {
    Position { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub fn log_id(at: &Position) -> LogId {
    LogId { leader_id: LeaderId { term: at.term, node_id: at.node }, index: at.index }
}

pub fn ballot(vote: &Vote) -> Ballot {
    let Vote { leader_id, committed } = *vote;
    Ballot { term: leader_id.term, node: leader_id.node_id, committed }
}

pub fn vote(ballot: &Ballot) -> Vote {
    let Ballot { term, node, committed } = *ballot;
    Vote { leader_id: LeaderId { term, node_id: node }, committed }
}

fn membership_record(membership: &Membership) -> MembershipRecord {
    MembershipRecord {
        configs: membership.get_joint_config().clone(),
        nodes: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
    }
}

fn membership(record: MembershipRecord) -> Result<Membership, CodecError> {
    let MembershipRecord { configs, nodes } = record;
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes)
        .map_err(|error| CodecError::Malformed { what: "membership", why: error.to_string() })
}

fn encode_entry(entry: &Entry) -> Bytes {
    match &entry.payload {
        Payload::Blank => codec::encode_payload(&codec::Payload::Blank),
        Payload::Normal(batch) => batch.payload().clone(),
        Payload::Membership(membership) => {
            codec::encode_payload(&codec::Payload::Membership(membership_record(membership)))
        }
    }
}

fn decode_entry(at: LogId, bytes: &Bytes) -> Result<Entry, CodecError> {
    let payload = match codec::decode_payload(bytes)? {
        codec::Payload::Blank => Payload::Blank,
        codec::Payload::Batch(batch) => Payload::Normal(batch),
        codec::Payload::Membership(record) => Payload::Membership(membership(record)?),
    };
    Ok(Entry::new(at, payload))
}

pub fn record(entry: &Entry) -> LogRecord {
    let record = LogRecord::new(position(&entry.log_id), encode_entry(entry));
    match &entry.payload {
        Payload::Normal(batch) => record.with_batch(batch.clone()),
        _ => record,
    }
}

pub fn entry(record: &LogRecord) -> Result<Entry, CodecError> {
    let at = log_id(&record.at);
    match record.batch() {
        Some(batch) => Ok(Entry::new(at, Payload::Normal(batch.clone()))),
        None => decode_entry(at, &record.payload),
    }
}

pub fn head(meta: &SnapshotMeta) -> SnapshotHead {
    SnapshotHead {
        last: meta.last_log_id.as_ref().map(position),
        membership_at: meta.last_membership.log_id().as_ref().map(position),
        membership: membership_record(meta.last_membership.membership()),
    }
}

pub fn meta(head: &SnapshotHead) -> Result<SnapshotMeta, CodecError> {
    let at = head.membership_at.as_ref().map(log_id);
    Ok(SnapshotMeta {
        last_log_id: head.last.as_ref().map(log_id),
        last_membership: StoredMembership::new(at, membership(head.membership.clone())?),
    })
}

// Messages between members.

pub fn wire_log_id(id: &LogId) -> proto::LogId {
    let leader = proto::LeaderId { term: id.leader_id.term, node: id.leader_id.node_id };
    proto::LogId { leader: Some(leader), index: id.index }
}

pub fn wire_vote(vote: &Vote) -> proto::Vote {
    let leader = proto::LeaderId { term: vote.leader_id.term, node: vote.leader_id.node_id };
    proto::Vote { leader: Some(leader), committed: vote.committed }
}

pub fn wire_progress(progress: Progress) -> proto::Progress {
    let leader = proto::LeaderId { term: progress.term, node: progress.leader };
    proto::Progress { leader: Some(leader), entry: Some(wire_log_id(&log_id(&progress.entry))) }
}

pub fn wire_entry(entry: &Entry) -> proto::Entry {
    proto::Entry { id: Some(wire_log_id(&entry.log_id)), payload: encode_entry(entry) }
}

/// Describes a missing or invalid field of a message.
pub type Malformed = String;

fn leader(leader: Option<proto::LeaderId>) -> Result<LeaderId, Malformed> {
    let proto::LeaderId { term, node } = leader.ok_or("the leader id is missing")?;
    Ok(LeaderId { term, node_id: node })
}

pub fn read_vote(vote: Option<proto::Vote>) -> Result<Vote, Malformed> {
    let proto::Vote { leader: id, committed } = vote.ok_or("the vote is missing")?;
    Ok(Vote { leader_id: leader(id)?, committed })
}

/// A missing log id is valid: it means an empty log.
pub fn read_log_id(id: Option<proto::LogId>) -> Result<Option<LogId>, Malformed> {
    let one = |proto::LogId { leader: id, index }| Ok(LogId { leader_id: leader(id)?, index });
    id.map(one).transpose()
}

/// Returns `None` if the message is missing or incomplete.
pub fn read_progress(progress: Option<proto::Progress>) -> Option<Progress> {
    let proto::Progress { leader, entry } = progress?;
    let proto::LeaderId { term, node } = leader?;
    Some(Progress { term, leader: node, entry: position(&read_log_id(entry).ok()??) })
}

pub fn read_entry(entry: proto::Entry) -> Result<Entry, Malformed> {
    let id = read_log_id(entry.id)?.ok_or("the id of an entry is missing")?;
    decode_entry(id, &entry.payload).map_err(|error| error.to_string())
}

/// Decodes an entry from another member and encodes it again. Used by the fuzzers.
#[doc(hidden)]
pub fn reread_entry(entry: proto::Entry) -> Result<proto::Entry, Malformed> {
    read_entry(entry).map(|entry| wire_entry(&entry))
}
