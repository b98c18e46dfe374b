//! The operator's settings: a quota, and the phase of a spare worker. Neither affects the programs.

use portwarden_proto::v1;
use portwarden_runner::json::text;
use prost::Message as _;

use super::commands::{Commands, retry};
use super::records::{Event, Outcome};

const OWNER: &str = "unix:alice";
const SPARE: &str = "spare";
const QUOTA: &str = "the quota of GPUs";
const PHASE: &str = "the phase of the spare worker";

#[derive(Clone, Copy)]
pub enum Change {
    Quota { gpus: u64 },
    Cordon,
    Uncordon,
}

impl Change {
    /// Runs the command once.
    pub fn attempt(self, client: &Commands, flags: &str) -> Result<(), String> {
        let (line, setting, value) = match self {
            Change::Quota { gpus } => {
                (format!("quota set {OWNER} --gpus {gpus}"), QUOTA, gpus.to_string())
            }
            Change::Cordon => (format!("worker cordon {SPARE}"), PHASE, "CORDONED".into()),
            Change::Uncordon => (format!("worker uncordon {SPARE}"), PHASE, "READY".into()),
        };

        let from = client.journal.now();
        let (outcome, output) = client.call(&format!("{line} {flags}"));
        client.journal.put(Event::Set { from, setting: setting.into(), value, outcome });
        (outcome == Outcome::Ok).ok_or_else(|| format!("`{line}` failed: {}", output.stderr()))
    }

    pub fn insist(self, client: &Commands) -> Result<(), String> {
        retry(|| self.attempt(client, ""))
    }

    /// The encoded request of the command.
    pub fn request(self) -> Vec<u8> {
        let phase = match self {
            Change::Quota { gpus } => {
                let quota = Some(v1::Quota { gpus: Some(gpus), ..Default::default() });
                return v1::SetQuotaRequest { owner: OWNER.into(), quota }.encode_to_vec();
            }
            Change::Cordon => v1::WorkerPhase::Cordoned,
            Change::Uncordon => v1::WorkerPhase::Ready,
        };
        v1::SetPhaseRequest { name: SPARE.into(), phase: phase.into() }.encode_to_vec()
    }
}

/// Registers the spare worker. It has no agent, and nobody allocates on it.
pub fn register_spare(client: &Commands) -> Result<(), String> {
    let flags = "--address 127.0.0.2 --range service=19000-19000";
    client.insist(&format!("worker register {SPARE} {flags}")).map(drop)
}

/// Lets the spare worker show its phase again after a restore or a recovery.
pub fn verify_spare(client: &Commands) -> Result<(), String> {
    client.insist(&format!("worker verify {SPARE}")).map(drop)
}

pub fn read_settings(client: &Commands) -> Result<(), String> {
    let quotas = client.insist("quota list")?;
    let quota = quotas.as_array().into_iter().flatten().find(|row| row["owner"] == OWNER);
    let gpus = quota.map_or("absent".into(), |row| row["quota"]["gpus"].to_string());
    let phase = text(&client.insist(&format!("worker get {SPARE}"))?["phase"]);

    for (setting, value) in [(QUOTA, gpus), (PHASE, phase)] {
        client.journal.put(Event::Read { setting: setting.into(), value });
    }
    Ok(())
}
