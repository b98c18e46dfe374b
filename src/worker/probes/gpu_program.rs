//! Recognises the *residents* of a GPU: the programs that stay on it whoever holds it.
//!
//! A wrong "no" is safe: it keeps a grant, and `status` names the process. A wrong "yes" would free
//! a GPU that is in use. So a desktop program must be in the driver's list of renderers, and have
//! one of these signs:
//!
//! | sign | examples |
//! |---|---|
//! | its name is in [`DESKTOP_NAMES`] | Xorg, a compositor, Firefox |
//! | it is the GPU process of Chromium, and not headless | Chrome, Edge, VS Code, Slack |
//! | it does not compute, and a desktop session has started it outside of a terminal | a panel, a file manager |

use std::io;

use crate::absence::{FORBIDDEN, GONE, absent_if};
use crate::bounded::read_file;
use crate::gpus::GpuSeen;
use crate::processes::{self, AllocationId, Environment, NAME_VARIABLE};

/// The beginnings of the names of display servers, which run outside of a session, and of desktop
/// programs that also compute.
const DESKTOP_NAMES: &[&str] = &[
    "Xorg",
    "Xwayland",
    "Xvnc",
    "gnome-shell",
    "gnome-remote-de",
    "kwin_",
    "plasmashell",
    "cosmic-comp",
    "Hyprland",
    "sway",
    "weston",
    "sddm-greeter",
    "firefox",
];
/// The name of NVIDIA's MPS server, as the kernel shortens it.
pub const MPS_SERVER: &str = "nvidia-cuda-mps";
/// Desktop sessions set this variable. `DISPLAY` is no such sign, because people set it for
/// headless renderers.
const DESKTOP_VARIABLE: &str = "XDG_CURRENT_DESKTOP";
/// A desktop session has no `TERM`, or one of these. Any other value comes from a terminal or from
/// Jupyter.
const TERMS_OF_DESKTOPS: [&str; 2] = ["linux", "dumb"];
const GPU_HELPER_FLAG: &str = "--type=gpu-process";

/// A process on a GPU.
#[derive(Debug, Clone, Default)]
pub struct GpuProgram {
    /// The user and the name are empty if they are unknown.
    pub user: String,
    pub name: String,
    /// The allocation that its environment names, with the token.
    pub instance: Option<AllocationId>,
    /// The same without the token, which the variables of a hold lack.
    pub allocation: Option<String>,
    /// A desktop session has started it, and not a shell in a terminal.
    pub is_in_desktop: bool,
    /// It is the GPU process of a Chromium with windows. That process overwrites its environment.
    pub is_gpu_helper: bool,
}

impl GpuProgram {
    /// Reads the process. This can hang, like all reads of `environ`.
    pub(crate) fn read(pid: u32) -> io::Result<GpuProgram> {
        let (user, name) = processes::user_of(pid).zip(processes::name(pid)).unwrap_or_default();
        let environment = Environment::of(pid)?;
        let command = absent_if(&[GONE, FORBIDDEN], read_file(pid, "cmdline"))?.unwrap_or_default();
        let command = String::from_utf8_lossy(&command);
        let is_in_terminal =
            environment.value("TERM").is_some_and(|term| !TERMS_OF_DESKTOPS.contains(&term));
        Ok(GpuProgram {
            user,
            name,
            instance: environment.instance(),
            allocation: environment.value(NAME_VARIABLE).map(String::from),
            is_in_desktop: environment.value(DESKTOP_VARIABLE).is_some() && !is_in_terminal,
            is_gpu_helper: command.contains(GPU_HELPER_FLAG) && !command.contains("headless"),
        })
    }

    pub fn is_mps_server(&self) -> bool {
        self.name == MPS_SERVER
    }

    /// The entry of the built-in names that matches. Unlike the name itself, it reveals nothing
    /// about the user's work.
    pub fn known_name(&self) -> Option<&'static str> {
        DESKTOP_NAMES.iter().chain([&MPS_SERVER]).copied().find(|name| self.name.starts_with(name))
    }

    /// The server of MPS is a resident only if the driver lists its clients, which then count in
    /// its place.
    pub(crate) fn is_resident(&self, pid: u32, gpu: &GpuSeen) -> bool {
        if self.is_mps_server() {
            return gpu.lists_mps_clients;
        }
        let is_known = self.known_name().is_some() || self.is_gpu_helper;
        (is_known && gpu.graphics.contains(&pid))
            || (self.is_in_desktop && gpu.graphics_only.contains(&pid))
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn program_from_a_terminal_and_a_headless_browser_are_no_part_of_a_desktop() {
        for (term, flags, is_desktop) in [
            ("linux", "--type=gpu-process", true),
            ("xterm-color", "--type=gpu-process --ozone-platform=headless", false),
        ] {
            let mut command = Command::new("sh");
            command
                .args(["-c", "read line", flags])
                .envs([(DESKTOP_VARIABLE, "KDE"), ("TERM", term)]);
            let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
            let program = GpuProgram::read(child.id()).unwrap();
            assert_eq!((program.is_in_desktop, program.is_gpu_helper), (is_desktop, is_desktop));
            child.wait().unwrap();
        }
    }
}
