//! Refuses a command whose container would escape its grant, and says what to write instead.
//!
//! A daemon starts the container, so it is neither a child of `run` nor has its variables:
//!
//! | rule | otherwise |
//! |---|---|
//! | `run` can find the container ([`ContainerSource`]) | it survives a stop, and the next job starts beside it |
//! | the engine does not restart it | it returns after the release |
//! | it gets the GPUs of the grant, or all GPUs and the variable that hides the others | it computes on GPU 0, whoever holds that |
//!
//! Only the options of `run` and `create` show the GPUs. With other subcommands, such as `start` or
//! `compose up`, only the first rule is checked.

use std::ffi::OsString;

use itertools::Itertools as _;

use crate::container::ContainerSource;
use crate::engine_calls::{self, Call, Flag};
use crate::shell::Word;
use crate::spec::JobSpec;

/// The names by which an engine passes the GPUs of one vendor to a container.
#[derive(PartialEq)]
struct Vendor {
    /// The name of its `--runtime`, and the start of its device names, as in `nvidia.com/gpu=0`.
    name: &'static str,
    /// The variable that selects the devices which this runtime passes on.
    selector: &'static str,
    /// The variable that hides GPUs from the programs in the container.
    mask: &'static str,
    /// The options that pass all GPUs on.
    all: &'static str,
}

const NVIDIA: Vendor = Vendor {
    name: "nvidia",
    selector: "NVIDIA_VISIBLE_DEVICES",
    mask: "CUDA_VISIBLE_DEVICES",
    all: "--gpus all",
};
const AMD: Vendor = Vendor {
    name: "amd",
    selector: "AMD_VISIBLE_DEVICES",
    mask: "ROCR_VISIBLE_DEVICES",
    all: "--device /dev/kfd --device /dev/dri",
};

/// The GPUs that an option names.
#[derive(Clone, Copy, PartialEq)]
enum Gpus {
    Granted,
    All,
    /// A number or a list, which does not depend on the grant.
    Fixed,
}

impl JobSpec {
    /// Checks the containers that the command starts.
    pub(crate) fn check_containers(&self) -> Result<(), String> {
        let calls = engine_calls::in_command(self.command.iter().map(OsString::as_os_str));
        check(self, &calls)
    }

    /// Checks the containers that the script of `submit --script` starts, if a shell runs it.
    pub fn check_script(&self, interpreter: &[OsString], script: &[u8]) -> Result<(), String> {
        check(self, &engine_calls::in_script(interpreter, script))
    }
}

fn check(job: &JobSpec, calls: &[Call]) -> Result<(), String> {
    let created = calls.iter().filter(|call| call.creates()).count();
    for call in calls {
        let command = format!("`{} {}`", call.engine, call.subcommand);
        if !call.creates() {
            let is_named = !matches!(job.contained, None | Some(ContainerSource::Cidfile));
            let may_be_own = created > 0 && matches!(&*call.subcommand, "start" | "exec");
            if is_named || may_be_own {
                continue;
            }
            return Err(format!(
                "{command} starts programs that would outlive the job; write `{} run --rm \
                 --cidfile {{cidfile}} IMAGE`, or name their container with `--container NAME` or \
                 `--cgroup PATH` before the `--`",
                call.engine
            ));
        }
        // Without an image, the engine only prints its help or an error.
        if call.tail.is_empty() {
            continue;
        }

        let mut fix = Fix { job, call, faults: vec![], added: vec![], removed: vec![] };
        fix.make_findable();
        if created > 1 && !fix.faults.is_empty() {
            return Err(format!(
                "a job can watch only one container, and this one starts {created}; give each its \
                 own job with `{} run --cidfile {{cidfile}}`, or put all into one cgroup, and pass \
                 `--cgroup PATH` before the `--`",
                call.engine
            ));
        }
        fix.prevent_restarts();
        fix.hide_other_gpus();
        if !fix.faults.is_empty() {
            let faults = fix.faults.iter().unique().join(", and ");
            return Err(format!("the container of {command} {faults}; {}", fix.advice()));
        }
    }
    Ok(())
}

/// The changes that make a call of `run` or `create` safe.
struct Fix<'a> {
    job: &'a JobSpec,
    call: &'a Call,
    faults: Vec<&'static str>,
    added: Vec<String>,
    /// The positions of the options to remove.
    removed: Vec<usize>,
}

impl Fix<'_> {
    fn remove(&mut self, is_wrong: impl Fn(&Flag) -> bool) {
        self.removed.extend(self.call.options.iter().positions(is_wrong));
    }

    fn make_findable(&mut self) {
        let (option, value) = match &self.job.contained {
            Some(ContainerSource::Cgroup(_)) => return,
            Some(ContainerSource::Container(name)) => ("name", &**name),
            Some(ContainerSource::Cidfile) | None => ("cidfile", "{cidfile}"),
        };
        let is_in_file = self.call.context.is_in_file;
        let is_literal = option == "name" || !is_in_file;
        // The value of a shell's variable is unknown, but the user has named the container.
        let is_right = |given: &str| (is_literal && given == value) || given.contains('$');
        if self.job.contained.is_some() && self.call.value(option).is_some_and(is_right) {
            return;
        }

        self.faults.push("would outlive the job");
        self.remove(|flag| flag.name == option);
        self.added.push(match option {
            "cidfile" if is_in_file => "--cidfile \"$1\"".into(),
            _ => format!("--{option} {}", Word::quoted(value).source),
        });
    }

    fn prevent_restarts(&mut self) {
        if self.call.value("restart").is_some_and(|policy| !matches!(policy, "no" | "never")) {
            self.faults.push("would restart after the end of the job");
            self.remove(|flag| flag.name == "restart");
        }
    }

    fn hide_other_gpus(&mut self) {
        let Fix { job, call, .. } = *self;
        let has_gpus = job.grant.claim.gpus.is_some();
        if job.all_gpus_visible && !has_gpus {
            return;
        }

        // A privileged container has the devices of every vendor. A user who passes one mask has
        // shown which vendor the machine has.
        let has_no_mask = !has_mask(call, &NVIDIA) && !has_mask(call, &AMD);
        for vendor in [&NVIDIA, &AMD] {
            let gpus_of = |flag: &Flag| gpus_of(flag, vendor, call.context.has_variables);
            let names = |gpus| call.options.iter().any(|flag| gpus_of(flag) == Some(gpus));
            let runtime = call.value("runtime").unwrap_or_default();
            let has_all = names(Gpus::All)
                || (runtime.contains(vendor.name) && !names(Gpus::Granted))
                || (call.has_switch("privileged") && has_no_mask);
            let is_hidden = !has_all || has_mask(call, vendor);
            if is_hidden && !names(Gpus::Fixed) {
                continue;
            }

            self.faults.push(if has_gpus {
                "could use the GPUs of other jobs"
            } else {
                "could use GPUs although the job requests none with --gpus"
            });
            if names(Gpus::Fixed) {
                self.remove(|flag| gpus_of(flag).is_some());
                self.added.push(vendor.all.into());
            }
            if !has_mask(call, vendor) {
                let mask = vendor.mask;
                self.remove(|flag| variable(flag).is_some_and(|(name, _)| name == mask));
                self.added.push(match (call.context.has_variables, has_gpus) {
                    (true, _) => format!("-e {mask}"),
                    (false, false) => format!("-e {mask}="),
                    (false, true) if call.context.is_in_file => format!("-e {mask}=\"${mask}\""),
                    // The indexes of `{gpus}` count in the order of the bus.
                    (false, true) if *vendor == NVIDIA => {
                        format!("-e {mask}={{gpus}} -e CUDA_DEVICE_ORDER=PCI_BUS_ID")
                    }
                    (false, true) => format!("-e {mask}={{gpus}}"),
                });
            }
        }
    }

    /// The corrected call, on a line of its own.
    fn advice(&self) -> String {
        let Call { head, options, tail, .. } = self.call;
        let kept = options.iter().enumerate().filter(|(at, _)| !self.removed.contains(at));
        let after = kept.flat_map(|(_, flag)| &flag.words).chain(tail).map(|word| &word.source);
        let line = head.iter().map(|word| &word.source).chain(&self.added).chain(after).join(" ");

        if self.call.context.is_in_file && self.job.contained.is_none() {
            format!("pass {{cidfile}} as the script's first argument, and write there:\n  {line}")
        } else {
            format!("write:\n  {line}")
        }
    }
}

/// The variable that an option sets. Without a value, the engine copies its own.
fn variable(flag: &Flag) -> Option<(&str, Option<&str>)> {
    matches!(&*flag.name, "e" | "env").then(|| match flag.value.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (&*flag.value, None),
    })
}

/// Whether the container gets the variable that hides the other GPUs of this vendor.
fn has_mask(call: &Call, vendor: &Vendor) -> bool {
    match call.options.iter().filter_map(variable).rfind(|(name, _)| *name == vendor.mask) {
        Some((_, Some(value))) => gpus_in(value) == Gpus::Granted,
        Some((_, None)) => call.context.has_variables,
        None => call.context.has_variables && call.has_switch("env-host"),
    }
}

/// The GPUs of this vendor that an option passes to the container.
fn gpus_of(flag: &Flag, vendor: &Vendor, has_variables: bool) -> Option<Gpus> {
    if let Some((name, value)) = variable(flag) {
        let gpus = value.map(gpus_in).or(has_variables.then_some(Gpus::Granted));
        return gpus.filter(|_| name == vendor.selector);
    }

    let value = &*flag.value;
    match &*flag.name {
        "gpus" if *vendor == NVIDIA => Some(gpus_of_request(value)),
        "device" if value.starts_with("/dev/kfd") => (*vendor == AMD).then_some(Gpus::All),
        "device" if value.starts_with("/dev/nvidia") => {
            let is_gpu = value["/dev/nvidia".len()..].starts_with(|c: char| c.is_ascii_digit());
            (*vendor == NVIDIA && is_gpu).then_some(Gpus::Fixed)
        }
        "device" => value.strip_prefix(vendor.name)?.strip_prefix(".com/gpu=").map(gpus_in),
        _ => None,
    }
}

/// Parses the value of `--gpus`, such as `2`, `all,capabilities=utility` or `"device=0,1"`.
fn gpus_of_request(request: &str) -> Gpus {
    let request = request.replace('"', "");
    let Some((_, devices)) = request.split_once("device=") else {
        let is_all = |field| matches!(field, "all" | "count=all" | "-1" | "count=-1");
        return if request.split(',').any(is_all) { Gpus::All } else { Gpus::Fixed };
    };
    gpus_in(&devices.split(',').take_while(|field| !field.contains('=')).join(","))
}

/// Parses a list of GPUs. An empty one is a part of every grant.
fn gpus_in(list: &str) -> Gpus {
    let variable = list.strip_prefix('$').map(|name| name.trim_matches(['{', '}']));
    let is_ours = |name: &str| [NVIDIA, AMD].iter().any(|v| name == v.mask || name == v.selector);
    match list {
        "all" => Gpus::All,
        "{gpus}" | "" | "none" | "void" => Gpus::Granted,
        _ if variable.is_some_and(is_ours) => Gpus::Granted,
        _ => Gpus::Fixed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{names_cidfile, shell};

    /// A job with a GPU. `CID` stands for `--cidfile {cidfile}`.
    fn job(line: &str) -> JobSpec {
        let words = shell::split(&line.replace("CID", "--cidfile {cidfile}")).concat();
        let command = words.into_iter().map(|word| OsString::from(word.text)).collect_vec();
        let contained = names_cidfile(&command).then_some(ContainerSource::Cidfile);
        let mut job = JobSpec { command, contained, ..Default::default() };
        job.grant.claim.gpus = Some(Default::default());
        job
    }

    fn advised(checked: Result<(), String>) -> String {
        let error = checked.unwrap_err();
        let (_, line) = error.split_once(":\n  ").expect(&error);
        line.replace("--cidfile {cidfile}", "CID").replace("_VISIBLE_DEVICES", "_")
    }

    fn spelled_out(line: &str) -> String {
        ["CUDA", "NVIDIA", "ROCR", "HIP", "AMD"].iter().fold(line.into(), |line: String, vendor| {
            let long = |end| format!("{vendor}_VISIBLE_DEVICES{end}");
            [' ', '=']
                .into_iter()
                .fold(line, |line, end| line.replace(&format!("{vendor}_{end}"), &long(end)))
        })
    }

    #[test]
    fn safe_commands_pass() {
        for line in [
            "docker run --rm CID -p {port}:80 nginx",
            "docker run CID --gpus all -e CUDA_ image",
            r#"sudo docker run CID --gpus '"device={gpus}"' -e CUDA_=0 image"#,
            "docker run CID --device /dev/kfd --device /dev/dri -e ROCR_ -e HIP_ image",
            "docker run CID --runtime amd -e AMD_ image",
            "sudo -E docker run -dit --cidfile={cidfile} --privileged --gpus=all --env=CUDA_ image",
            "podman run CID --device nvidia.com/gpu=all --env-host image",
            "docker run CID --restart no image train --gpus 2 --privileged",
            "sh -c 'docker pull image && sudo docker run CID --gpus device=$NVIDIA_ image'",
            "sh -c 'docker start -a $(docker create --cidfile $1 image)' sh {cidfile}",
            "docker build -t run .",
            "docker compose -f up build",
            "docker run --help",
            "python tool.py docker run image",
            "sh -c 'echo docker run image # ; docker run image'",
            "timeout 5 ssh host docker run image",
        ] {
            assert_eq!(job(&spelled_out(line)).check_containers(), Ok(()), "{line}");
        }
    }

    #[test]
    fn refusal_has_a_line_that_passes() {
        let mask = "-e CUDA_={gpus} -e CUDA_DEVICE_ORDER=PCI_BUS_ID";
        for (line, expected) in [
            ("docker run -d image 'a b'", "docker run CID -d image 'a b'"),
            ("/bin/podman container run i", "/bin/podman container run CID i"),
            ("nerdctl -n a --debug run i", "nerdctl -n a --debug run CID i"),
            ("sudo -u docker env A=b docker run i", "sudo -u docker env A=b docker run CID i"),
            ("docker run --cidfile /tmp/id i", "docker run CID i"),
            ("docker run i {cidfile}", "docker run CID i {cidfile}"),
            ("docker run CID --restart=always i", "docker run CID i"),
            ("bash -ec 'cd /; A=b exec docker run i'", "A=b exec docker run CID i"),
            ("sh -c 'id=\"$(docker run -d i)\"'", "docker run CID -d i"),
            ("sg docker -c 'docker run i'", "docker run CID i"),
            ("docker run -it --gpus all i", "docker run CID -e CUDA_ -it --gpus all i"),
            ("docker run --gpus 1 i", "docker run CID --gpus all -e CUDA_ i"),
            ("docker run --gpus device=0 -e CUDA_ i", "docker run CID --gpus all -e CUDA_ i"),
            ("docker run --gpus all -e CUDA_=0 i", "docker run CID -e CUDA_ --gpus all i"),
            ("docker run --gpus all i -e CUDA_=", "docker run CID -e CUDA_ --gpus all i -e CUDA_="),
            ("docker run --runtime=nvidia i", "docker run CID -e CUDA_ --runtime=nvidia i"),
            ("docker run -eNVIDIA_=all i", "docker run CID -e CUDA_ -eNVIDIA_=all i"),
            ("podman run --device nvidia.com/gpu=0 i", "podman run CID --gpus all -e CUDA_ i"),
            ("docker run --device=/dev/nvidia0 i", "docker run CID --gpus all -e CUDA_ i"),
            ("docker run --device /dev/kfd i", "docker run CID -e ROCR_ --device /dev/kfd i"),
            ("docker run --privileged i", "docker run CID -e CUDA_ -e ROCR_ --privileged i"),
            (
                "sh -c 'docker run -v $(pwd):/w $FLAGS --gpus all $IMAGE'",
                "docker run CID -e CUDA_ -v $(pwd):/w $FLAGS --gpus all $IMAGE",
            ),
            (
                "sudo docker run --gpus all -e CUDA_ i",
                &format!("sudo docker run CID {mask} --gpus all i"),
            ),
            (
                "env -i docker run --gpus all -e CUDA_ i",
                &format!("env -i docker run CID {mask} --gpus all i"),
            ),
        ] {
            assert_eq!(advised(job(&spelled_out(line)).check_containers()), expected, "{line}");
            let mut corrected = job("sh -c {cidfile}");
            corrected.command[2] =
                spelled_out(expected).replace("CID", "--cidfile {cidfile}").into();
            assert_eq!(corrected.check_containers(), Ok(()), "{expected}");
        }
    }

    #[test]
    fn other_starts_need_the_name_of_a_container_or_a_cgroup() {
        for line in [
            "docker compose -f a.yaml up -d",
            "docker-compose run web",
            "docker start -a web",
            "docker container exec web train",
            "podman kube play a.yaml",
            "sh -c 'docker run --name web a & docker run --name web b'",
        ] {
            let mut job = job(line);
            assert!(job.check_containers().unwrap_err().contains("--cgroup PATH"), "{line}");
            job.contained = Some(ContainerSource::Container("web".into()));
            assert_eq!(job.check_containers(), Ok(()), "{line}");
        }

        let contained = Some(ContainerSource::Container("web".into()));
        let misnamed = JobSpec { contained, ..job("docker run --name db i") };
        assert_eq!(advised(misnamed.check_containers()), "docker run --name web i");
    }

    #[test]
    fn job_without_gpus_gets_none_unless_it_asks_to_see_all() {
        let mut job = job("sudo docker run CID --gpus all i");
        job.grant.claim.gpus = None;
        assert_eq!(advised(job.check_containers()), "sudo docker run -e CUDA_= CID --gpus all i");
        job.all_gpus_visible = true;
        assert_eq!(job.check_containers(), Ok(()));
    }

    #[test]
    fn shell_script_of_a_command_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (first_line, launcher, is_refused) in [
            ("#!/bin/sh -e", "", true),
            ("#!/usr/bin/env bash", "nice -n 5", true),
            ("cd /", "bash -e", true),
            ("#!/bin/sh", "cat", false),
            ("#!/usr/bin/python3", "", false),
        ] {
            let path = file.path().display();
            std::fs::write(&file, format!("{first_line}\n{path}\ndocker run i\n")).unwrap();
            let checked = job(&format!("{launcher} {path}")).check_containers();
            assert_eq!(checked.is_err(), is_refused, "{launcher} {first_line}");
        }
    }

    #[test]
    fn script_gets_its_cidfile_as_an_argument() {
        let bash = ["/usr/bin/env".into(), "bash".into()];
        let script = b"#!/usr/bin/env bash\ndocker run \\\n  --cidfile {cidfile} i\n";
        let corrected = advised(job("job.sh").check_script(&bash, script));
        assert_eq!(corrected, "docker run --cidfile \"$1\" i");
        assert_eq!(job("job.sh {cidfile}").check_script(&bash, corrected.as_bytes()), Ok(()));
        assert_eq!(job("job.py").check_script(&["python3".into()], script), Ok(()));
    }
}
