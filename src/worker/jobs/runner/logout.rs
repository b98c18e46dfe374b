//! The settings of systemd-logind that decide whether the processes of a user survive a logout.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nix::unistd::{User, geteuid};

/// The directories of logind.conf(5), the one with the highest precedence last.
const CONFIG_DIRS: [&str; 4] =
    ["/usr/lib/systemd", "/usr/local/lib/systemd", "/run/systemd", "/etc/systemd"];

pub const LOGOUT_KILLS: &str = "a logout kills your processes on this machine \
                                (KillUserProcesses=yes); run `loginctl enable-linger` on it";

/// The login name of this process. The first call can wait for a directory service.
pub fn account_name() -> Option<&'static str> {
    static NAME: LazyLock<Option<String>> =
        LazyLock::new(|| Some(User::from_uid(geteuid()).ok()??.name));
    NAME.as_deref()
}

/// Whether the user's systemd starts at boot, and stays after a logout.
pub fn lingers(account: &str) -> bool {
    Path::new("/var/lib/systemd/linger").join(account).exists()
}

/// Whether no process of the user survives a logout.
pub fn logout_kills(account: &str) -> bool {
    kills_sessions(account) && !lingers(account)
}

/// Whether logind kills the processes of a session at its end. Like logind, this skips unreadable
/// files.
pub(crate) fn kills_sessions(account: &str) -> bool {
    let paths = |name| CONFIG_DIRS.iter().map(move |dir| Path::new(dir).join(name));
    let drop_ins = paths("logind.conf.d").flat_map(fs::read_dir).flatten().flatten();
    let drop_ins: BTreeMap<_, PathBuf> =
        drop_ins.map(|entry| (entry.file_name(), entry.path())).collect();
    let files =
        paths("logind.conf").rfind(|file| file.exists()).into_iter().chain(drop_ins.into_values());
    let files = files.filter(|file| file.extension().is_some_and(|extension| extension == "conf"));
    kills(&files.flat_map(fs::read_to_string).collect::<Vec<_>>().join("\n"), account)
}

fn kills(config: &str, account: &str) -> bool {
    let settings = config.lines().filter_map(|line| line.split_once('='));
    let settings: BTreeMap<_, _> =
        settings.map(|(key, value)| (key.trim(), value.trim())).collect();
    let is_in = |list: &str| list.split_whitespace().any(|name| name == account);
    match settings.get("KillOnlyUsers").filter(|list| !list.is_empty()) {
        _ if is_in(settings.get("KillExcludeUsers").unwrap_or(&"root")) => false,
        Some(list) => is_in(list),
        None => matches!(settings.get("KillUserProcesses"), Some(&("yes" | "true" | "on" | "1"))),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn last_setting_and_the_lists_of_users_decide() {
        for (config, kills) in [
            ("#KillUserProcesses=yes", false),
            ("KillUserProcesses=no\nKillUserProcesses = yes", true),
            ("KillUserProcesses=yes\nKillExcludeUsers=root alice", false),
            ("KillUserProcesses=yes\nKillOnlyUsers=bob", false),
            ("KillOnlyUsers=alice", true),
        ] {
            assert_eq!(super::kills(config, "alice"), kills, "{config}");
        }
    }
}
