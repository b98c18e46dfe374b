//! Finds the versions of the other systems, because a lead over an outdated version says little.

use std::process::Command;

use anyhow::Context as _;

use super::postgres;
use super::processes::output;

/// The oldest release lines with support at the end of 2026, see
/// <https://etcd.io/docs/latest/op-guide/versioning/> and
/// <https://www.postgresql.org/support/versioning/>.
const OLDEST_ETCD: &[u32] = &[3, 5];
const OLDEST_POSTGRES: &[u32] = &[15];

/// Returns the names and versions of etcd, PostgreSQL and Slurm. Warns if one of the first two is
/// out of support.
pub fn of_peers() -> anyhow::Result<[String; 3]> {
    let postgres = postgres::bin_dir()?.join("postgres");
    Ok([
        describe("etcd", Command::new("etcd"), OLDEST_ETCD)?,
        describe("PostgreSQL", Command::new(postgres), OLDEST_POSTGRES)?,
        output(Command::new("slurmd").arg("-V"))?,
    ])
}

fn describe(name: &str, mut program: Command, oldest: &[u32]) -> anyhow::Result<String> {
    // The output begins with "etcd Version: 3.4.23" or "postgres (PostgreSQL) 15.8".
    let text = output(program.arg("--version"))?;
    let version = text.split_whitespace().nth(2);
    let version =
        version.with_context(|| format!("cannot find the version of {name} in {text:?}"))?;
    let numbers = version.split(|c: char| !c.is_ascii_digit());
    let numbers: Vec<u32> = numbers.map_while(|number| number.parse().ok()).collect();
    if numbers.as_slice() >= oldest {
        return Ok(format!("{name} {version}"));
    }
    eprintln!("warning: {name} {version} is out of support; put a newer one first in PATH");
    Ok(format!("{name} {version} (out of support)"))
}
