//! The checks of the driver, of each GPU, and of the device nodes.

use std::io;

use portwarden_probes::answers::{NO_SLICES, Query};
use portwarden_probes::devices::nvidia_cards;
use portwarden_probes::gpus::{AMD, GpuSeen, Look};
use portwarden_probes::{GpuUsers, Seen, processes};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::verdict::{Check, Verdict};
use crate::output::bytes;

pub fn check(seen: &Seen) -> io::Result<Vec<Check>> {
    if let Some(error) = &seen.gpu_error {
        return Ok(vec![Check::new("driver", Verdict::Failed, error.to_string())]);
    }

    let look = seen.gpus.clone().unwrap_or_default();
    let mut checks = vec![driver(&look, nvidia_cards()?)];

    // A broken GPU prevents ordinary work only if no other one is left.
    let has_usable = look.gpus.iter().any(|gpu| gpu.fault.is_none());
    let broken = if has_usable { Verdict::Warning } else { Verdict::Failed };
    let mut gpus = Vec::new();
    for gpu in &look.gpus {
        gpus.push(match &gpu.fault {
            Some(fault) => (gpu.index, broken, fault.clone()),
            None => describe(gpu, seen),
        });
    }
    gpus.extend(look.failed.iter().map(|(index, why)| (*index, broken, why.clone())));
    gpus.extend(
        look.unsupported.iter().map(|(index, why)| (*index, Verdict::Warning, why.clone())),
    );
    let without_slices = look.answers.iter().filter(|(_, gpu)| gpu.lacks_slices());
    gpus.extend(without_slices.map(|(index, _)| (*index, broken, NO_SLICES.into())));

    gpus.sort_by_key(|(index, ..)| *index);
    checks.extend(
        gpus.into_iter()
            .map(|(index, verdict, text)| Check::new(format!("GPU {index}"), verdict, text)),
    );
    checks.extend(device_nodes(&look));
    if has_usable {
        checks.extend(visibility());
    }
    Ok(checks)
}

/// `cards` is the number of NVIDIA's GPUs on the PCI bus.
fn driver(look: &Look, cards: usize) -> Check {
    let shown = look.answers.len();
    let has_amd = look.gpus.iter().any(|gpu| gpu.vendor == AMD);
    let (verdict, text) = match &look.nvidia_version {
        Some(version) if shown < cards => (
            Verdict::Warning,
            format!(
                "NVIDIA {version} shows {shown} of the {cards} GPUs on the PCI bus; outside of a \
                 container, look for the reason in `dmesg`"
            ),
        ),
        Some(version) => (Verdict::Ok, format!("NVIDIA {version}")),
        None if cards > 0 => (
            if has_amd { Verdict::Warning } else { Verdict::Failed },
            "the machine has NVIDIA GPUs, but their driver or libnvidia-ml.so.1 is missing; \
             install the driver, and check it with `nvidia-smi`"
                .into(),
        ),
        None if *look != Look::default() => (Verdict::Ok, "amdgpu".into()),
        None => (
            Verdict::Warning,
            "no driver of NVIDIA or AMD is loaded, so this machine offers no GPUs; install one if \
             it has any"
                .into(),
        ),
    };

    Check::new("driver", verdict, text)
}

/// Describes a GPU that works, with the limits that a user can meet on it.
fn describe(gpu: &GpuSeen, seen: &Seen) -> (u32, Verdict, String) {
    let users = GpuUsers::new(seen, gpu, &[]);
    let mut text = format!("{}, {}", gpu.model, bytes(gpu.memory_bytes));
    if gpu.has_unified_memory {
        text += " of the host's memory";
    }
    if let resident_bytes @ 1.. = users.resident_bytes() {
        text += &format!("; a desktop uses {}", bytes(resident_bytes));
    }
    if gpu.is_in_exclusive_mode {
        text += "; its compute mode is \"exclusive process\"";
        if !seen.admits_one_program(gpu) {
            text += ", and MPS shares it";
        }
    }

    let limit = if seen.admits_one_program(gpu) {
        format!(
            "it is only granted whole, unless a server of MPS runs on it or you run `nvidia-smi -c \
             DEFAULT -i {}`",
            gpu.index
        )
    } else if gpu.hides_processes {
        "the driver cannot list its processes, so end each hold with `portwarden release NAME \
         --force`"
            .into()
    } else if !users.strangers.is_empty() {
        format!(
            "it has processes that are no part of a desktop ({}); unless they have a grant, end or \
             adopt them, because they keep a hold from ending",
            users.strangers.len()
        )
    } else if gpu.devices.as_ref().is_none_or(|devices| devices.drives_display) {
        "it drives a display or its device nodes are unknown, so --enforce leaves it open to \
         everybody"
            .into()
    } else {
        return (gpu.index, Verdict::Ok, text);
    };
    (gpu.index, Verdict::Warning, format!("{text}; {limit}"))
}

/// Warns if the pids that the driver lists may be invisible here, as in a container.
fn visibility() -> Option<Check> {
    let why = processes::blind_spot()?;
    let text = format!(
        "{why}; an agent with this view cannot tell whose process uses a GPU, so an ended hold \
         keeps its share until all programs have left that GPU; run the agent as root on the host, \
         or in a container with --pid=host"
    );
    Some(Check::new("processes", Verdict::Warning, text))
}

/// Checks that this user can open the nodes that programs need for the GPUs.
fn device_nodes(look: &Look) -> Option<Check> {
    let minors = look.answers.values().filter_map(|answers| answers.value(Query::Minor));
    let mut nodes = Vec::from_iter(minors.map(|minor| format!("/dev/nvidia{minor}")));
    if !nodes.is_empty() {
        nodes.extend(["/dev/nvidiactl", "/dev/nvidia-uvm"].map(String::from));
    }
    if look.gpus.iter().any(|gpu| gpu.vendor == AMD) {
        nodes.push("/dev/kfd".into());
    }

    let denied = |node: &String| {
        Some((node.clone(), access(node, Access::READ_OK | Access::WRITE_OK).err()?))
    };
    let worst = nodes.iter().filter_map(denied).min_by_key(|(_, errno)| *errno != Errno::ACCESS);

    let (verdict, text) = match worst {
        None if nodes.is_empty() => return None,
        None => (Verdict::Ok, "you can open them".into()),
        Some((node, Errno::ACCESS)) => {
            (Verdict::Failed, format!("you cannot open {node}; join the group that owns it"))
        }
        // The first program creates the nodes if nvidia-modprobe is installed.
        Some((node, Errno::NOENT)) => (
            Verdict::Warning,
            format!("{node} does not exist yet; if programs find no GPU, install nvidia-modprobe"),
        ),
        Some((node, errno)) => (
            Verdict::Warning,
            format!("{node}: {errno}; check the device rules of your container or unit"),
        ),
    };
    Some(Check::new("device nodes", verdict, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_driver_is_a_failure_only_on_a_machine_with_cards() {
        assert_eq!(driver(&Look::default(), 0).verdict, Verdict::Warning);
        assert_eq!(driver(&Look::default(), 2).verdict, Verdict::Failed);
        let one = Look {
            nvidia_version: Some("580.1".into()),
            answers: [(0, Default::default())].into(),
            ..Look::default()
        };
        assert!(driver(&one, 2).to_string().contains("shows 1 of the 2 GPUs"));
    }

    #[test]
    fn gpu_that_cannot_be_offered_is_named_with_the_reason() {
        let look =
            Look { unsupported: [(0, "it has no unique id".into())].into(), ..Look::default() };
        let checks = check(&Seen { gpus: Some(look), ..Seen::default() }).unwrap();
        assert_eq!(checks[1].to_string(), "GPU 0: warning: it has no unique id");
    }
}
