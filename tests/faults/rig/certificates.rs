//! The certificates of nodes and clients, and the access token of the schedulers.
//!
//! `portwarden certs` creates a CA, and one certificate for each node and each client. All names
//! and roles stay the same during a run, but a fault can replace the certificates. A run with
//! `--plain` has no TLS: then there are no files, and no credentials.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use portwarden_client::ClientTls;
use portwarden_harness::caller::Credentials;
use portwarden_harness::checker::inspect::{ADMIN, SCHEDULER};
use portwarden_harness::workload::queue::OWNERS;
use portwarden_runner::node::Node;

use super::LIBFAKETIME;

/// The text of the access token.
pub const TOKEN: &str = "pwt_faults";

pub struct Certificates {
    binary: PathBuf,
    dir: PathBuf,
    plain: bool,
    /// Faults change the wall clocks of nodes by up to a year.
    faketime: bool,
    /// The arguments of `portwarden certs` for each certificate except that of the CA.
    created: Vec<String>,
}

impl Certificates {
    /// Creates the CA, and the certificates of the clients in this process.
    pub fn new(
        dir: &Path,
        binary: &Path,
        plain: bool,
        faketime: bool,
    ) -> Result<Certificates, String> {
        let (binary, dir, created) = (binary.into(), dir.join("certs"), Vec::new());
        let mut certificates = Certificates { binary, dir, plain, faketime, created };
        if !plain {
            certificates.run("init")?;
        }
        for role in [ADMIN, SCHEDULER] {
            certificates.add_client(role, role)?;
        }
        for owner in OWNERS {
            certificates.add_client(owner, SCHEDULER)?;
        }
        Ok(certificates)
    }

    pub fn add_client(&mut self, name: &str, role: &str) -> Result<(), String> {
        self.add(format!("client {name} --role {role}"))
    }

    pub fn add_node(&mut self, id: u64, address: Ipv4Addr) -> Result<(), String> {
        self.add(format!("node node{id} {address}"))?;
        self.trust(id, self)
    }

    /// Lets a node trust the CA of `other`, beside the original one.
    pub fn trust(&self, id: u64, other: &Certificates) -> Result<(), String> {
        if self.plain {
            return Ok(());
        }
        let mut authorities = vec![self.file("ca.crt"), other.file("ca.crt")];
        authorities.dedup();
        self.install(&format!("node{id}-ca.crt"), &authorities)
    }

    /// Creates a CA that nobody trusts yet.
    pub fn other_authority(&self) -> Result<Certificates, String> {
        let (binary, dir) = (self.binary.clone(), self.file("other"));
        let other = Certificates { binary, dir, created: Vec::new(), ..*self };
        other.run("init")?;
        Ok(other)
    }

    /// Gives a node a new certificate with this name, from the CA of `issuer`.
    pub fn renew(&self, node: &Node, name: &str, issuer: &Certificates) -> Result<(), String> {
        issuer.run(&format!("node {name} {}", node.address))?;
        for end in ["crt", "key"] {
            let new = issuer.file(&format!("{name}.{end}"));
            self.install(&format!("node{}.{end}", node.id), &[new])?;
        }
        Ok(())
    }

    /// Atomically replaces a file with the concatenation of others.
    fn install(&self, name: &str, sources: &[PathBuf]) -> Result<(), String> {
        let temporary = self.file("installing");
        let parts: std::io::Result<Vec<_>> = sources.iter().map(std::fs::read).collect();
        parts
            .and_then(|parts| std::fs::write(&temporary, parts.concat()))
            .and_then(|()| std::fs::rename(&temporary, self.file(name)))
            .map_err(|error| format!("cannot install {name}: {error}"))
    }

    fn add(&mut self, arguments: String) -> Result<(), String> {
        if !self.plain {
            self.run(&arguments)?;
            self.created.push(arguments);
        }
        Ok(())
    }

    /// Replaces all certificates except that of the CA, and returns their number.
    pub fn replace(&self) -> Result<usize, String> {
        self.created.iter().try_for_each(|arguments| self.run(arguments))?;
        Ok(self.created.len())
    }

    /// Runs `portwarden certs`.
    fn run(&self, arguments: &str) -> Result<(), String> {
        let mut command = Command::new(&self.binary);
        command.arg("certs").args(arguments.split(' ')).arg("--dir").arg(&self.dir);
        command.args(["--force", "--days", "1000"]);
        if self.faketime {
            // The certificates must also be valid for a node whose clock is a day behind.
            command
                .env("LD_PRELOAD", LIBFAKETIME)
                .env("FAKETIME", "-2d")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        let output = command.output().map_err(|e| format!("{}: {e}", self.binary.display()))?;
        if output.status.success() {
            Ok(())
        } else {
            let why = String::from_utf8_lossy(&output.stderr);
            Err(format!("portwarden certs {arguments}: {why}"))
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The flags of a client with this certificate.
    pub fn flags(&self, name: &str) -> Vec<String> {
        if self.plain { Vec::new() } else { self.tls_flags("ca.crt", name) }
    }

    fn tls_flags(&self, ca: &str, name: &str) -> Vec<String> {
        let (cert, key) = (format!("{name}.crt"), format!("{name}.key"));
        let file = |name: &str| self.file(name).display().to_string();
        let flags = [("--ca", file(ca)), ("--cert", file(&cert)), ("--key", file(&key))];
        flags.into_iter().flat_map(|(flag, file)| [flag.to_string(), file]).collect()
    }

    /// Prepares an HTTP request of the admin.
    pub fn curl(&self, address: &str, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "5"]);
        if self.plain {
            curl.arg(format!("http://{address}{path}"));
        } else {
            curl.arg("--cacert").arg(self.file("ca.crt"));
            curl.arg("--cert").arg(self.file(&format!("{ADMIN}.crt")));
            curl.arg("--key").arg(self.file(&format!("{ADMIN}.key")));
            curl.arg(format!("https://{address}{path}"));
        }
        curl
    }

    /// The flags of `serve` for the certificate of a node.
    pub fn node_flags(&self, id: u64) -> Vec<String> {
        if self.plain {
            vec!["--insecure".into()]
        } else {
            self.tls_flags(&format!("node{id}-ca.crt"), &format!("node{id}"))
        }
    }

    /// The credentials of a client in this process. Load them once: while a fault replaces the
    /// files, the new certificate and the old key do not fit together, and only loaded credentials
    /// survive that.
    pub fn credentials(&self, name: &str) -> Result<Credentials, String> {
        if self.plain {
            return Ok(Credentials::default());
        }
        let own = (self.file(&format!("{name}.crt")), self.file(&format!("{name}.key")));
        let tls = ClientTls::load(self.file("ca.crt"), Some(own)).map_err(|e| e.to_string())?;
        Ok(Credentials { name: name.into(), tls: Some(tls), token: None })
    }

    /// The credentials of a scheduler that has the access token in place of a certificate.
    pub fn token_credentials(&self) -> Result<Credentials, String> {
        if self.plain {
            return Ok(Credentials::default());
        }
        let token = self.file("token");
        std::fs::write(&token, TOKEN).map_err(|e| format!("{}: {e}", token.display()))?;
        let tls = ClientTls::load(self.file("ca.crt"), None).map_err(|e| e.to_string())?;
        Ok(Credentials { name: SCHEDULER.into(), tls: Some(tls), token: Some(token) })
    }
}
