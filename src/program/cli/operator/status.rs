//! `portwarden status`: shows the free GPUs, the length of the queue, the nodes, a list of
//! problems, and the services in trouble.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use portwarden_client::{Client, Options};
use portwarden_proto::v1;
use portwarden_proto::v1::problem::Kind;
use serde::Serialize;
use tonic::Code;

use crate::error::exit_with;
use crate::globals::Globals;
use crate::layout::Kind::{Fixed, Wide};
use crate::layout::Table;
use crate::operator::services;
use crate::output::{self, Format};

/// How long an endpoint can take to name its cluster.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(2);
const SERVICES_TIMEOUT: Duration = Duration::from_secs(3);
/// Most services in trouble that the text describes.
const TROUBLED_SHOWN_MAX: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden status
  # Also the term, the revision, the feature level, the versions and the backups
  portwarden status -o wide
  # For a health check: exit code 1 if there are problems
  portwarden status --check
  # Before the restart of the next node: only check the nodes
  portwarden status --check --members

Notes and services in trouble are not problems of the cluster: --check ignores
them. `portwarden services --check` checks the services.

The status comes from the first node in --endpoints that responds. All
members try new connections to each other, and all endpoints must belong to the
same cluster.")]
pub struct Args {
    /// Exit with code 1 if there are problems
    #[arg(long)]
    check: bool,
    /// With --check: ignore problems of workers, allocations and backups
    #[arg(long, requires = "check")]
    members: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.client()?;
    let mut status = client.status().await?;
    let of_endpoints = two_clusters(&status, clusters_of_endpoints(&globals, &status).await?);
    status.set_problems(of_endpoints.into_iter().chain(status.problem_details.clone()).collect());
    status.notes.extend(portwarden_enforce::notices());

    let services = list_services(&client, &status, &globals).await;
    let services = services.as_deref().map(count);
    let backups = &status.backups;
    let json = Json { status: output::Status(&status), services: services.as_ref(), backups };
    output::print(globals.output, &json, || text(&status, json.services, globals.output))?;
    let counts = |problem: &v1::Problem| !args.members || !problem.concerns_table;
    let failed = args.check && status.problem_details.iter().any(counts);
    exit_with(failed.into())
}

/// Returns `None` if the services are unknown. The status must also work without a quorum.
async fn list_services(
    client: &Client,
    status: &v1::StatusResponse,
    globals: &Globals,
) -> Option<Vec<v1::Service>> {
    let mut kinds = status.problem_details.iter().map(v1::Problem::kind);
    if status.leader == 0 || kinds.any(|kind| matches!(kind, Kind::NoQuorum | Kind::NoLeader)) {
        return None;
    }
    let client = client.with_timeout(SERVICES_TIMEOUT.min(globals.timeout())).failing_fast();
    Some(client.services(None).await.ok()?.items)
}

#[derive(Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    status: output::Status<'a>,
    /// `None` if they are unknown.
    services: Option<&'a ServiceCount<'a>>,
    backups: &'a [v1::BackupPlace],
}

#[derive(Serialize)]
struct ServiceCount<'a> {
    total: usize,
    in_trouble: Vec<services::Service<'a>>,
}

fn count(all: &[v1::Service]) -> ServiceCount<'_> {
    let in_trouble = all.iter().filter(|service| service.is_in_trouble());
    ServiceCount { total: all.len(), in_trouble: in_trouble.map(services::Service).collect() }
}

/// The endpoints that have responded, by the id of their cluster or else its description.
type Clusters = BTreeMap<String, Vec<String>>;

/// Asks the endpoints that are not among the members, which the nodes have checked themselves.
async fn clusters_of_endpoints(
    globals: &Globals,
    status: &v1::StatusResponse,
) -> anyhow::Result<Clusters> {
    let globals = globals.clone().with_config()?;
    let is_member =
        |endpoint: &String| status.members.iter().any(|member| member.endpoint == *endpoint);
    let (members, others): (Vec<_>, Vec<_>) =
        globals.named_endpoints().into_iter().partition(is_member);

    // Each endpoint gets a client of its own, which neither discovers nor remembers other nodes.
    let options = Options {
        timeout: ENDPOINT_TIMEOUT.min(globals.timeout()),
        refresh_members_every: Duration::MAX,
        members_dir: None,
        ..globals.client_options()?
    };
    let asked = others.into_iter().map(async |endpoint| {
        let client = Client::connect(vec![endpoint.clone()], options.clone()).ok()?;
        match client.failing_fast().lineage().await {
            Ok((cluster_id, _)) => Some((cluster_id, endpoint)),
            Err(error)
                if error.is_tls_mismatch() || error.code() == Some(Code::Unauthenticated) =>
            {
                Some(("one with other credentials".to_string(), endpoint))
            }
            Err(_) => None,
        }
    });

    let mut clusters = Clusters::new();
    if !status.cluster_id.is_empty() {
        clusters.insert(status.cluster_id.clone(), members);
    }
    for (cluster_id, endpoint) in join_all(asked).await.into_iter().flatten() {
        clusters.entry(cluster_id).or_default().push(endpoint);
    }
    Ok(clusters)
}

/// Describes endpoints of different clusters, unless the nodes have reported another cluster.
fn two_clusters(status: &v1::StatusResponse, clusters: Clusters) -> Option<v1::Problem> {
    let mut kinds = status.problem_details.iter().map(v1::Problem::kind);
    let is_reported = kinds.any(|kind| matches!(kind, Kind::TwoClusters | Kind::PredecessorRuns));
    if clusters.len() < 2 || is_reported {
        return None;
    }

    let mut clusters = clusters.iter().map(|(id, at)| format!("{id} [{}]", at.join(", ")));
    let text = format!(
        "the endpoints belong to two clusters, which may grant the same ports and GPUs: {}",
        clusters.join("; ")
    );
    let advice = "If a node has lost its data and founded a new cluster, stop it, and remove its \
                  id with `portwarden member remove`. Then let it join with another data \
                  directory. Otherwise correct --endpoints.";
    let kind = Kind::TwoClusters.into();
    Some(v1::Problem { kind, text, advice: advice.into(), ..Default::default() })
}

fn backup_place(place: &v1::BackupPlace) -> String {
    let v1::BackupPlace { member, dir, mount_point, on_data_disk } = place;
    if *on_data_disk {
        format!("member {member}: {dir}, on the same file system as its data")
    } else {
        format!("member {member}: {dir}, on the file system at {mount_point}")
    }
}

fn text(status: &v1::StatusResponse, services: Option<&ServiceCount>, format: Format) -> String {
    let load = |text: fn(v1::Load) -> String| status.load.map(text).unwrap_or_default();
    let leader = |s: &v1::StatusResponse| match s.leader {
        0 => "unknown".into(),
        id => format!("node {id}"),
    };

    let in_trouble = services.map_or(&[][..], |services| &services.in_trouble);
    let service_count = match (services.map(|services| services.total), in_trouble.len()) {
        (None, _) => "unknown".into(),
        (Some(0), _) => String::new(),
        (Some(total), 0) => total.to_string(),
        (Some(total), troubled) => format!("{total}, of which {troubled} in trouble"),
    };
    let shown = in_trouble.iter().take(TROUBLED_SHOWN_MAX);
    let mut troubled = shown.map(|service| services::headline(service.0)).collect_vec();
    if in_trouble.len() > TROUBLED_SHOWN_MAX {
        troubled.push("`portwarden services` lists the others".into());
    }

    let summary = Table::of([status])
        .column(Fixed, "workers", |s| s.workers)
        .column(Fixed, "free GPUs", |_| load(|load| output::part_of(load.free_gpus, load.gpus)))
        .column(Fixed, "allocations", |s| s.allocations)
        .column(Fixed, "waiting", |_| load(|load| load.waiting.to_string()))
        .column(Fixed, "services", |_| service_count.clone())
        .column(Wide, "cluster", |s| &s.cluster_id)
        .column(Wide, "leader", leader)
        .column(Wide, "term", |s| s.term)
        .column(Wide, "revision", |s| s.revision)
        .column(Wide, "level", |s| s.feature_level)
        .column(Wide, "size", |s| output::sizing_text(s.sizing.as_ref()))
        .column(Wide, "answered by", |s| format!("node {}, version {}", s.node, s.version))
        .column(Fixed, "problems", |s| s.problems.len());

    let backups = status.backups.iter().filter(|_| format == Format::Wide).map(backup_place);

    format!(
        "{}\n\n{}{}{}{}{}",
        summary.describe(format),
        output::members_table(&status.members, format),
        output::section("backups", &backups.collect_vec(), format),
        output::section("problems", &status.problems, format),
        output::section("services in trouble", &troubled, format),
        output::section("notes", &status.notes, format),
    )
}
