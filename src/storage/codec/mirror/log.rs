//! Log entries, positions, votes and memberships.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bincode::de::BorrowDecoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Encode};
use portwarden_table as table;

use super::command::{Command, Principal};
use super::convert::InvalidData;
use crate::codec::metadata::{self, MembershipRecord};
use crate::codec::small_list::{read_length, write_length};
use crate::codec::version::Since;

#[derive(Debug, Encode, BorrowDecode)]
pub struct Membership<'a> {
    configs: Vec<Vec<u64>>,
    nodes: Vec<Member<'a>>,
}

#[derive(Debug, Encode, BorrowDecode)]
struct Member<'a> {
    id: u64,
    cluster_id: &'a str,
    peer: &'a str,
    client: &'a str,
    incarnation: &'a str,
    begins_at_level: u32,
    certificate: &'a str,
    fingerprint: Since<4, Option<[u8; 32]>>,
}

impl<'a> From<&'a MembershipRecord> for Membership<'a> {
    fn from(MembershipRecord { configs, nodes }: &'a MembershipRecord) -> Self {
        Membership {
            configs: configs.iter().map(|ids| ids.iter().copied().collect()).collect(),
            nodes: nodes
                .iter()
                .map(|(id, record)| Member {
                    id: *id,
                    cluster_id: &record.cluster_id,
                    peer: &record.peer,
                    client: &record.client,
                    incarnation: &record.incarnation,
                    begins_at_level: record.begins_at_level,
                    certificate: &record.certificate,
                    fingerprint: Since(record.fingerprint),
                })
                .collect(),
        }
    }
}

impl Membership<'_> {
    pub fn restore(self) -> MembershipRecord {
        let Membership { configs, nodes } = self;
        MembershipRecord {
            configs: configs.into_iter().map(BTreeSet::from_iter).collect(),
            nodes: nodes
                .into_iter()
                .map(|member| {
                    let record = metadata::Member {
                        cluster_id: member.cluster_id.into(),
                        peer: member.peer.into(),
                        client: member.client.into(),
                        incarnation: member.incarnation.into(),
                        begins_at_level: member.begins_at_level,
                        certificate: member.certificate.into(),
                        fingerprint: member.fingerprint.0,
                    };
                    (member.id, record)
                })
                .collect(),
        }
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub enum Payload<'a> {
    Blank,
    Batch {
        /// Wall-clock time of the leader, in milliseconds since the Unix epoch.
        at: u64,
        commands: Commands<'a>,
        /// The callers of the commands, in the same order, each with the number of its commands. Empty if no caller is
        /// known.
        callers: Vec<(u32, Option<Principal<'a>>)>,
    },
    Membership(Membership<'a>),
}

/// A list of commands. Each [`Command`] mirror exists only while it is encoded or decoded, because all
/// of them together would need more memory than the commands.
#[derive(Debug)]
pub struct Commands<'a>(pub Cow<'a, [table::Command]>);

impl Encode for Commands<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        write_length(self.0.len(), encoder)?;
        self.0.iter().try_for_each(|command| Command::from(command).encode(encoder))
    }
}

impl<'de, Context> BorrowDecode<'de, Context> for Commands<'_> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let length = read_length::<table::Command>(decoder)?;
        let mut commands = Vec::with_capacity(length);
        for _ in 0..length {
            decoder.unclaim_bytes_read(size_of::<table::Command>());
            let command = Command::borrow_decode(decoder)?;
            let command = command.restore();
            commands.push(command.map_err(|InvalidData(why)| DecodeError::OtherString(why))?);
        }
        Ok(Commands(commands.into()))
    }
}
