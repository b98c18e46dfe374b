//! `portwarden certs`: creates and revokes the certificates of a cluster.
//!
//! `init` creates a certificate authority (CA). With its key, `node` and `client` then create a
//! certificate for each node and each client. The key of the CA stays on the machine where these
//! commands run.
//!
//! A cluster can also use certificates from elsewhere. `src/node/listener/tls/principal.rs`
//! describes their fields.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use portwarden_identity::{Principal, Role, Scope};
use portwarden_listener::tls::{
    CA_LIFETIME, CERTIFICATE_LIFETIME, CertificateAuthority, SigningError, new_key,
};
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use portwarden_util::{Publish, check_replaceable, write_file};
use serde::Serialize;
use serde_json::json;

use crate::error::{NOT_FOUND, conflict, failure, repeatable, usage};
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Wide};
use crate::layout::{Format, Table};
use crate::{output, parse};

/// Maximum of `--days`.
const DAYS_MAX: u32 = 36_500;

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden certs init
  portwarden certs node node1 10.0.0.1 node1.example.com
  portwarden certs client alice --role admin
  portwarden certs revoke alice")]
pub enum Args {
    #[command(flatten)]
    Create(Create),
    /// List the certificates of machines, and the revoked names
    #[command(after_long_help = "Examples:
  portwarden certs list

A cluster of `portwarden up` accepts only the certificates in this list. Other
clusters accept all certificates of their CA, except the revoked names.")]
    List,
    /// Revoke a name: within a second, all nodes refuse its certificates
    #[command(after_long_help = "Examples:
  portwarden certs revoke alice

This cannot be undone: a new certificate needs another name. If the certificate
belongs to a node, the cluster also removes that member. `portwarden member
remove` removes a whole machine.")]
    Revoke {
        /// Name in the certificate
        name: String,
        /// Do not ask before revoking your own certificate
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
pub enum Create {
    /// Create the certificate authority (CA), which signs all other certificates
    #[command(after_long_help = "Examples:
  portwarden certs init
  portwarden certs init --dir /root/certs --days 1000

The command writes ca.crt and ca.key. All nodes and clients need ca.crt. Keep
ca.key secret: with it, anybody can create a certificate for any role.

To replace the CA of a running cluster, create the new one in another --dir.
Until all certificates are replaced, every node and client needs a file with the
ca.crt of both CAs.")]
    Init(Files),
    /// Create the certificate of a node
    #[command(after_long_help = "Examples:
  portwarden certs node node1 10.0.0.1
  portwarden certs node node1 10.0.0.1 node1.example.com

The certificate is also valid for localhost, 127.0.0.1 and ::1. The node uses it
for all its listeners, and for its connections to other nodes.")]
    Node {
        /// Name of the node, which is also the name of its files
        #[arg(value_parser = parse::certificate_name)]
        name: String,
        /// Host names and IP addresses at which other nodes and clients reach the node
        #[arg(required = true, value_name = "HOST", value_parser = parse::host)]
        hosts: Vec<String>,
        #[command(flatten)]
        files: Files,
    },
    /// Create the certificate of a client: a scheduler, an agent or a person
    #[command(after_long_help = "Examples:
  portwarden certs client alice --role admin
  portwarden certs client team-a --role scheduler --names team-a-
  portwarden certs client gpu1 --role agent

The third example is for the agent of the worker gpu1. An agent can register and
report only its own worker, which has the name of the certificate unless you set
--worker.")]
    Client {
        /// Name of the client, which is also the name of its files
        #[arg(value_parser = parse::certificate_name)]
        name: String,
        /// Role of the client: reader, scheduler, agent, operator or admin
        #[arg(long, value_parser = parse::role)]
        role: Role,
        #[command(flatten)]
        scope: ScopeFlags,
        #[command(flatten)]
        files: Files,
    },
}

#[derive(Debug, clap::Args)]
pub struct Files {
    /// Directory of the certificates and keys
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// Number of days until the certificate expires [default: 365, and 3650 for the CA]
    #[arg(long, value_parser = parse::up_to(DAYS_MAX))]
    days: Option<u32>,
    /// Replace existing files
    #[arg(long)]
    force: bool,
}

/// The flags that limit what a scheduler or an agent can change.
#[derive(Debug, Clone, clap::Args)]
pub struct ScopeFlags {
    /// Allow only instances whose names begin with PREFIX (scheduler and agent)
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    names: String,
    /// Allow only this worker (scheduler and agent) [default for an agent: its own name]
    #[arg(long, default_value = "", hide_default_value = true)]
    worker: String,
}

impl ScopeFlags {
    /// Checks the flags together with the name and the role.
    pub fn principal(&self, name: &str, role: Role) -> anyhow::Result<Principal> {
        let scope =
            Scope { names: self.names.as_str().into(), worker: self.worker.as_str().into() };
        Principal::new(name, role, scope)
            .and_then(Principal::for_credential)
            .map_err(|(field, value, limit)| usage(format!("--{field}: {value:?} must be {limit}")))
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    match args {
        Args::Create(command) => create(command, &globals),
        Args::List => {
            let certificates = globals.admin_client().await?.certificates().await?;
            output::print(globals.output, &certificates, || table(&certificates, globals.output))
        }
        Args::Revoke { name, yes } => revoke(&name, yes, &globals).await,
    }
}

pub(crate) fn table(certificates: &[v1::Certificate], format: Format) -> String {
    let recorded = |c: &v1::Certificate| {
        if c.revoked { String::new() } else { output::timestamp(c.recorded_at_ms) }
    };
    Table::of(certificates)
        .column(Name, "NAME", |c| &c.name)
        .column(Fixed, "ROLE", |c| if c.revoked { "revoked" } else { &c.role })
        .column(Elastic, "MACHINE", |c| &c.machine)
        .column(Elastic, "HOST", |c| &c.host)
        .column(Elastic, "JOIN TOKEN", |c| &c.join_token)
        .column(Wide, "RECORDED", recorded)
        .render(format)
}

async fn revoke(name: &str, yes: bool, globals: &Globals) -> anyhow::Result<()> {
    let client = globals.admin_client().await?;
    let is_own = client.caller().await? == name;
    if is_own && !yes {
        let what = format!(
            "{name} is your own name, and only another admin could manage the cluster afterwards"
        );
        crate::question::ask(&what, "Revoke it permanently?")?;
    }

    let certificates = client.certificates().await?;
    let is_recorded = certificates.iter().any(|found| found.name == name);
    let is_known =
        is_own || is_recorded || client.members().await?.iter().any(|member| member.name == name);

    // A cluster with records accepts no other certificates.
    if !is_own && !is_recorded && certificates.iter().any(|found| !found.revoked) {
        return Err(match certificates.iter().find(|found| found.machine == name) {
            Some(found) => conflict(format!(
                "nothing was revoked: {name} is a machine, whose certificates have the name {}; \
                 `portwarden member remove {name}` removes it",
                found.name
            )),
            None => failure(NOT_FOUND, format!("there is no certificate with the name {name}")),
        });
    }

    let revoked = client.revoke_certificates(name).await.map_err(repeatable)?;
    if !is_known {
        output::note(&format!(
            "no member or machine has a certificate with the name {name}; check the spelling, \
             because the cluster has no list of the certificates of clients"
        ));
    }
    output::print(globals.output, &json!({ "revoked": revoked }), || {
        if revoked {
            format!("revoked the certificates with the name {name}")
        } else {
            format!("the cluster already refuses certificates with the name {name}")
        }
    })
}

fn create(command: Create, globals: &Globals) -> anyhow::Result<()> {
    let copy = |to: &str, command: &str, name: &str| {
        format!(
            "Copy these two files and ca.crt to the {to}, and add these flags to {command}:\n  \
             --ca ca.crt --cert {name}.crt --key {name}.key"
        )
    };

    let (written, next) = match command {
        Create::Init(files) => {
            fs::create_dir_all(&files.dir)
                .map_err(|error| usage(format!("--dir {}: {error}", files.dir.display())))?;
            let written = write_pair("ca", &files, CA_LIFETIME, CertificateAuthority::create)?;
            let dir = files.dir.display();
            let next = format!(
                "Create a certificate for each node and each client:\n  \
                 portwarden certs node NAME HOST... --dir {dir}\n  \
                 portwarden certs client NAME --role ROLE --dir {dir}\n\n\
                 Keep ca.key secret, and copy it to no node."
            );
            (written, next)
        }
        Create::Node { name, hosts, files } => {
            let next = copy("node", "`portwarden serve`", &name);
            let principal =
                Principal { name: name.into(), role: Role::Node, scope: Scope::default() };
            (issue(&principal, hosts, &files)?, next)
        }
        Create::Client { name, role, scope, files } => {
            let principal = scope.principal(&name, role)?;
            (issue(&principal, Vec::new(), &files)?, copy("client", "its commands", &name))
        }
    };

    output::print(globals.output, &written, || {
        let Written { cert, key, expires_at_ms, .. } = &written;
        let (cert, key) = (cert.display(), key.display());
        let until = output::timestamp(*expires_at_ms);
        format!("wrote {cert} and {key}, valid until {until}\n\n{next}")
    })
}

/// The JSON of all subcommands.
#[derive(Serialize)]
struct Written {
    name: String,
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
    expires_at_ms: u64,
}

/// Creates the certificate of a node or a client, and signs it with the CA in the same directory.
fn issue(principal: &Principal, hosts: Vec<String>, files: &Files) -> anyhow::Result<Written> {
    let ca = CertificateAuthority::load(&files.dir)
        .map_err(|error| usage(format!("--dir: {error}. `portwarden certs init` creates a CA")))?;
    write_pair(&principal.name, files, CERTIFICATE_LIFETIME, |now, lifetime| {
        let key = new_key()?;
        let certificate = ca.certify(principal, hosts, &key, now, lifetime)?;
        Ok((certificate.pem(), key.serialize_pem()))
    })
}

/// Writes the certificate and the key that `create` returns. It gets the Unix time and the
/// lifetime, which is `lifetime` unless there is a flag.
fn write_pair(
    name: &str,
    files: &Files,
    lifetime: Duration,
    create: impl FnOnce(Duration, Duration) -> Result<(String, String), SigningError>,
) -> anyhow::Result<Written> {
    let [cert_path, key_path] =
        ["crt", "key"].map(|extension| files.dir.join(format!("{name}.{extension}")));
    let existing = [&cert_path, &key_path].into_iter().find(|path| path.exists());
    if let Some(existing) = existing
        && !files.force
    {
        let existing = existing.display();
        let text = format!("{existing} exists; use another --dir, or --force to replace it");
        return Err(conflict(text));
    }
    // A new key must not end up beside the old certificate.
    for path in [&cert_path, &key_path] {
        check_replaceable(path).map_err(|error| usage(format!("{}: {error}", path.display())))?;
    }

    let now = Duration::from_millis(wall_clock_ms());
    let lifetime = files.days.map_or(lifetime, |days| parse::DAY * days);
    let (cert, key) = create(now, lifetime).map_err(|error| usage(error.to_string()))?;
    for (path, text, mode) in [(&key_path, key, 0o600), (&cert_path, cert, 0o644)] {
        let publish = if files.force { Publish::Replace } else { Publish::Create };
        let written = write_file(path, &text, mode, publish);
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }

    Ok(Written {
        name: name.into(),
        ca: files.dir.join("ca.crt"),
        cert: cert_path,
        key: key_path,
        expires_at_ms: parse::ms(now + lifetime),
    })
}
