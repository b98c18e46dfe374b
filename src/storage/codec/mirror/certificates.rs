//! The records of certificates, in log entries and in snapshots.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_table::{self as table, Millis};

use super::convert::Checked;

#[derive(Debug, Encode, BorrowDecode)]
pub struct CertificateRecord<'a> {
    name: &'a str,
    machine: Option<&'a str>,
    node: Option<[u8; 32]>,
    client: Option<[u8; 32]>,
    host: &'a str,
    join_token: Option<&'a str>,
    member: Option<u64>,
    recorded_at: u64,
}

impl<'a> From<&'a table::CertificateRecord> for CertificateRecord<'a> {
    fn from(record: &'a table::CertificateRecord) -> Self {
        let table::CertificateRecord {
            name,
            machine,
            node,
            client,
            host,
            join_token,
            member,
            recorded_at,
        } = record;
        CertificateRecord {
            name,
            machine: machine.as_ref().map(table::WorkerName::as_str),
            node: *node,
            client: *client,
            host,
            join_token: join_token.as_deref(),
            member: *member,
            recorded_at: recorded_at.0,
        }
    }
}

impl CertificateRecord<'_> {
    pub(super) fn restore(self) -> Checked<table::CertificateRecord> {
        Ok(table::CertificateRecord {
            name: self.name.into(),
            machine: self.machine.map(table::WorkerName::parse).transpose()?,
            node: self.node,
            client: self.client,
            host: self.host.into(),
            join_token: self.join_token.map(Arc::from),
            member: self.member,
            recorded_at: Millis(self.recorded_at),
        })
    }
}
