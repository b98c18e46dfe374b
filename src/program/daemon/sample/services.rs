//! The services of the sample. It plays their scheduler, and the `run` of each server.

use std::time::Duration;

use portwarden_client::{Claim, Gpus};
use portwarden_identity::Role;
use portwarden_proto::{methods, ms, v1};
use portwarden_server::entry_time;

use crate::dev::Cluster;

const USER: (&str, Role) = ("erin", Role::Operator);
const LOAD_TIME: Duration = Duration::from_secs(4);
const MIN_READY: Duration = Duration::from_secs(5);

pub struct Service {
    name: &'static str,
    count: u32,
    gpu_model: &'static str,
    /// The number of the wanted version, by that of the round.
    version_at: fn(u64) -> u64,
    /// Each start of this version fails.
    broken_version: Option<&'static str>,
}

const STEADY: Service =
    Service { name: "", count: 2, gpu_model: "L4", version_at: |_| 1, broken_version: None };

pub const SERVICES: [Service; 5] = [
    Service { name: "erin/chat", count: 3, version_at: |round| 1 + round / 45, ..STEADY },
    Service { name: "erin/ocr", ..STEADY },
    Service { name: "erin/rerank", count: 1, broken_version: Some("v1"), ..STEADY },
    Service {
        name: "erin/translate",
        version_at: |round| if round < 8 { 1 } else { 2 },
        broken_version: Some("v2"),
        ..STEADY
    },
    Service { name: "erin/vision", count: 1, gpu_model: "B200", ..STEADY },
];

impl Service {
    /// Calls `Reconcile` once, and lets each server take its next step.
    pub async fn play(&self, cluster: &Cluster, lease: u64, round: u64) -> anyhow::Result<()> {
        let gpus = Gpus::count(1).memory_bytes(1 << 30).model(self.gpu_model);
        let request = v1::ReconcileRequest {
            service: self.name.into(),
            count: self.count,
            version: format!("v{}", (self.version_at)(round)),
            claim: Some(Claim::for_service().port("http").gpus(gpus).into()),
            min_ready_ms: ms(MIN_READY),
            ..Default::default()
        };
        let response = cluster.call_as(USER, methods::RECONCILE, request).await?;

        for v1::Allocation { name, token, .. } in response.to_start {
            let process = Some(v1::Process { pid: 4242, start_ticks: token });
            let boot_id = "sample".into();
            let runner = v1::Runner { process, boot_id, pid_namespace: 1, has_container: false };
            let runner = Some(runner);
            let request = v1::CollectRequest { name, token, lease, runner, ..Default::default() };
            cluster.call_as(USER, methods::COLLECT, request).await?;
        }
        for server in response.servers.into_iter().filter(|server| !server.uncollected) {
            self.supervise(cluster, server).await?;
        }
        Ok(())
    }

    async fn supervise(&self, cluster: &Cluster, server: v1::Allocation) -> anyhow::Result<()> {
        let is_loaded = entry_time().0 >= server.granted_at_ms + ms(LOAD_TIME);
        let version = server.labels.get("portwarden/version").map(String::as_str);
        let (name, token) = (server.name.clone(), server.token);

        if server.stop.is_some() || version == self.broken_version {
            let request = v1::ReleaseRequest {
                name,
                authority: Some(v1::release_request::Authority::Token(token)),
                exit_code: Some(if server.stop.is_some() { 143 } else { 1 }),
                ..Default::default()
            };
            cluster.call_as(USER, methods::RELEASE, request).await?;
        } else if is_loaded && server.phase() == v1::Phase::Reserved {
            let request = v1::ConfirmRequest { name, token, ..Default::default() };
            cluster.call_as(USER, methods::CONFIRM, request).await?;
        }
        Ok(())
    }
}
