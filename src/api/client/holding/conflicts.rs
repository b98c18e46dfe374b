//! Starts an instance on the ports of its allocation, and replaces ports that are already in use.
//!
//! Another program may use a port that the table considers free. [`Client::start_on`] reports such
//! a port, which quarantines it, and tries again with its replacement.

use itertools::Itertools as _;
use portwarden_proto::{methods, v1};

use crate::{Client, ClientError};

/// Most further ports in one report. At 3 bytes each, they fit into the 64 KiB that an ordinary
/// Unix account can send.
const LISTED_PORTS_MAX: usize = 20_000;

/// The result of one attempt to start an instance.
pub enum StartAttempt<T> {
    /// The instance runs. `T` is passed through to the caller, for example a process handle.
    Started(T),
    /// Binding `port` failed with "address in use". Do not return this for other errors, because
    /// the cluster quarantines the port.
    InUse { port: u32, why: String },
    /// The instance prefers another port, but can use this one. If there is no other, the next
    /// attempt has the same port.
    PrefersOther { port: u32, why: String },
}

/// The reason why [`Client::start_on`] failed. `E` is the error type of the start function.
#[derive(Debug, thiserror::Error)]
pub enum StartError<E> {
    /// The start function returned an error.
    #[error(transparent)]
    Start(E),
    /// Reporting a conflict failed.
    #[error(transparent)]
    Call(#[from] ClientError),
    /// Every port that was tried is in use.
    #[error(transparent)]
    NoPortLeft(Box<NoPortLeft>),
}

/// The ports that were tried, and the reason why there was no further attempt.
#[derive(Debug, thiserror::Error)]
#[error(
    "{name}: {reason}; tried {}",
    .tried.iter().map(|(port, why)| format!("{port} ({why})")).join(", ")
)]
pub struct NoPortLeft {
    /// Name of the allocation.
    pub name: String,
    /// Each port with the error of binding it.
    pub tried: Vec<(u32, String)>,
    pub reason: String,
    /// True if the cluster reclaimed the allocation. Otherwise it still exists, with a port that
    /// was not tried.
    pub reclaimed: bool,
}

impl Client {
    /// Calls `start` with an allocation until the instance has started.
    ///
    /// After [`StartAttempt::InUse`] the client reports the port, and calls `start` again with the
    /// updated allocation, at most `retries` times. Returns the final allocation and the value of
    /// [`StartAttempt::Started`].
    ///
    /// ```no_run
    /// use std::io::ErrorKind;
    /// use std::net::TcpListener;
    ///
    /// use portwarden_client::{Client, StartError, StartAttempt};
    /// use portwarden_client::v1;
    ///
    /// # type Error = StartError<std::io::Error>;
    /// # async fn example(client: Client, allocation: v1::Allocation) -> Result<(), Error> {
    /// let (allocation, listener) = client
    ///     .start_on(allocation, 10, async |allocation| {
    ///         let port = allocation.ports[0].number;
    ///         match TcpListener::bind(("0.0.0.0", port as u16)) {
    ///             Ok(listener) => Ok(StartAttempt::Started(listener)),
    ///             Err(error) if error.kind() == ErrorKind::AddrInUse => {
    ///                 Ok(StartAttempt::InUse { port, why: error.to_string() })
    ///             }
    ///             Err(error) => Err(error),
    ///         }
    ///     })
    ///     .await?;
    /// # drop((allocation, listener));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// After an error the caller must release the allocation, unless [`NoPortLeft::reclaimed`] is
    /// true. The allocation may have one port more replaced than the last one passed to `start`.
    ///
    /// # Errors
    ///
    /// - [`StartError::Start`] if `start` fails.
    /// - [`StartError::NoPortLeft`] if the retries are used up, or the cluster has no other port.
    /// - [`StartError::Call`] with an error of [`Client::report_conflict`].
    pub async fn start_on<T, E>(
        &self,
        held: v1::Allocation,
        retries: u32,
        start: impl AsyncFnMut(&v1::Allocation) -> Result<StartAttempt<T>, E>,
    ) -> Result<(v1::Allocation, T), StartError<E>> {
        self.start_avoiding(held, retries, |_| std::future::ready(Vec::new()), start).await
    }

    /// Like [`Client::start_on`], for a caller that can list the ports which are in use on the
    /// worker.
    ///
    /// A second conflict suggests that many ports are in use. From then on, each report includes
    /// the result of `ports_in_use`, and the cluster skips these ports.
    ///
    /// The argument of `ports_in_use` is true after [`StartAttempt::PrefersOther`]. The list should
    /// then also have the ports that the instance can use but prefers to avoid, such as those in
    /// TIME_WAIT.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::start_on`].
    pub async fn start_avoiding<T, E, F: Future<Output = Vec<u32>>>(
        &self,
        mut held: v1::Allocation,
        retries: u32,
        ports_in_use: impl Fn(bool) -> F,
        mut start: impl AsyncFnMut(&v1::Allocation) -> Result<StartAttempt<T>, E>,
    ) -> Result<(v1::Allocation, T), StartError<E>> {
        let mut tried = Vec::new();
        loop {
            let (port, why, or_keep) = match start(&held).await.map_err(StartError::Start)? {
                StartAttempt::Started(started) => return Ok((held, started)),
                StartAttempt::InUse { port, why } => (port, why, false),
                StartAttempt::PrefersOther { port, why } => (port, why, true),
            };

            let also_in_use = if tried.is_empty() {
                Vec::new()
            } else {
                next_after(port, ports_in_use(or_keep).await)
            };
            tried.push((port, why));

            // Also report the last port, so that no other instance gets it.
            let name = held.name.clone();
            let token = held.token;
            let version = held.version;
            let request =
                v1::ReportConflictRequest { name, token, version, port, or_keep, also_in_use };
            let answer = self.call(methods::REPORT_CONFLICT, request).await?;

            let reclaimed = answer.reclaimed;
            if reclaimed || tried.len() > retries as usize {
                let reason = if reclaimed {
                    answer.reason
                } else {
                    format!("no port was free in {retries} retries")
                };
                let no_port_left = NoPortLeft { name: held.name, tried, reason, reclaimed };
                return Err(StartError::NoPortLeft(Box::new(no_port_left)));
            }

            // If the allocation started to linger, it lost its lease. Keep the original one for the
            // confirmation.
            held = v1::Allocation { lease: held.lease, ..answer.allocation.unwrap_or_default() };
        }
    }
}

/// Keeps the ports that fit into one report, from `port` upwards. So the report of the next
/// conflict lists other ones.
fn next_after(port: u32, mut in_use: Vec<u32>) -> Vec<u32> {
    if in_use.len() > LISTED_PORTS_MAX {
        in_use.sort_by_key(|other| other.wrapping_sub(port));
        in_use.truncate(LISTED_PORTS_MAX);
    }
    in_use
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_of_ports_begins_at_the_conflict() {
        itertools::assert_equal(
            next_after(50_000, (1..60_000).collect()),
            (50_000..60_000).chain(1..=10_000),
        );
    }

    #[test]
    fn the_error_lists_each_port_and_why() {
        let in_use = |port| (port, "TCP 0.0.0.0: address in use".to_string());
        let error = NoPortLeft {
            name: "a".into(),
            tried: vec![in_use(40000), in_use(40001)],
            reason: "range service has 0 of 2 ports free".into(),
            reclaimed: true,
        };
        assert_eq!(
            error.to_string(),
            "a: range service has 0 of 2 ports free; tried 40000 (TCP 0.0.0.0: address in use), \
             40001 (TCP 0.0.0.0: address in use)"
        );
    }
}
