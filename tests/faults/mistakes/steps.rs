//! The mistakes with their repairs, and the ordinary changes. Each step gets a healthy cluster and
//! a random node. To add one, write its function and add a line to [`STEPS`].

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use portwarden_harness::checker::inspect::ADMIN;
use portwarden_harness::workload::HOT;
use portwarden_runner::cli::path_text;
use tokio::time::sleep;

use super::operator::Operator;
use crate::rig::{Rig, succeed};

type Step = for<'a> fn(&'a mut Operator<'_>, usize) -> LocalBoxFuture<'a, Result<(), String>>;

pub const STEPS: &[(&str, Step)] = &[
    ("second-cluster", |operator, node| Box::pin(second_cluster(operator, node))),
    ("empty-disk", |operator, node| Box::pin(empty_disk(operator, node))),
    ("disk-image", |operator, node| Box::pin(disk_image(operator, node))),
    ("stale-recover", |operator, node| Box::pin(stale_recover(operator, node))),
    ("needless-restore", |operator, node| Box::pin(needless_restore(operator, node))),
    ("replace", |operator, node| Box::pin(operator.replace(node))),
    ("move-leader", |operator, node| Box::pin(move_leader(operator, node))),
];

pub const TLS_STEPS: &[(&str, Step)] = &[
    ("wrong-name", |operator, node| Box::pin(wrong_name(operator, node))),
    ("partial-rotation", |operator, node| Box::pin(partial_rotation(operator, node))),
];

/// How long a mistake may do harm. It is enough for an election, and for clients to try each node.
const EXPOSURE: Duration = Duration::from_secs(5);
const BACKUP: &str = "first.backup";
/// The exit code for a failed precondition.
const REFUSED: i32 = 4;

/// A node loses its disk, and starts with the command of a founder, whose list has only itself.
async fn second_cluster(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    lose_disk(operator.rig, node)?;
    let server = &mut operator.rig.nodes[node].server;
    server.entry = ["--initial-cluster".into(), format!("{}={}", server.id, server.peer())];
    let endpoint = [server.client()];

    // A call from a member would prevent the bootstrap.
    let others = operator.others(&[node]);
    others.iter().for_each(|other| operator.rig.pause(*other));
    operator.rig.start(node);

    // An agent without saved members would register the worker there.
    let line = format!(
        "worker register {HOT} --address 198.18.1.1 --range service=40000-40024 --only-endpoints"
    );
    let args: Vec<_> = line.split(' ').collect();
    operator.retry(async |rig| succeed(&mut rig.cli_as(ADMIN, &endpoint, &args))).await?;

    // The schedulers must refuse the second cluster, although only that one responds.
    sleep(EXPOSURE).await;
    others.iter().for_each(|other| operator.rig.resume(*other));

    operator.wait_for_grants().await?;
    operator.restart_unless_warned().await?;
    discard(operator, node).await
}

/// A node loses its disk, and starts with its usual command and its old id.
async fn empty_disk(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    lose_disk(operator.rig, node)?;
    operator.rig.start(node);
    operator.wait_for_grants().await?;
    operator.restart_unless_warned().await?;
    discard(operator, node).await
}

/// A follower returns to an earlier image of its disk, although the quorum of later grants has
/// needed it. Then the leader crashes, and the followers that lack these grants return.
async fn disk_image(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    let data = operator.rig.nodes[node].server.data_dir.clone();
    let image = data.with_file_name("image");
    operator.rig.pause(node);
    copy(&data, &image)?;
    operator.rig.resume(node);

    let leader = operator.others(&[node])[0];
    move_leader(operator, leader).await?;
    let mut lagging = operator.others(&[node, leader]);
    lagging.truncate(operator.rig.nodes.len() - operator.rig.majority());
    lagging.iter().for_each(|other| operator.rig.kill(*other, None));

    // Only the leader that has received the lost acknowledgements can detect the rollback.
    let term = term_of(operator.rig, leader);
    operator.wait_for_grants().await?;
    if term.is_none() || term != term_of(operator.rig, leader) {
        operator.rig.recorder.fault("disk-image: skipped, because the leader has changed");
        lagging.iter().for_each(|other| operator.rig.start(*other));
        return remove(&image);
    }

    lose_disk(operator.rig, node)?;
    copy(&image, &data)?;
    operator.rig.start(node);
    let log = operator.rig.nodes[node].server.log_path.clone();
    let is_suspected =
        async |_: &mut Rig| std::fs::read_to_string(&log).is_ok_and(|log| log.contains("outdated"));
    operator.wait_until("the node suspects its data directory", is_suspected).await?;

    operator.rig.kill(leader, None);
    lagging.iter().for_each(|other| operator.rig.start(*other));
    sleep(EXPOSURE).await;
    operator.rig.start(leader);

    operator.wait_for_grants().await?;
    operator.restart_unless_warned().await?;
    discard(operator, node).await
}

/// The quorum is lost, and the operator runs `recover` on the staler of two survivors.
async fn stale_recover(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    operator.rig.kill(node, None);
    operator.wait_for_grants().await?;

    let data = path_text(&operator.rig.nodes[node].server.data_dir);
    expect_refusal(operator, node, &["recover", "--data-dir", &data])
}

/// Saves the backup for [`needless_restore`]. Its members become outdated during the run.
pub async fn save_backup(operator: &mut Operator<'_>) -> Result<(), String> {
    let file = path_text(&operator.rig.dir.join(BACKUP));
    operator.retry(async |rig| succeed(&mut rig.cli(&["snapshot", "save", &file]))).await
}

/// The operator restores a backup with `--replace`, although a node with a newer log runs.
async fn needless_restore(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    operator.rig.kill(node, None);

    let [file, data] = [BACKUP, "restored"].map(|name| path_text(&operator.rig.dir.join(name)));
    let list = format!("1={}", operator.rig.nodes[node].server.peer());
    let mut args = vec!["snapshot", "restore", &file, "--replace", "--data-dir", &data];
    args.extend(["--id", "1", "--initial-cluster", &list]);
    expect_refusal(operator, node, &args)
}

/// Runs a command for a dead node while only one other node runs. Then starts all nodes again.
fn expect_refusal(operator: &mut Operator, node: usize, args: &[&str]) -> Result<(), String> {
    let lost = operator.others(&[node]).split_off(1);
    let certificate = format!("node{}", operator.id(node));
    let rig = &mut *operator.rig;
    lost.iter().for_each(|other| rig.kill(*other, None));

    let output = rig.cli_as(&certificate, &rig.endpoints(), args).stderr(Stdio::piped()).output();
    let output = output.map_err(|error| format!("cannot start {args:?}: {error}"))?;
    let message = String::from_utf8_lossy(&output.stderr);
    if output.status.code() != Some(REFUSED) {
        return Err(format!(
            "{args:?} was not refused, but ended with {}: {message}",
            output.status
        ));
    }

    rig.recorder.fault(message);
    lost.into_iter().chain([node]).for_each(|dead| rig.start(dead));
    Ok(())
}

/// A node gets a renewed certificate with another name. Its open connections keep working.
async fn wrong_name(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    let Rig { certificates, nodes, .. } = &*operator.rig;
    certificates.renew(&nodes[node].server, "renamed", certificates)?;

    operator.restart_unless_warned().await?;
    repair_certificate(operator.rig, node)
}

/// A node gets a certificate from a new CA, which one other node does not trust yet.
async fn partial_rotation(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    let missed = operator.others(&[node])[0];
    let trusting = operator.others(&[missed]);
    let Rig { certificates, nodes, .. } = &*operator.rig;
    let new = certificates.other_authority()?;
    for other in trusting {
        certificates.trust(operator.id(other), &new)?;
    }
    certificates.renew(&nodes[node].server, &format!("node{}", operator.id(node)), &new)?;

    operator.restart_unless_warned().await?;
    repair_certificate(operator.rig, node)
}

fn repair_certificate(rig: &Rig, node: usize) -> Result<(), String> {
    let server = &rig.nodes[node].server;
    rig.certificates.renew(server, &format!("node{}", server.id), &rig.certificates)
}

async fn move_leader(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    let id = operator.id(node).to_string();
    operator.retry(async |rig| succeed(&mut rig.cli(&["member", "transfer-leader", &id]))).await
}

/// The current term, if this node leads in it.
fn term_of(rig: &Rig, leader: usize) -> Option<u64> {
    let status = rig.status()?;
    if status["leader"] != rig.nodes[leader].server.id {
        return None;
    }
    Some(status["term"].as_u64().expect("a status has a term"))
}

/// Kills a node, and deletes its data. From now on it may exit on its own.
fn lose_disk(rig: &mut Rig, node: usize) -> Result<(), String> {
    rig.kill(node, None);
    rig.nodes[node].leaving = true;
    remove(&rig.nodes[node].server.data_dir)
}

/// The repair for a node with wrong data.
async fn discard(operator: &mut Operator<'_>, node: usize) -> Result<(), String> {
    operator.rig.kill(node, None);
    operator.replace(node).await
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    succeed(Command::new("cp").arg("-a").args([from, to]))
}

fn remove(dir: &Path) -> Result<(), String> {
    std::fs::remove_dir_all(dir)
        .map_err(|error| format!("cannot delete {}: {error}", dir.display()))
}
