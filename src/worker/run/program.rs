//! Passes the allocation to the program, through environment variables and placeholders in its
//! arguments.
//!
//! | variable, placeholder | value |
//! |---|---|
//! | `PORT`, `{port}` | the first port |
//! | `PORT_<NAME>`, `{port:name}` | the port with this name; the variable is in capitals, with `_` for other signs |
//! | `PORTS`, `{ports}` | all ports, separated by commas |
//! | `CUDA_VISIBLE_DEVICES` | NVIDIA's GPUs by index or by UUID ([`Indexes`]); empty without such GPUs |
//! | `{gpus}` | all GPUs by index where that is safe, else by UUID |
//! | `NVIDIA_VISIBLE_DEVICES` | NVIDIA's GPUs for container runtimes, by UUID if they have one; `void` without them |
//! | `ROCR_VISIBLE_DEVICES` | AMD's GPUs in the same form; empty without such GPUs |
//! | `HIP_VISIBLE_DEVICES` | the positions of these GPUs in `ROCR_VISIBLE_DEVICES`: `0,1` for two |
//! | `AMD_VISIBLE_DEVICES` | AMD's GPUs for its container runtime, in the form `0xab12`; `none` without such GPUs |
//! | `OMP_NUM_THREADS` | the reserved CPUs for each GPU, unless the user has set it ([`threads`]) |
//! | `PORTWARDEN_NAME`, `_TOKEN`, `_WORKER`, `_ADDRESS` | the fields of the allocation |
//! | `{address}` | the address that the cluster publishes for the ports |
//! | `{cidfile}` | the path of a new file; a container engine writes the id of its container there |
//! | `SPT_NOENV` | 1, unless the user has set it ([`KEEP_ENVIRONMENT_VARIABLE`]) |
//!
//! Doubled braces keep a placeholder as text: the program gets `{port}` for `{{port}}`.
//!
//! If several ports were requested under one name, the name stands for the first of them.
//!
//! A GPU of an unknown vendor counts as NVIDIA's. It may be AMD's, because AMD's programs read
//! `CUDA_VISIBLE_DEVICES`, too. So the variables for AMD stay unchanged if there is such a GPU.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::Path;
use std::{env, io};

use itertools::Itertools as _;
use portwarden_probes::gpus::AMD;
use portwarden_probes::{NAME_VARIABLE, TOKEN_VARIABLE};
use portwarden_proto::{PLAIN_WORD, is_plain_word, v1};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::RunError;
use super::gpu_names::Indexes;
use super::inherited::{inherited_variables, set_by_user, with_copy};
use crate::child::Program;

const THREADS_VARIABLE: &str = "OMP_NUM_THREADS";
/// Without this variable, the package setproctitle of vLLM and Ray overwrites the environment in
/// `/proc`, by which the agent recognises the processes of a grant.
const KEEP_ENVIRONMENT_VARIABLE: &str = "SPT_NOENV";

/// A placeholder in an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placeholder<'a> {
    First,
    Named(&'a [u8]),
    All,
    Gpus,
    Address,
    Cidfile,
}

/// Checks a command before anything is allocated. Returns an error if a placeholder names a port or
/// GPUs that are not requested, or if two port names map to the same environment variable.
pub fn check(command: &[OsString], claim: &v1::Claim) -> Result<(), String> {
    let ports = &claim.ports;
    let named = || ports.iter().map(|port| &port.name).filter(|name| !name.is_empty());
    for name in named() {
        let rival = |other: &&String| *other != name && variable(other) == variable(name);
        if let Some(other) = named().find(rival) {
            let shared = variable(name);
            return Err(format!(
                "port names {name:?} and {other:?} both map to the variable PORT_{shared}; rename \
                 one"
            ));
        }
    }

    let is_requested = |placeholder| match placeholder {
        Placeholder::First | Placeholder::All => !ports.is_empty(),
        Placeholder::Gpus => claim.gpus.is_some(),
        Placeholder::Address | Placeholder::Cidfile => true,
        Placeholder::Named(name) => ports.iter().any(|port| port.name.as_bytes() == name),
    };
    for (inside, placeholder) in command.iter().flat_map(|argument| placeholders(argument)) {
        // The rest of the argument can be a secret.
        if !is_requested(placeholder) {
            let text = format!("{{{}}}", String::from_utf8_lossy(inside));
            return Err(format!(
                "{text} stands for a port or GPU that is not requested; add it with --port, \
                 --ports or --gpus, or write {{{text}}} to keep the text"
            ));
        }
    }
    Ok(())
}

/// Checks that a program can be started, so that a mistyped name fails before the wait in the
/// queue. A name with a placeholder is known only after the grant, and passes.
pub fn check_executable(program: &OsStr) -> Result<(), RunError> {
    if placeholders(program).next().is_some() {
        return Ok(());
    }
    search(program, env::var_os("PATH").as_deref()).map_err(|error| RunError::NotStarted {
        program: program.to_string_lossy().into_owned(),
        code: exit_code_of(&error),
        error,
    })
}

/// Searches for an executable file as `execvp` does. Without `PATH`, the directories depend on the
/// C library, so every name passes.
fn search(program: &OsStr, path: Option<&OsStr>) -> io::Result<()> {
    let executable = |file: &Path| -> io::Result<()> {
        access(file, Access::EXEC_OK)?;
        if file.is_dir() { Err(Errno::ISDIR.into()) } else { Ok(()) }
    };
    if program.is_empty() || program.as_bytes().contains(&b'/') {
        return executable(Path::new(program));
    }
    let Some(path) = path else { return Ok(()) };
    let mut result: io::Result<()> = Err(Errno::NOENT.into());
    for file in env::split_paths(path).map(|dir| dir.join(program)).filter(|file| file.is_file()) {
        result = result.or_else(|_| executable(&file));
    }
    result
}

/// The exit code of a shell for a program that cannot be started.
pub fn exit_code_of(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
}

/// Whether the command has a `{cidfile}` placeholder.
pub fn names_cidfile(command: &[OsString]) -> bool {
    let mut all = command.iter().flat_map(|argument| placeholders(argument));
    all.any(|(_, placeholder)| placeholder == Placeholder::Cidfile)
}

/// Builds the program from a command, which must not be empty, and the allocation. With
/// `all_gpus_visible`, a program without an allocated GPU of a vendor sees all GPUs of this vendor.
///
/// Fails if the allocation has a value that a shell could read as syntax.
pub fn program(
    command: &[OsString],
    held: &v1::Allocation,
    cidfile: Option<&Path>,
    all_gpus_visible: bool,
    indexes: Indexes,
) -> io::Result<Program> {
    check_words(held)?;

    let number = |port: Option<&v1::Port>| {
        port.map(|port| port.number.to_string()).unwrap_or_default().into()
    };
    let by_index = matches!(indexes, Indexes::InPlaceholder | Indexes::Everywhere);
    let value = |placeholder: Placeholder<'_>| match placeholder {
        Placeholder::First => number(held.ports.first()),
        Placeholder::Named(name) => {
            number(held.ports.iter().find(|port| port.name.as_bytes() == name))
        }
        Placeholder::All => all_ports(held).into(),
        Placeholder::Gpus => gpu_ids(&Vec::from_iter(&held.gpus), by_index).join(",").into(),
        Placeholder::Address => OsString::from(&held.address),
        Placeholder::Cidfile => cidfile.map(OsString::from).unwrap_or_default(),
    };

    let mut env = environment(held, all_gpus_visible, indexes);
    if env::var_os(KEEP_ENVIRONMENT_VARIABLE).is_none() {
        env.push((KEEP_ENVIRONMENT_VARIABLE.into(), "1".into()));
    }

    let mut words = command.iter().map(|argument| fill(argument, value));
    Ok(Program {
        path: words.next().unwrap_or_default(),
        args: words.collect(),
        env,
        unset: inherited_variables(),
        instance: (held.name.clone(), held.token),
        entry: None,
    })
}

/// Checks each text that a program gets from its allocation. Nodes refuse other values, but their
/// table can still have some from before 0.8.0.
///
/// A command without placeholders is checked too, because it can pass a variable to `ssh`.
fn check_words(held: &v1::Allocation) -> io::Result<()> {
    check_word("name", &held.name)?;
    check_word("worker", &held.worker)?;
    check_word("address", &held.address)?;
    held.gpus.iter().try_for_each(|gpu| check_word("GPU UUID", &gpu.uuid))
}

pub fn check_word(field: &str, value: &str) -> io::Result<()> {
    if is_plain_word(value) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the {field} {value:?} of the allocation must be {PLAIN_WORD}, because a shell could run \
         it; ask an operator to correct the worker"
    )))
}

/// The default number of threads. It applies to each process, and a launcher starts one process for
/// each GPU.
fn threads(held: &v1::Allocation) -> Option<usize> {
    let per_gpu = held.cpus as usize / held.gpus.len().max(1);
    (held.cpus > 0 && set_by_user(THREADS_VARIABLE).is_none()).then_some(per_gpu.max(1))
}

/// Explains how to reach a private program from another computer.
pub fn tunnel_advice(held: &v1::Allocation) -> Option<String> {
    if !held.is_private() {
        return None;
    }

    let port = held.ports.first()?.number;
    let is_loopback = held.address.parse().is_ok_and(portwarden_probes::sockets::is_loopback);
    let host = if is_loopback { &held.worker } else { &held.address };
    let advice =
        format!("from another computer, first run `ssh -L {port}:127.0.0.1:{port} {host}`");
    is_plain_word(host).then_some(advice)
}

fn all_ports(held: &v1::Allocation) -> String {
    held.ports.iter().map(|port| port.number.to_string()).collect::<Vec<_>>().join(",")
}

/// Replaces each placeholder in an argument.
fn fill(argument: &OsStr, value: impl Fn(Placeholder<'_>) -> OsString) -> OsString {
    replace(argument, |inside| placeholder(inside).map(&value))
}

/// Replaces each pair of braces in an argument for whose content `value` returns something. If the
/// braces are doubled, it only removes one pair of them.
pub fn replace(argument: &OsStr, value: impl Fn(&[u8]) -> Option<OsString>) -> OsString {
    let mut filled = argument.as_bytes().to_vec();
    for Braces { start, inside, is_doubled } in in_braces(argument) {
        if let Some(value) = value(inside) {
            let text = if is_doubled { inside } else { value.as_bytes() };
            filled.splice(start..start + inside.len() + 2, text.iter().copied());
        }
    }
    OsString::from_vec(filled)
}

/// Returns each placeholder with the text between its braces.
fn placeholders(argument: &OsStr) -> impl Iterator<Item = (&[u8], Placeholder<'_>)> {
    let single = in_braces(argument).filter(|braces| !braces.is_doubled);
    single.filter_map(|Braces { inside, .. }| Some((inside, placeholder(inside)?)))
}

/// A pair of braces without another brace between them.
struct Braces<'a> {
    start: usize,
    inside: &'a [u8],
    /// Another pair directly encloses this one.
    is_doubled: bool,
}

/// Finds the pairs of braces in an argument, from the last to the first. It skips `${port}`, which
/// is meant for a shell.
fn in_braces(argument: &OsStr) -> impl Iterator<Item = Braces<'_>> {
    let bytes = argument.as_bytes();
    let braces = bytes.iter().positions(|byte| b"{}".contains(byte));
    braces.rev().tuple_windows().filter_map(|(end, start)| {
        let inside = bytes[start..=end].strip_prefix(b"{")?.strip_suffix(b"}")?;
        let (before, after) = (&bytes[..start], &bytes[end + 1..]);
        let is_doubled = before.ends_with(b"{") && after.starts_with(b"}");
        (!before.ends_with(b"$")).then_some(Braces { start, inside, is_doubled })
    })
}

fn placeholder(inside: &[u8]) -> Option<Placeholder<'_>> {
    match inside {
        b"port" => Some(Placeholder::First),
        b"ports" => Some(Placeholder::All),
        b"gpus" => Some(Placeholder::Gpus),
        b"address" => Some(Placeholder::Address),
        b"cidfile" => Some(Placeholder::Cidfile),
        // No port has such a name, but JavaScript and YAML have `{port: 80}`.
        _ if inside.iter().any(u8::is_ascii_whitespace) => None,
        _ => inside.strip_prefix(b"port:").map(Placeholder::Named),
    }
}

pub fn environment(
    held: &v1::Allocation,
    all_gpus_visible: bool,
    indexes: Indexes,
) -> Vec<(String, String)> {
    let mut env = Vec::new();
    let mut set = |key: &str, value: String| env.push((key.to_string(), value));

    if let Some(first) = held.ports.first() {
        set("PORT", first.number.to_string());
        set("PORTS", all_ports(held));
    }
    // The ports are set in reverse order, so the first port of a name wins.
    for port in held.ports.iter().rev().filter(|port| !port.name.is_empty()) {
        set(&format!("PORT_{}", variable(&port.name)), port.number.to_string());
    }

    let (amd, nvidia): (Vec<_>, Vec<_>) = held.gpus.iter().partition(|gpu| gpu.vendor == AMD);
    if !nvidia.is_empty() {
        let visible = match indexes {
            Indexes::FromZero => (0..nvidia.len()).join(","),
            _ => gpu_ids(&nvidia, indexes == Indexes::Everywhere).join(","),
        };
        set("CUDA_VISIBLE_DEVICES", visible);
        set("NVIDIA_VISIBLE_DEVICES", gpu_ids(&nvidia, false).join(","));
        // Without this, CUDA numbers the fastest GPU first.
        set("CUDA_DEVICE_ORDER", "PCI_BUS_ID".into());
    } else if !all_gpus_visible {
        set("CUDA_VISIBLE_DEVICES", String::new());
        // An empty value would mean all GPUs to some container runtimes.
        set("NVIDIA_VISIBLE_DEVICES", "void".into());
    }

    let may_have_others = all_gpus_visible || nvidia.iter().any(|gpu| gpu.vendor.is_empty());
    if !amd.is_empty() || !may_have_others {
        let shown = gpu_ids(&amd, false);
        set("ROCR_VISIBLE_DEVICES", shown.join(","));
        // Ray refuses to start if only ROCR_VISIBLE_DEVICES is set. Without this variable, AMD's
        // programs would also look for their GPUs in CUDA_VISIBLE_DEVICES.
        set("HIP_VISIBLE_DEVICES", (0..shown.len()).join(","));
        set("AMD_VISIBLE_DEVICES", amd_container_ids(&shown));
    }

    set(NAME_VARIABLE, held.name.clone());
    set(TOKEN_VARIABLE, held.token.to_string());
    set("PORTWARDEN_WORKER", held.worker.clone());
    set("PORTWARDEN_ADDRESS", held.address.clone());

    if let Some(threads) = threads(held) {
        env.extend(with_copy(THREADS_VARIABLE, threads.to_string()));
    }
    env
}

/// The UUIDs of GPUs, or their indexes with `by_index` or if one of them has no UUID.
fn gpu_ids(gpus: &[&v1::Gpu], by_index: bool) -> Vec<String> {
    let by_uuid = !by_index && gpus.iter().all(|gpu| !gpu.uuid.is_empty());
    let id = |gpu: &&v1::Gpu| if by_uuid { gpu.uuid.clone() } else { gpu.index.to_string() };
    gpus.iter().map(id).collect()
}

/// Converts the ids of GPUs for AMD's container runtime. It expects a UUID as a hexadecimal number
/// without leading zeros (`internal/amdgpu/amdgpu.go` of its container-toolkit).
fn amd_container_ids(ids: &[String]) -> String {
    let id = |id: &String| match id.strip_prefix("GPU-") {
        Some(digits) => format!("0x{}", digits.trim_start_matches('0')),
        None => id.clone(),
    };
    match ids {
        [] => "none".into(),
        ids => ids.iter().map(id).collect::<Vec<_>>().join(","),
    }
}

/// The part of the variable `PORT_<NAME>` that stands for a port name.
fn variable(name: &str) -> String {
    let convert = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    name.chars().map(convert).collect()
}

/// An allocation in one line, such as `web on 10.0.0.2, ports http=20000 20001, GPU 0`.
pub fn summary(held: &v1::Allocation) -> String {
    let port = |port: &v1::Port| match port.name.as_str() {
        "" => port.number.to_string(),
        name => format!("{name}={}", port.number),
    };
    let list = |noun: &str, items: Vec<String>| match items.len() {
        0 => None,
        1 => Some(format!("{noun} {}", items[0])),
        _ => Some(format!("{noun}s {}", items.join(" "))),
    };
    let ports = list("port", held.ports.iter().map(port).collect());
    let gpus = list("GPU", held.gpus.iter().map(|gpu| gpu.index.to_string()).collect());
    let plural = if held.cpus == 1 { "" } else { "s" };
    let cpus = (held.cpus > 0).then(|| format!("{} CPU{plural}", held.cpus));
    [Some(format!("{} on {}", held.name, held.address)), ports, gpus, cpus]
        .into_iter()
        .flatten()
        .join(", ")
}

/// The command as text, for messages.
pub fn display(command: &[OsString]) -> String {
    command.iter().map(|argument| argument.display()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held() -> v1::Allocation {
        let port =
            |name: &str, number| v1::Port { name: name.into(), number, ..Default::default() };
        v1::Allocation {
            name: "a".into(),
            worker: "w".into(),
            address: "10.0.0.2".into(),
            token: 7,
            ports: vec![port("http", 40001), port("", 40002), port("ray-gcs", 40003)],
            gpus: vec![v1::Gpu { index: 1, uuid: "GPU-1".into(), ..Default::default() }],
            ..Default::default()
        }
    }

    fn filled(argument: &str) -> String {
        let (command, file) = (["x".into(), argument.into()], Some(Path::new("/tmp/cid")));
        program(&command, &held(), file, false, Indexes::InPlaceholder).unwrap().args[0]
            .to_string_lossy()
            .into_owned()
    }

    #[test]
    fn placeholders_are_replaced_and_other_braces_stay() {
        for (argument, expected) in [
            ("--port={port}", "--port=40001"),
            ("{port:ray-gcs}:{port:http}", "40003:40001"),
            ("{ports}", "40001,40002,40003"),
            ("{\"port\": {port}}", "{\"port\": 40001}"),
            ("{", "{"),
            ("{}{port", "{}{port"),
            ("Write to {{address}} on {{port}}: {port}", "Write to {address} on {port}: 40001"),
            ("{{{port}}} {{port:x}} {{other}}", "{{port}} {port:x} {{other}}"),
            ("{\"a\":{\"b\":{port}}}", "{\"a\":{\"b\":40001}}"),
            ("listen({port: 80})", "listen({port: 80})"),
            ("--cidfile={cidfile}", "--cidfile=/tmp/cid"),
            ("--host={address}", "--host=10.0.0.2"),
            ("${address}:${port:-80} $ {port}", "${address}:${port:-80} $ 40001"),
            ("plain", "plain"),
        ] {
            assert_eq!(filled(argument), expected, "{argument}");
        }
    }

    #[test]
    fn allocation_with_shell_syntax_gets_no_program() {
        let changes: [fn(&mut v1::Allocation); 4] = [
            |held| held.name = "$(id)".into(),
            |held| held.worker = "$(id)".into(),
            |held| held.address = "$(id)".into(),
            |held| held.gpus[0].uuid = "$(id)".into(),
        ];
        for change in changes {
            let mut held = held();
            change(&mut held);
            let error = program(&["x".into()], &held, None, false, Indexes::Everywhere).err();
            assert!(error.unwrap().to_string().contains(r#""$(id)" of the allocation"#));
        }
    }

    #[test]
    fn program_is_searched_as_in_a_shell() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("sh"), "").unwrap();
        let dir = dir.path().display();
        for (program, path, expected) in [
            ("sh", format!("/no/such:{dir}:/bin"), None),
            ("sh", format!("/bin:{dir}"), None),
            ("sh", format!("{dir}"), Some(126)),
            ("mistyped", format!("{dir}:/bin"), Some(127)),
            ("./sh", "/bin".into(), Some(127)),
            ("/bin/sh", String::new(), None),
            ("/bin", String::new(), Some(126)),
            ("", "/bin".into(), Some(127)),
        ] {
            let error = search(OsStr::new(program), Some(OsStr::new(&path))).err();
            assert_eq!(error.as_ref().map(exit_code_of), expected, "{program} in {path}");
        }
        search(OsStr::new("mistyped"), None).unwrap();
        check_executable(OsStr::new("./serve-{port}")).unwrap();
    }

    #[test]
    fn summary_has_the_name_address_ports_and_gpus() {
        assert_eq!(summary(&held()), "a on 10.0.0.2, ports http=40001 40002 ray-gcs=40003, GPU 1");
    }

    #[test]
    fn environment_has_ports_and_gpus() {
        let env = program(&["x".into()], &held(), None, false, Indexes::Nowhere).unwrap().env;
        let value = |key: &str| {
            let found = env.iter().find(|(k, _)| k == key);
            found.map(|(_, value)| value.as_str())
        };
        for (key, expected) in [
            ("PORT", Some("40001")),
            ("PORTS", Some("40001,40002,40003")),
            ("PORT_HTTP", Some("40001")),
            ("PORT_RAY_GCS", Some("40003")),
            ("CUDA_VISIBLE_DEVICES", Some("GPU-1")),
            ("PORTWARDEN_TOKEN", Some("7")),
            ("PORT_", None),
        ] {
            assert_eq!(value(key), expected, "{key}");
        }
        let mut unnamed = held();
        unnamed.gpus.push(v1::Gpu { index: 3, ..Default::default() });
        let env = program(&["x".into()], &unnamed, None, false, Indexes::Nowhere).unwrap().env;
        assert!(env.contains(&("CUDA_VISIBLE_DEVICES".into(), "1,3".into())), "{env:?}");
    }

    #[test]
    fn container_runtimes_always_get_uuids() {
        for (indexes, expected) in [
            (Indexes::Nowhere, ["GPU-1", "GPU-1", "GPU-1"]),
            (Indexes::InPlaceholder, ["1", "GPU-1", "GPU-1"]),
            (Indexes::Everywhere, ["1", "1", "GPU-1"]),
        ] {
            let Program { path, env, .. } =
                program(&["{gpus}".into()], &held(), None, false, indexes).unwrap();
            let value = |key| &*env.iter().find(|(k, _)| k == key).unwrap().1;
            let (cuda, nvidia) = (value("CUDA_VISIBLE_DEVICES"), value("NVIDIA_VISIBLE_DEVICES"));
            assert_eq!([path.to_str().unwrap(), cuda, nvidia], expected);
        }
    }

    /// Field failure k8s-device-plugin-61: an instance that asked for no GPU saw all of them.
    #[test]
    fn a_program_that_holds_no_gpu_sees_none() {
        let without = v1::Allocation { gpus: Vec::new(), ..held() };
        assert_eq!(visible(&without, false), [NO_NVIDIA, NO_AMD].concat());
        assert_eq!(visible(&without, true), "");
    }

    const NO_NVIDIA: &str = "CUDA= NVIDIA=void ";
    const NO_AMD: &str = "ROCR= HIP= AMD=none ";

    /// The variables `…_VISIBLE_DEVICES` of a program, as text.
    fn visible(held: &v1::Allocation, all_gpus_visible: bool) -> String {
        let env =
            program(&["x".into()], held, None, all_gpus_visible, Indexes::Nowhere).unwrap().env;
        let gpus = env.iter().filter_map(|(key, value)| {
            Some(format!("{}={value} ", key.strip_suffix("_VISIBLE_DEVICES")?))
        });
        gpus.collect()
    }

    #[test]
    fn program_sees_only_its_gpus_of_each_vendor() {
        let gpu = |vendor: &str, index, uuid: &str| v1::Gpu {
            vendor: vendor.into(),
            index,
            uuid: uuid.into(),
            ..Default::default()
        };
        let with = |gpus: &[v1::Gpu]| v1::Allocation { gpus: gpus.to_vec(), ..held() };
        let (nvidia, amd) = (gpu("nvidia", 0, "GPU-1-2"), gpu("amd", 2, "GPU-00000000000000ab"));
        let only_nvidia = "CUDA=GPU-1-2 NVIDIA=GPU-1-2 ";
        let only_amd = "ROCR=GPU-00000000000000ab HIP=0 AMD=0xab ";
        for (gpus, expected) in [
            (vec![nvidia.clone()], [only_nvidia, NO_AMD]),
            (vec![amd.clone()], [NO_NVIDIA, only_amd]),
            (vec![nvidia.clone(), amd.clone()], [only_nvidia, only_amd]),
            (vec![gpu("amd", 1, ""), amd], [NO_NVIDIA, "ROCR=1,2 HIP=0,1 AMD=1,2 "]),
            (vec![gpu("", 1, "")], ["CUDA=1 NVIDIA=1 ", ""]),
        ] {
            assert_eq!(visible(&with(&gpus), false), expected.concat());
        }
        assert_eq!(visible(&with(&[nvidia]), true), only_nvidia);
    }

    #[test]
    fn placeholder_of_a_port_that_is_not_requested_is_an_error() {
        let ports = [v1::PortRequest { name: "http".into(), ..Default::default() }];
        let check = |argument: &str, ports: &[v1::PortRequest]| {
            check(&[argument.into()], &v1::Claim { ports: ports.into(), ..Default::default() })
        };
        assert!(check("{gpus}", &ports).unwrap_err().contains("--gpus"));
        assert!(check("{port} {port:http} {ports} {other}", &ports).is_ok());
        assert!(check("{port:htpp}", &ports).unwrap_err().contains("htpp"));
        let error = check("--key SECRET --port {port}", &[]).unwrap_err();
        assert!(error.contains("write {{port}}") && !error.contains("SECRET"), "{error}");
        assert!(check("{{port}} {{gpus}}", &[]).is_ok());
        assert!(!names_cidfile(&["{{cidfile}}".into()]));
        assert!(check("port=80; echo ${port}", &[]).is_ok());
        let named = |name: &str| v1::PortRequest { name: name.into(), ..Default::default() };
        let rivals = [named("ray-gcs"), named(""), named("ray_gcs"), named("")];
        assert!(check("x", &rivals).unwrap_err().contains("PORT_RAY_GCS"));
        assert!(check("x", &[named("a"), named("a"), named("b")]).is_ok());
    }
}
