//! Backups: a copy of the whole table as a snapshot file, streamed from any node.

use std::io::{self, Write};

use portwarden_proto::methods::{self, Effect};
use portwarden_proto::v1;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::error::endpoint_error::EndpointErrors;
use crate::error::{AttemptError, classify};
use crate::{Client, ClientError};

/// The reason why a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// No node served the backup, or the cluster refused it.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Writing to the local output failed.
    #[error(transparent)]
    Write(#[from] io::Error),
}

/// The content and size of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BackupSummary {
    /// Revision of the table in the backup.
    pub revision: u64,
    pub allocations: u64,
    pub workers: u64,
    /// Bytes written so far.
    pub bytes: u64,
}

/// The reason why one attempt ended.
enum CopyError {
    Attempt(AttemptError),
    Write(io::Error),
}

impl Client {
    /// Writes a copy of the table to a new output, and returns the output with a summary.
    ///
    /// The file contains all changes that were acknowledged before the call. `fresh` creates the
    /// output, for example a new temporary file. If a node breaks off, the client starts over at
    /// the next endpoint with another output from `fresh`. `progress` runs after each received
    /// piece.
    ///
    /// The timeout of the client limits the time without progress, not the whole transfer. An
    /// attempt continues while it receives data, but counts as progress only once it has received
    /// more than all earlier ones.
    ///
    /// # Errors
    ///
    /// [`BackupError::Write`] if `fresh` or a write to the output fails, or [`BackupError::Client`]
    /// with a [common error](Client#common-errors).
    pub async fn backup<W: Write>(
        &self,
        request: v1::SnapshotRequest,
        mut fresh: impl FnMut() -> io::Result<W>,
        mut progress: impl FnMut(BackupSummary),
    ) -> Result<(W, BackupSummary), BackupError> {
        let mut rotation = self.rotation();
        let (mut last_progress, mut most_bytes) = (Instant::now(), 0);

        loop {
            let mut out = fresh()?;
            let copied = async {
                let deadline = Instant::now() + self.timeout;
                rotation.find(Effect::Read, deadline).await.map_err(CopyError::Attempt)?;
                let opened = self.open(methods::SNAPSHOT, rotation.endpoint(), request);
                let mut pieces = opened.await.map_err(CopyError::Attempt)?;
                copy(self, &mut pieces, &mut out, &mut |copied: BackupSummary| {
                    if copied.bytes > most_bytes {
                        (last_progress, most_bytes) = (Instant::now(), copied.bytes);
                    }
                    progress(copied);
                })
                .await
            };

            let (why, requested_pause) = match copied.await {
                Ok(copied) => {
                    rotation.answered();
                    return Ok((out, copied));
                }
                Err(CopyError::Write(error)) => return Err(error.into()),
                Err(CopyError::Attempt(AttemptError::Refused(refused))) => {
                    return Err(ClientError::Refused(refused).into());
                }
                Err(CopyError::Attempt(AttemptError::NotDone { why, pause })) => (why, pause),
                Err(CopyError::Attempt(AttemptError::Uncertain { why })) => (why, None),
            };

            let left = self.timeout.saturating_sub(last_progress.elapsed());
            if rotation.failed(&why) || left.is_zero() {
                let why = EndpointErrors::at(&rotation.endpoint().name, why);
                let overloaded = requested_pause.is_some();
                return Err(ClientError::Unavailable { why, overloaded }.into());
            }

            let pause = rotation.move_on(requested_pause);
            sleep(pause.min(left)).await;
        }
    }
}

/// Copies the stream of one node to `out`.
async fn copy<W: Write>(
    client: &Client,
    pieces: &mut Streaming<v1::SnapshotChunk>,
    out: &mut W,
    progress: &mut impl FnMut(BackupSummary),
) -> Result<BackupSummary, CopyError> {
    let mut copied = BackupSummary::default();
    loop {
        let piece = timeout(client.timeout, pieces.message()).await.map_err(|_| {
            let why = format!("no data for {} ms", client.timeout.as_millis());
            CopyError::Attempt(AttemptError::Uncertain { why: why.into() })
        })?;
        let Some(piece) = piece.map_err(|status| CopyError::Attempt(classify(status)))? else {
            return Ok(copied);
        };

        let v1::SnapshotChunk { data, revision, allocations, workers } = piece;
        if revision > 0 || allocations > 0 || workers > 0 {
            copied.revision = revision;
            copied.allocations = allocations;
            copied.workers = workers;
        }

        out.write_all(&data).map_err(CopyError::Write)?;
        copied.bytes += data.len() as u64;
        progress(copied);
    }
}
