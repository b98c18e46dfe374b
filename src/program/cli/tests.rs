//! Tests of the command line: parsing, help texts, exit codes, error texts and JSON.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt as _;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use futures::future::join;
use itertools::Itertools as _;
use portwarden_client::{ClientError, Refused, read_token};
use portwarden_daemon::client_config::ClientConfig;
use portwarden_grpc::testing::TestNode;
use portwarden_identity::{Principal, Role, Scope};
use portwarden_listener::tls::{ClientTls, ServerTls, TlsFiles};
use portwarden_proto::{DOMAIN, Reason, v1};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::error::{self, repeat_with, to_json, usage};
use crate::globals::{DEFAULT_TIMEOUT, Globals};
use crate::layout::Kind::Fixed;
use crate::layout::Table;
use crate::output::Format;
use crate::{Cli, config_file, groups, help, output};

/// Parses a command line. The command then ignores the `client.toml` of this machine.
fn parse(line: &str) -> Result<Cli, clap::Error> {
    let begin = ["portwarden", "--client-config", "/dev/null"];
    Cli::try_parse_from(begin.into_iter().chain(line.split_whitespace()))
}

/// Returns the exit code of an error, and its text without `--verbose`.
fn describe(error: &anyhow::Error) -> (u8, String) {
    (error::exit_code(error), error::describe(error, false))
}

/// Returns the program with the flags and inner commands of all subcommands, which clap otherwise
/// builds on demand.
fn whole_program() -> clap::Command {
    let mut program = Cli::command().disable_help_subcommand(true);
    program.build();
    program
}

#[test]
fn clap_accepts_the_command_definition() {
    Cli::command().debug_assert();
}

#[test]
fn flags_are_built_on_demand_and_keep_the_description_of_their_command() {
    let whole = whole_program();
    for deferred in Cli::command().get_subcommands() {
        let name = deferred.get_name();
        assert_eq!(deferred.get_arguments().count(), 0, "{name}");
        let built = whole.find_subcommand(name).unwrap();
        assert_eq!(built.get_about(), deferred.get_about(), "a struct of flags has a doc comment");
    }
}

#[test]
fn global_flags_work_before_and_after_the_subcommand() {
    for line in [
        "--endpoints a:1,b:2 -o json --timeout 3s worker list",
        "worker list --endpoints a:1,b:2 -o json --timeout 3s",
        "--endpoints a:1,b:2 worker -o json list --timeout 3s",
    ] {
        let globals = parse(line).unwrap().globals;
        assert_eq!(globals.endpoints, ["a:1", "b:2"], "{line}");
        assert_eq!(globals.output, Format::Json, "{line}");
        assert_eq!(globals.timeout().as_secs(), 3, "{line}");
    }
    let globals = parse("status").unwrap().globals;
    assert_eq!(globals.timeout().as_secs(), 10);
    assert_eq!(globals.output, Format::Table);
}

#[test]
fn documented_command_lines_parse() {
    for line in [
        "history --worker w --port 40052 --at 2020-01-01T03:00",
        "history --gpu 2 --since 12h --until 1h --owner alice --sum program -o csv",
        "allocate a --worker w --ports 2",
        "allocate a --worker w --port 40001 --port http=40002 --contiguous 4 --range ray",
        "allocate a --ports 1 --bound --confirm-within 9s",
        "adopt a --pid 7 --gpu 0,1",
        "stop a --wait 0s",
        "submit -- prepare",
        "run --cpus 8 --memory 32GiB -- prepare",
        "allocate a --cpus 2",
        "quota set alice --cpus 16 --memory 64GiB",
        "submit a --gpus 1 --array 1-9%2 --max-fails 3 --after b,c --requeue --anywhere -- train \
         {i}",
        "submit --gpus 1 --time 4:00:00 --continue 1000 --script -",
        "run --gpus 1 --wait 365d --timeout 365d --lease-ttl 1d --stop-delay 1d -- train",
        "gpus --all --watch",
        "resolve --wait a --port http",
        "resolve --selector k=v --template t --to f -- nginx -s reload",
        "run --ports 1 --stop-delay 2s -- serve",
        "run --ports 1 --ready /health --unhealthy-after 0s -- serve",
        "run web --grant 7 --ready /health --stop-delay 2s -- serve {port}",
        "allocate web --ports 1 --handover",
        "run --nodes 2 --gpus 4 -- torchrun train.py",
        "run --gpus 1 --wait 10m --priority -5 --preemptible --requeue -- train",
        "allocate -f gang.yaml --wait 1h --priority 10",
        "quota set alice --gpus 4 --ports 100 --gpu-memory 80GiB --max-priority -1",
        "quota set --default --max-waiting 100",
        "allocate a --selector zone=a --policy spread --gpus 2 --gpu-memory 8GiB --bound",
        "allocate a --worker w --gpu 0 --gpu 3 --uid u --label k=v --label l=",
        "allocate a.1 --slot a --ensure --ports 1",
        "allocate a.1 --slot a --ports 1 --wait 1h",
        "allocate -f gang.yaml",
        "--only-endpoints --endpoints a:1 list --stale",
        "allocate -f - --uid u",
        "allocate a --worker w --ports 1 --lease 7 --confirm-within 60s --dry-run",
        "explain a --selector k=v --gpus 1 --gpu-memory 8GiB --stale",
        "explain -f gang.yaml",
        "confirm a --token 7 --version 8",
        "confirm a --token 7 --lease 9 --pid 42 --start-ticks 7 --boot-id b",
        "confirm a --token 7 --cgroup /system.slice/a.service",
        "confirm a --token 7 --container 0123456789ab",
        "attach a --token 7 --version 8 --lease 9",
        "attach a --token 7 --detach",
        "attach a --token 7 --lease 9 --take-over",
        "watch --from-revision 7 --worker w --selector k=v --prefix a",
        "lease grant --ttl 30s",
        "lease get 7",
        "lease keep-alive 7 8 --once",
        "lease revoke 7",
        "lease list",
        "worker drain w --wait",
        "worker drain w --evict --reason driver",
        "worker drain w --evict --force --reason driver",
        "services llm --wait v2 --owner ci",
        "services llm --wait v2 --count 4 --old-claim 0123456789abcdef",
        "release a --force --yes",
        "jobs a --retry --time 1h --priority -1",
        "logs a --tail 5",
        "worker remove w --force --yes --reason scrapped",
        "release a --token 7",
        "release --selector k=v --worker w --phase LINGERING --prefix a --port 40001 --dry-run",
        "release --selector k=v --yes",
        "list --port 40001 -o wide",
        "release a --force --reason scrapped",
        "report-conflict a --token 7 --port 40001",
        "get a",
        "list --worker w --selector k=v --phase BOUND --prefix qwen- --stale --min-revision 9",
        "worker register w --address 10.0.0.1 --range service=40000-40063 --reserve 40010 \
         --reserve 40020-40022 --gpu memory=24GiB,model=RTX4090,uuid=U --label k=v",
        "worker apply -f workers.yaml",
        "worker apply w --label k=v",
        "allocate a --worker w --gpus 1",
        "allocate a --worker w --gpus 1 --gpu-memory 8589934592",
        "allocate a --worker w --gpus 1 --gpu-memory 8B",
        "worker apply w --no-labels --no-gpus --reserve 40010",
        "worker quarantine w --port 40001 --port 40003-40004 --reason stray",
        "worker lift w --port 40001",
        "worker quarantine w --gpu 1 --gpu 2 --reason hot",
        "worker lift w --gpu 1,2",
        "worker apply w --gpu-link NV12=0,2 --gpu-link PHB=0-3,6",
        "run a --gpus 2 --gpu-model A100,H100 --gpu-min-memory 40GiB --gpu-linked -- train",
        "allocate a --worker w --gpus 1 --policy spread",
        "agent --worker w --no-gpus --nvidia-library /run/opengl-driver/lib/libnvidia-ml.so.1",
        "worker cordon w",
        "worker uncordon w",
        "worker remove w",
        "member list",
        "status --check",
        "ui --port 0",
        "dev --sample --nodes 1",
        "certs init --dir c --days 36500 --force",
        "certs node n1 10.0.0.1 ::1 node_1.example.com. --dir c",
        "certs client gpu1 --role agent",
        "certs revoke gpu1",
        "member remove gpu1 --force",
        "join-token create --role worker",
        "token create a --role scheduler --names team-a- --worker w --ttl 36500d --file f",
        "token list",
        "token revoke a",
        "token bootstrap --data-dir d --ca c --file f",
        "list --ca c --token-file f",
        "list --ca c --cert c --key k --token-file f",
        "completion bash",
        "serve --id 1 --data-dir d --listen 127.0.0.1:7601 --listen-peer 127.0.0.1:7701 \
         --listen-http 127.0.0.1:7801 --initial-cluster 1=a:1,2=b:2,3=c:3 --insecure \
         --log-level debug --log-format json --advertise a:1 --advertise-peer a:2",
        "serve --data-dir d --join a:1,b:1,c:1 --expect 3",
        "up",
        "up --data-dir d --log-level info",
        "recover",
        "up --install --restore f --replace --backup-dir b --backup-every 10m",
        "up --address 10.0.0.2 --worker gpu2 --join 10.0.0.1 --join-token-file f",
        "join-token create --ttl 10m --file f",
        "up --enforce --install",
        "agent --worker w --enforce=gpus",
        "unenforce",
        "down --data-dir d",
        "run -v --gpus 1 -- python train.py",
        "run a --gpus 1 --ports 1 -- vllm serve m --port {port}",
        "dev --nodes 3 --data-dir d",
        "demo --replicas 10 --schedulers 4 -o json",
        "bench --clients 64 --seconds 10 --hot",
        "bench --workers 4",
    ] {
        if let Err(error) = parse(line) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn options_come_from_flags_then_client_toml_then_defaults() {
    let of = |line: &str, config: &str| {
        let config = toml::from_str::<ClientConfig>(config).unwrap();
        parse(&format!("{line} list")).unwrap().globals.or(config)
    };
    assert_eq!(of("", "").endpoints, ["127.0.0.1:7601"]);
    let config = "endpoints = [\"f:1\"]\nca = \"f.ca\"\ncert = \"f.crt\"\nkey = \"f.key\"";
    let file = of("", config);
    assert_eq!(file.endpoints, ["f:1"]);
    assert_eq!(file.cert, Some("f.crt".into()));
    let flags = of("--endpoints a:1 --ca a.ca", config);
    assert_eq!((&flags.endpoints[..], flags.ca), (&["a:1".to_string()][..], Some("a.ca".into())));
    assert_eq!(flags.key, Some("f.key".into()));
    // The certificate in the file is not used beside an access token.
    let token = of("--token-file t", config);
    assert_eq!((token.ca, token.cert, token.key), (Some("f.ca".into()), None, None));

    // The socket needs no credentials. The others in the file are for callers that name a node.
    let config = format!("socket = \"/s\"\n{config}");
    for line in ["", "--token-file t", "--endpoints unix:/s"] {
        let local = of(line, &config);
        assert_eq!(local.endpoints, ["unix:/s"], "{line}");
        assert_eq!((local.ca, local.cert), (None, None), "{line}");
    }
    assert_eq!(of("--endpoints a:1", &config).cert, Some("f.crt".into()));
    assert_eq!(of("--cert a.crt --key a.key", &config).endpoints, ["f:1"]);
}

/// The tests of the Python client read the same cases.
#[test]
fn client_toml_is_accepted_or_refused_as_by_the_libraries() {
    let path =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/clients/client_toml_cases.json");
    let shared: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let secret = shared["secret"].as_str().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("client.toml");

    for case in shared["cases"].as_array().unwrap() {
        std::fs::write(&file, case["text"].as_str().unwrap()).unwrap();
        let loaded = ClientConfig::load(Some(&file)).map_err(|error| error.to_string());
        if let Some(refusal) = case["refusal"].as_str() {
            let error = loaded.expect_err(&case.to_string());
            assert!(error.contains(refusal) && !error.contains(secret), "{case}: {error}");
            continue;
        }

        let mut expected: ClientConfig = serde_json::from_value(case["settings"].clone()).unwrap();
        let ClientConfig { socket, ca, cert, key, token_file, .. } = &mut expected;
        for path in [socket, ca, cert, key, token_file].into_iter().flatten() {
            *path = dir.path().join(&*path);
        }
        assert_eq!(loaded, Ok(expected), "{case}");
    }
}

#[test]
fn endless_file_of_settings_is_refused_at_its_limit() {
    let given = Cli::command().get_matches_from(["portwarden", "serve", "--config", "/dev/zero"]);
    for error in [
        config_file::arguments(&mut Cli::command(), &given).unwrap_err(),
        ClientConfig::load(Some("/dev/zero".as_ref())).unwrap_err(),
    ] {
        assert!(error.to_string().ends_with("larger than the limit of 1048576 bytes"), "{error}");
    }
}

/// Returns the arguments that a `--config` file with this text adds to a command line, or the
/// error.
fn from_config_file(line: &str, text: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("settings.toml");
    std::fs::write(&file, text).unwrap();
    let line = format!("portwarden {line} --config {}", file.display());
    let given = Cli::command().try_get_matches_from(line.split_whitespace()).unwrap();
    let added = config_file::arguments(&mut Cli::command(), &given).map_err(|e| e.to_string())?;
    crate::parse_command_line(line.split_whitespace().map(Into::into).collect()).unwrap();
    Ok(added.join(" "))
}

#[test]
fn flags_override_the_config_file() {
    let ranges = "range = [\"a=1-9\", \"b=10-19\"]\nworker = \"w\"";
    for (line, text, added) in [
        ("serve", "id = 7\ninsecure = false\nca = \"f\"", "--ca=f --id=7"),
        ("serve", "join = \"a:1,b:1\"\nexpect = 2", "--expect=2 --join=a:1,b:1"),
        ("up --join a", "address = \"b\"\nquarantine = \"1m\"", "--address=b --quarantine=1m"),
        ("dev", "\u{feff}\r\n\r\nnodes = 1\r\n", "--nodes=1"),
        ("dev", "nodes = 1\nquarantine = \"1m\"", "--nodes=1 --quarantine=1m"),
        ("--ca g serve --id 1", "id = 7\nca = \"f\"\nlow-space = \"8MiB\"", "--low-space=8MiB"),
        ("agent", ranges, "--range=a=1-9 --range=b=10-19 --worker=w"),
        ("agent --range c=20-29", ranges, "--worker=w"),
        ("agent", "no-gpus = true\ntake-over = false\nlabel = []", "--no-gpus"),
        ("agent --no-gpus", "gpu = [\"memory=8GiB\"]", ""),
        ("agent --gpu memory=8GiB", "no-gpus = true", ""),
    ] {
        assert_eq!(from_config_file(line, text).as_deref(), Ok(added), "{line}: {text}");
    }
}

#[test]
fn config_file_errors_name_the_file_the_key_the_value_and_the_limit() {
    for (line, text, says) in [
        ("serve", "id = 1\nidd = 7", "line 2: idd: unknown key; the keys are advertise, "),
        ("serve", "config = \"x\"", "config: unknown key"),
        ("up", "install = true", "install: unknown key; the keys are address, allow-origin, "),
        ("up", "quarantine = \"1ms\"", "quarantine: invalid value \"1ms\": must be 1s to 24h"),
        ("serve", "id = ", "TOML parse error at line 1"),
        ("serve", "id = \"x\"", "id: invalid value \"x\": invalid digit"),
        ("serve", "id = [1, 2]", "id: [1, 2] must be a string or an integer"),
        ("serve", "data-dir = true", "data-dir: true must be a string"),
        ("serve", "insecure = \"no\"", "insecure: \"no\" must be true or false"),
        ("serve", "log-format = \"xml\"", "\"xml\": must be one of text, json"),
        ("agent", "range = [\"a=9-1\"]", "range: invalid value \"a=9-1\": must be ascending"),
        ("agent --interval 1s", "interval = \"1ms\"", "\"1ms\": must be 1s to 24h"),
        ("agent", "gpu = [\"memory=17TiB\"]", "16 TiB"),
        ("agent", "label = [\"k\"]", "key=value"),
        (
            "agent",
            "gpu = [\"memory=1GiB\"]\nno-gpus = true",
            "no-gpus: cannot be combined with gpu",
        ),
    ] {
        let error = from_config_file(line, text).unwrap_err();
        assert!(error.contains("settings.toml: ") && error.contains(says), "{text}: {error}");
    }
}

#[test]
fn up_and_dev_take_every_setting_of_serve_or_refuse_it() {
    let program = whole_program();
    let flags = |name| program.find_subcommand(name).unwrap().get_arguments();
    for name in ["up", "dev"] {
        let mut refused = Vec::new();
        for of_serve in flags("serve") {
            let own = flags(name).find(|flag| flag.get_id() == of_serve.get_id()).unwrap();
            assert_eq!(own.get_env(), of_serve.get_env(), "{name} {own}");
            if own.is_hide_set() {
                refused.extend(own.get_long());
            }
        }
        refused.retain(|flag| *flag != "join" || name != "dev");
        let expected = "id initial-cluster expect ignore-other-clusters advertise advertise-peer \
                        insecure bootstrap-token-file";
        assert_eq!(refused.join(" "), expected, "{name}");
    }
}

#[tokio::test]
async fn broken_client_toml_stops_only_commands_that_need_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("client.toml");
    std::fs::write(&file, "endpoint = []").unwrap();
    let run = async |line: &str| {
        let line = format!("--client-config {} {line}", file.display());
        let cli = Cli::try_parse_from(std::iter::once("portwarden").chain(line.split_whitespace()));
        crate::run(cli.unwrap()).await
    };
    assert_eq!(run("list").await, 2);
    assert_eq!(run("run a --ports 1 -- true").await, 2);
    assert_eq!(run(&format!("certs init --dir {}", dir.path().display())).await, 0);
    assert_eq!(run(&format!("down --data-dir {}", dir.path().display())).await, 3);
}

/// Without `--timeout`, a command does not wait for a node that nobody has started.
#[tokio::test]
async fn unreachable_endpoints_end_a_command_at_once() {
    // The resolver rejects this name locally, without a request to a name server.
    let too_long = format!("{}:7601", "a".repeat(64));
    for (endpoints, says) in [
        ("127.0.0.1:1,127.0.0.2:1", "connection refused"),
        (too_long.as_str(), "the name cannot be resolved"),
    ] {
        let client = parse(&format!("--endpoints {endpoints} list")).unwrap().globals.client();
        let client = client.unwrap();
        let began = Instant::now();
        let listed = client.list(v1::ListRequest::default()).await.map(drop);
        let watched = client.watch(v1::WatchRequest::default()).next().await.map(drop);
        assert!(began.elapsed() < DEFAULT_TIMEOUT, "{:?}", began.elapsed());
        for result in [listed, watched] {
            let (code, text) = describe(&result.unwrap_err().into());
            assert_eq!(code, 6, "{text}");
            assert!(text.contains(says) && text.contains("portwarden up"), "{text}");
        }
    }
}

#[test]
fn endpoints_of_this_host_are_recognized() {
    for (endpoints, is_local) in [
        ("127.0.0.1:7601", true),
        ("http://localhost:7601", true),
        ("10.0.0.1:7601, [::1]:7601", true),
        ("127.0.0.11:7601,localhost.example:7601", false),
    ] {
        let given = endpoints.split(',').map(String::from).collect();
        let globals = Globals { endpoints: given, ..parse("list").unwrap().globals };
        assert_eq!(globals.has_local_endpoint(), is_local, "{endpoints}");
    }
}

/// Splits the arguments of `portwarden` in a line as a shell does. Supports single quotes, and
/// stops at a comment, a redirection or the end of a substitution.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quoted) = (Vec::new(), String::new(), false);
    let (_, args) = line.split_once("portwarden ").unwrap_or_default();
    for c in args.chars() {
        match c {
            '\'' => quoted = !quoted,
            '#' if !quoted && word.is_empty() => break,
            '>' | ')' if !quoted => break,
            ' ' if !quoted => words.push(std::mem::take(&mut word)),
            c => word.push(c),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

#[test]
fn help_examples_parse_and_fit_into_80_columns() {
    fn examples(command: &clap::Command, found: &mut Vec<String>) {
        let help = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
        let help = help.replace("\\\n", " ");
        let is_one = |line: &&str| {
            ["  portwarden ", "  source "].iter().any(|begins| line.starts_with(begins))
        };
        found.extend(help.lines().filter(is_one).map(String::from));
        command.get_subcommands().for_each(|inner| examples(inner, found));
    }
    // A terminal with 80 columns must not wrap an example, because a wrapped line cannot be copied
    // as one command.
    fn widest(command: &clap::Command) -> Option<String> {
        let help = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
        let own = help.lines().filter(|line| line.starts_with("  ")).map(String::from);
        let inner = command.get_subcommands().filter_map(widest);
        own.chain(inner).max_by_key(|line| line.chars().count())
    }
    let widest = widest(&whole_program()).unwrap();
    assert!(widest.chars().count() <= 80, "{widest}");
    let mut found = Vec::new();
    examples(&whole_program(), &mut found);
    assert!(found.len() > 70, "{}", found.len());
    for line in found {
        if let Err(error) = Cli::try_parse_from([vec!["portwarden".into()], words(&line)].concat())
        {
            panic!("{line}: {error}");
        }
    }
}

/// Returns the path of each command, such as `worker list`. The path of the root is empty.
fn command_paths(command: &clap::Command) -> Vec<String> {
    let below = command.get_subcommands().flat_map(|inner| {
        command_paths(inner).into_iter().map(|path| format!("{} {path}", inner.get_name()))
    });
    below.chain([String::new()]).collect()
}

/// Returns a function that prints the help for a command line, on a terminal with 80 columns.
fn help_printer() -> impl FnMut(&str) -> String {
    let mut program = help::with_pages(Cli::command().term_width(80), &groups());
    move |line| {
        let words = ["portwarden"].into_iter().chain(line.split_whitespace());
        let error = program.try_get_matches_from_mut(words).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}");
        error.to_string()
    }
}

#[test]
fn short_help_of_every_command_fits_one_screen() {
    let mut help = help_printer();
    let pages = command_paths(&whole_program()).into_iter().map(|path| help(&format!("{path} -h")));
    let fits = |page: &String| {
        page.lines().count() <= 24 && page.lines().all(|line| line.chars().count() <= 80)
    };
    let too_large: Vec<_> = pages.filter(|page| !fits(page)).collect();
    assert!(too_large.is_empty(), "{}", too_large.join("\n"));
}

#[test]
fn long_help_of_every_command_has_all_its_flags() {
    let (mut help, program) = (help_printer(), whole_program());
    for path in command_paths(&program) {
        let page = help(&format!("{path} --help"));
        let words: Vec<_> = page.split([' ', ',', '[', '\n']).collect();
        let names = path.split_whitespace();
        let command = names.fold(&program, |parent, name| parent.find_subcommand(name).unwrap());
        let visible = command.get_arguments().filter(|flag| !flag.is_hide_set());
        for flag in visible.filter_map(clap::Arg::get_long) {
            assert!(words.contains(&&*format!("--{flag}")), "no --{flag} in\n{page}");
        }
    }
}

#[test]
fn help_of_jobs_begins_with_the_everyday_flags() {
    let mut help = help_printer();
    let page = help("submit --help");
    let order =
        ["--gpus <", "--script <FILE>  ", "--stop-delay <", "Queue:", "Servers:", "Tuning:"];
    assert!(order.map(|text| page.find(text).unwrap()).is_sorted(), "{page}");
    assert!(!page.contains("Advanced:"), "a flag is missing in run/sections.rs:\n{page}");

    assert!(help("run -h").contains("--nodes"));
    assert!(!help("jobs -h").contains("--internal") && !help("jobs --help").contains("--internal"));
}

#[test]
fn first_page_lists_every_command_in_its_group() {
    let (mut help, program) = (help_printer(), Cli::command());
    let (short, long) = (help("-h"), help("--help"));
    for command in program.get_subcommands() {
        let name = command.get_name();
        assert!(short.split([' ', ',', '\n']).any(|word| word == name), "{name}");
        assert!(long.contains(&format!("\n  {name} ")), "{name}");
    }
    let titles = ["For schedulers:\n  allocate ", "For operators:", "To try it out:", "For users:"];
    for page in [&short, &long] {
        assert!(titles.map(|title| page.find(title).unwrap()).is_sorted(), "{page}");
    }
    assert!(long.contains(crate::PURPOSE), "{long}");
    let (before_tls, _) = long.split_once("Global options for TLS:").unwrap();
    assert!(!short.contains("--cert") && !before_tls.contains("--cert"));
}

#[test]
fn first_token_of_each_help_page_names_its_kind() {
    let (mut help, mut unclear) = (help_printer(), Vec::new());
    for path in command_paths(&whole_program()) {
        for line in [format!("{path} -h"), format!("{path} --help")] {
            // These are the places where `token` is the name of a command.
            let commands = ["portwarden token", "\n  token  ", "join-token, token,"];
            let page = commands.iter().fold(help(&line), |page, name| page.replace(name, " "));
            let page = page.to_lowercase();
            let words: Vec<_> = page.split_whitespace().collect();
            let is_token = |word: &str| word.trim_end_matches(['s', ',', '.', ';', ':']) == "token";
            if let Some(pair) = words.windows(2).find(|pair| is_token(pair[1]))
                && !["fencing", "access", "join"].contains(&pair[0])
            {
                unclear.push(format!("{line}: {}", pair.join(" ")));
            }
        }
    }
    assert!(unclear.is_empty(), "{unclear:#?}");
}

#[test]
fn demo_suggests_valid_commands() {
    let lines = crate::trial::demo::NEXT_STEPS
        .lines()
        .filter_map(|line| line.strip_prefix("  portwarden "));
    let commands: Vec<_> = lines.map(|line| line.split('#').next().unwrap().trim()).collect();
    assert!(
        !commands.is_empty() && commands.iter().all(|line| parse(line).is_ok()),
        "{commands:?}"
    );
}

#[test]
fn usage_errors_name_the_flag_and_the_limit() {
    for (line, named) in [
        ("adopt a --pid 7 --gpu 256", "0..=255"),
        ("submit --gpus 1 --array 0-4000 -- train", "at most 4000"),
        ("submit --gpus 1 --continue 1001 -- train", "0..=1000"),
        ("submit --gpus 1", "<CMD>"),
        ("run --cpus 0 -- prepare", "65536"),
        ("submit --gpus 1 --max-fails 3 -- train", "--array"),
        ("history --limit 0", "0 is not in 1.."),
        ("allocate a --worker w --ports 0", "--ports"),
        ("allocate a --worker w --ports 1025", "1024"),
        ("allocate a --worker w --ports -1", "--ports"),
        ("allocate a --worker w --port 0", "1 to 65535"),
        ("allocate a --worker w --port 65536", "1 to 65535"),
        ("allocate a --worker w --port -1", "1 to 65535"),
        ("allocate a --worker w --gpus 1 --gpu-memory -1GiB", "16 TiB"),
        ("allocate a --worker w --gpus 1 --gpu-memory 17TiB", "16 TiB"),
        ("allocate a --worker w --gpus 1 --gpu-memory 8", "add a unit, such as 8GiB"),
        ("allocate a --worker w --gpus 1 --gpu-memory 99999999999999999999GiB", "16 TiB"),
        ("allocate a --worker w --gpus 1 --gpu 0", "--gpu"),
        ("allocate a --worker w --ports 1 --gpu-memory 1GiB", "--gpus"),
        ("allocate a --worker w --gpus 1 --range ray", "--ports"),
        ("allocate a --worker w --ports 1 --lease 0", "1.."),
        ("allocate a --worker w --ports 1 --lease -1", "--lease"),
        ("allocate a --worker w", "--ports"),
        ("allocate a --worker w --contiguous rpc=1025", "1024"),
        ("allocate a --worker w --selector k=v --ports 1", "--selector"),
        ("allocate a --ports 1 --ensure --wait 1m", "--ensure"),
        ("allocate a -f gang.yaml", "--file"),
        ("allocate -f gang.yaml --bound", "--bound"),
        ("allocate -a- --worker w --ports 1", "-a"),
        ("allocate a_ --worker w --ports 1", "253"),
        ("adopt a --pid 7", "--port"),
        ("gpus --all --worker w", "--worker"),
        ("resolve --port http", "NAME"),
        ("resolve a --template t", "--to"),
        ("resolve a -- reload", "--template"),
        ("stop a --selector k=v", "--selector"),
        ("allocate a --worker w --ports 1 --confirm-within 25h", "1s to 24h"),
        ("allocate -f gang.yaml --lease 7", "--lease"),
        ("explain a --worker w", "--ports"),
        ("confirm a --token 1 --pid 1 --cgroup x", "--cgroup"),
        ("confirm a --token 1 --boot-id b", "--pid"),
        ("confirm a --token -1", "--token"),
        ("confirm a --token 1 --lease 0", "1.."),
        ("attach a --token 1", "--lease"),
        ("attach a --token 1 --lease 0", "1.."),
        ("status --members", "--check"),
        ("attach a --token 1 --lease 1 --detach", "--detach"),
        ("attach a --token 1 --detach --take-over", "--take-over"),
        ("lease grant", "--ttl"),
        ("lease grant --ttl 500ms", "1s to 24h"),
        ("lease get 0", "1.."),
        ("worker remove w --reason x", "--force"),
        ("release a", "--token"),
        ("release a --token 1 --force", "--force"),
        ("release a --token 1 --reason x", "--reason"),
        ("release --selector k=v --reason x", "--reason"),
        ("release --yes", "NAME"),
        ("release a --selector k=v", "--selector"),
        ("release --selector k=v --force", "--force"),
        ("worker remove w --yes", "--force"),
        ("worker drain w --evict", "--reason"),
        ("worker drain w --force", "--evict"),
        ("services --wait v2", "<NAME>"),
        ("services llm --count 4", "--wait"),
        ("services llm --wait v2 --old-claim null", "16 digits"),
        ("jobs a --time 1h", "--retry"),
        ("logs a --tail x", "--tail"),
        ("list --port 0", "1..=65535"),
        ("list --min-revision 3", "--stale"),
        ("worker register w --range s=1-2", "--address"),
        ("worker register w --address h --range s=2-1", "ascending"),
        ("worker register w --address h --range s=0-1", "1 to 65535"),
        ("worker register w --address h --gpu model=x", "memory"),
        ("worker apply w --gpu-link NV0=0,1", "NV1 to NV64"),
        ("worker apply w --gpu-link PIX=3", "two or more indexes"),
        ("allocate a --ports 1 --gpu-model A100", "--gpus"),
        ("worker register w --address h --gpu memory=1GiB,index=256", "255"),
        ("worker register w --address h --label k", "key=value"),
        ("worker quarantine w --port 40001 --gpu 1", "--gpu"),
        ("worker quarantine w --gpu 256", "255"),
        ("agent --worker w --no-gpus --gpu memory=8GiB", "--no-gpus"),
        ("worker apply -f workers.yaml --label k=v", "--label"),
        ("worker apply -f workers.yaml --no-labels", "--no-labels"),
        ("--timeout 0s status", "1ms to 365d"),
        ("--timeout 366d status", "1ms to 365d"),
        ("stop a --wait 366d", "0s to 365d"),
        ("run --ports 1 --unhealthy-after 5s -- true", "--ready"),
        ("run --ports 1 --ready /health --ready-command true -- true", "--ready-command"),
        ("run --gpus 1 --stop-delay 25h -- true", "0s to 24h"),
        ("run --grant 7 -- serve", "NAME"),
        ("run web --grant 7 --ports 1 -- serve", "--ports"),
        ("run web --grant 7 --time 1h -- serve", "--time"),
        ("run web --grant 7 --requeue -- serve", "--requeue"),
        ("submit web --grant 7 -- serve", "--grant"),
        ("allocate web --ports 1 --handover --lease 7", "--lease"),
        ("submit --gpus 1 --nodes 65 -- true", "1..=64"),
        ("certs init --days 0", "1..=36500"),
        ("certs init --days 36501", "1..=36500"),
        ("certs node n1", "HOST"),
        ("member promote 0", "1 or more"),
        ("join-token create --role admin", "node, worker"),
        ("certs node n1 10.0.0.1:7601", "without a port"),
        ("certs node ca 10.0.0.1", "not \"ca\""),
        ("certs node ../n1 10.0.0.1", "63 characters"),
        ("certs client a", "--role"),
        ("certs client a --role node", "reader, scheduler"),
        ("token create a", "--role"),
        ("token create a --role bootstrap", "reader, scheduler"),
        ("token create a --role reader --ttl 0s", "1s to 36500d"),
        ("token create a --role reader --ttl 36501d", "1s to 36500d"),
        ("token bootstrap", "--data-dir"),
        ("status -o yaml", "table, json"),
        ("bench --hot --workers 4", "--workers"),
        ("up --port 1", "--port"),
        ("up --address a --join b --restore f", "--restore"),
        ("up --replace", "--restore"),
        ("up --restore f --force", "--replace"),
        ("recover --id 1", "--from"),
        ("recover --inspect --stop-before-panic", "--stop-before-panic"),
        ("up --address 10.0.0.1:7601", "without a port"),
        ("up --join a:1,b:1", "one HOST or HOST:PORT"),
        ("demo --replicas 25", "1..=24"),
        ("join-token create --ttl 0s", "1s to 36500d"),
        ("up --enforce=memory", "--enforce"),
        ("down a", "a"),
        ("frobnicate", "frobnicate"),
    ] {
        let error = parse(line).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
        assert!(error.to_string().contains(named), "{line}: {error}");
    }
    assert_eq!(parse("worker register w").unwrap_err().kind(), ErrorKind::MissingRequiredArgument);
}

#[test]
fn access_token_in_place_of_a_fencing_token_is_not_printed() {
    for command in ["attach", "confirm", "release", "report-conflict"] {
        let error = parse(&format!("{command} a --token pwt_secret")).unwrap_err();
        let text = error.to_string();
        assert_eq!(error.exit_code(), 2);
        assert!(text.contains("the number from `portwarden get`"), "{text}");
        assert!(!text.contains("secret"), "{text}");
    }
}

fn refused(code: Code, details: ErrorDetails) -> anyhow::Error {
    let status = Status::with_error_details(code, "what happened", details.clone());
    ClientError::Refused(Box::new(Refused { status, details })).into()
}

#[test]
fn each_error_has_its_exit_code() {
    let info = |reason| ErrorDetails::with_error_info(reason, DOMAIN, HashMap::new());
    for (error, code) in [
        (refused(Code::InvalidArgument, ErrorDetails::new()), 2),
        (refused(Code::NotFound, ErrorDetails::new()), 3),
        (refused(Code::AlreadyExists, info(Reason::NameTaken)), 4),
        (refused(Code::FailedPrecondition, ErrorDetails::new()), 4),
        (refused(Code::OutOfRange, info(Reason::Compacted)), 4),
        (refused(Code::ResourceExhausted, info(Reason::Capacity)), 5),
        (refused(Code::Unavailable, info(Reason::PortsClosing)), 6),
        (refused(Code::ResourceExhausted, info(Reason::LowSpace)), 6),
        (refused(Code::Unimplemented, ErrorDetails::new()), 1),
        (refused(Code::Unauthenticated, ErrorDetails::new()), 1),
        (refused(Code::PermissionDenied, ErrorDetails::new()), 1),
        (ClientError::Unavailable { why: "w".into(), overloaded: false }.into(), 6),
        (ClientError::OutcomeUnknown { why: "w".into() }.into(), 6),
        (usage("u"), 2),
        (anyhow::anyhow!("other"), 1),
    ] {
        assert_eq!(describe(&error).0, code, "{error}");
    }
}

#[test]
fn only_verbose_errors_have_raw_fields() {
    let fields = HashMap::from([("most_free_bytes".to_string(), "25757220864".to_string())]);
    let details = ErrorDetails::with_error_info(Reason::Capacity, DOMAIN, fields);
    let error = refused(Code::ResourceExhausted, details);
    let (plain, verbose) = (error::describe(&error, false), error::describe(&error, true));
    assert!(plain.starts_with("error: what happened\nhint: "), "{plain}");
    assert_eq!(verbose, plain.replace("\nhint", "\n  most_free_bytes: 25757220864\nhint"));
    assert_eq!(
        to_json(&error)["details"][0]["debug"]["metadata"]["most_free_bytes"],
        "25757220864"
    );
}

#[test]
fn error_texts_have_a_sentence_and_a_hint() {
    let error = ClientError::OutcomeUnknown { why: "the connection broke".into() };
    let error = repeat_with(error, "--uid u1".into());
    let (code, text) = describe(&error);
    assert_eq!(code, 6);
    assert!(text.contains("outcome unknown") && text.contains("--uid u1"), "{text}");

    for (code, advice) in
        [(Code::Unauthenticated, "token create"), (Code::PermissionDenied, "role and scope")]
    {
        let (_, text) = describe(&refused(code, ErrorDetails::new()));
        assert!(text.contains("what happened") && text.contains(advice), "{text}");
    }

    for (reason, advice) in [
        (Reason::PriorityTooHigh, "--max-priority"),
        (Reason::TimeTooLong, "--max-time"),
        (Reason::UserDenied, "list --mine"),
    ] {
        let details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::new());
        let (_, text) = describe(&refused(Code::PermissionDenied, details));
        assert!(text.contains(advice), "{text}");
    }

    for (overloaded, advice) in [(true, "try again later"), (false, "have a quorum")] {
        let error = ClientError::Unavailable { why: "w".into(), overloaded };
        let (_, text) = describe(&error.into());
        assert!(text.contains("nothing was changed") && text.contains(advice), "{text}");
    }
}

#[test]
fn errors_as_json_have_a_code_a_message_and_details() {
    let details = ErrorDetails::with_error_info(Reason::NameTaken, DOMAIN, HashMap::new());
    let shown = to_json(&refused(Code::AlreadyExists, details));
    assert_eq!(shown["code"], "already_exists");
    assert_eq!(shown["message"], "what happened");
    assert_eq!(shown["details"][0]["debug"]["reason"], "NAME_TAKEN");

    let unknown = ClientError::OutcomeUnknown { why: "the connection broke".into() };
    let unknown = repeat_with(unknown, "--uid u1".into());
    for (error, code, reason) in [
        (anyhow::anyhow!("other"), "internal", json!(null)),
        (unknown, "unknown", json!("OUTCOME_UNKNOWN")),
        (
            ClientError::Unavailable { why: "w".into(), overloaded: false }.into(),
            "unavailable",
            json!("NOT_READY"),
        ),
        (usage("u"), "invalid_argument", json!(null)),
    ] {
        let shown = to_json(&error);
        assert_eq!(shown["code"], code, "{shown}");
        assert_eq!(shown["details"][0]["debug"]["reason"], reason, "{shown}");
        assert!(shown["message"].as_str().is_some_and(|text| !text.is_empty()), "{shown}");
        let repeat = &shown["details"][0]["debug"]["metadata"]["repeat_with"];
        assert_eq!(*repeat, if code == "unknown" { json!("--uid u1") } else { json!(null) });
    }
}

#[test]
fn json_of_an_allocation_has_the_documented_fields() {
    let allocation = v1::Allocation {
        name: "qwen-0".into(),
        uid: "u".into(),
        worker: "w1".into(),
        address: "10.0.0.1".into(),
        ports: vec![
            v1::Port { name: "http".into(), range: "service".into(), number: 40001 },
            v1::Port { name: String::new(), range: "service".into(), number: 40002 },
        ],
        gpus: vec![v1::Gpu {
            index: 0,
            uuid: "G".into(),
            memory_bytes: 8 << 30,
            exclusive: false,
            vendor: "amd".into(),
        }],
        token: 7,
        version: 9,
        phase: v1::Phase::Bound.into(),
        lease: 0,
        labels: [("k".to_string(), "v".to_string())].into(),
        swaps: 1,
        reason: "shown to people".into(),
        granted_by: "alice".into(),
        owner: "alice".into(),
        holder: Some(v1::Holder::HOLD),
        state: Some(v1::allocation::State::Active.into()),
        ..Default::default()
    };
    let shown = serde_json::to_value(output::Allocation(&allocation)).unwrap();
    let mut expected = json!({
        "name": "qwen-0", "uid": "u", "owner": "alice", "worker": "w1", "address": "10.0.0.1",
        "ports": [
            {"name": "http", "range": "service", "number": 40001},
            {"name": null, "range": "service", "number": 40002},
        ],
        "gpus": [{
            "index": 0, "uuid": "G", "memory_bytes": 8_589_934_592_u64, "exclusive": false,
            "vendor": "amd",
        }],
        "token": 7, "version": 9, "phase": "BOUND", "lease": null, "labels": {"k": "v"},
        "reason": "shown to people", "liveness": null, "granted_at_ms": 0, "granted_by": "alice",
        "changed_at_ms": 0, "changed_by": null, "confirm_within_ms": 0, "program": null,
        "stop": null, "preemptible": false, "swaps": 1, "cpus": 0, "memory_bytes": 0, "priority": 0,
        "time_ms": null, "remaining_ms": null, "notice": null, "slot": null, "worker_lost": false,
        "uncollected": false, "unhealthy": null,
    });
    // One object with all fields would exceed the recursion limit of `json!`.
    let mut more = json!({
        "first_token": 0, "loopback_ports": [],
        "holder": {"hold": {}}, "runner": null, "supervised": false, "lease_ended": false,
        "confirmed": false, "state": "ACTIVE", "fills_slot": null, "discovery": null,
        "rank": null,
    });
    expected.as_object_mut().unwrap().append(more.as_object_mut().unwrap());
    assert_eq!(shown, expected);
}

#[test]
fn json_of_an_allocation_has_each_field_of_the_api() {
    fn fields(value: &serde_json::Value, path: &str) -> Vec<String> {
        value.pointer(path).unwrap().as_object().unwrap().keys().cloned().sorted().collect()
    }
    let allocation = v1::Allocation {
        ports: vec![v1::Port::default()],
        gpus: vec![v1::Gpu::default()],
        stop: Some(v1::Stop::default()),
        ..Default::default()
    };

    let (shown, of_api) = (json!(output::Allocation(&allocation)), json!(allocation));
    for path in ["", "/ports/0", "/gpus/0", "/stop"] {
        assert_eq!(fields(&shown, path), fields(&of_api, path), "add the field to output.rs");
    }
}

#[test]
fn json_of_a_worker_has_the_documented_fields() {
    let spec = v1::WorkerSpec {
        address: "10.0.0.1".into(),
        reserved: vec![9],
        gpus: vec![v1::GpuSpec { index: 0, model: "M".into(), ..Default::default() }],
        ..Default::default()
    };
    let port = v1::QuarantinedPort { number: 3, reason: "sshd".into(), since: 5, source: 0 };
    let range = v1::RangeUse {
        name: "service".into(),
        first: 1,
        last: 9,
        quarantined: vec![port],
        ..Default::default()
    };
    let quarantine = v1::GpuQuarantine { reason: "broken".into(), since: 6, source: 0 };
    let gpu = v1::GpuUse { quarantine: Some(quarantine), ..Default::default() };
    let mut worker = v1::Worker {
        name: "w1".into(),
        spec: Some(spec),
        phase: v1::WorkerPhase::Lost.into(),
        phase_before: v1::WorkerPhase::Cordoned.into(),
        ranges: vec![range],
        gpus: vec![gpu],
        ..Default::default()
    };
    let shown = serde_json::to_value(output::Worker(&worker)).unwrap();
    let expected = json!({
        "name": "w1", "address": "10.0.0.1", "phase": "LOST", "phase_before": "CORDONED",
        "labels": {}, "advertise_address": null, "gpu_overcommit_percent": 0, "gpu_links": [],
        "memory_bytes": 0, "memory_held_bytes": 0, "cpus": 0, "cpus_held": 0,
        "ranges": [{
            "name": "service", "first": 1, "last": 9, "managed": 0, "free": 0, "held": 0,
            "reserved": 0, "quarantined_count": 0, "closing_count": 0, "closing": [],
            "quarantined": [{"number": 3, "reason": "sshd", "since": 5}],
        }],
        "reserved": [9],
        "gpus": [{
            "index": 0, "uuid": null, "model": "M", "vendor": null,
            "memory_bytes": 0, "held_bytes": 0,
            "exclusive": false, "foreign_use": false, "holder_count": 0, "holders": [],
            "unified_memory": false, "resident_bytes": 0,
            "quarantined": {"reason": "broken", "since": 6},
        }],
        "allocations": 0, "created": 0, "version": 0, "identity": null,
    });
    assert_eq!(shown, expected);
    worker.phase_before = v1::WorkerPhase::Unspecified.into();
    let shown = serde_json::to_value(output::Worker(&worker)).unwrap();
    assert!(shown["phase_before"].is_null());
}

#[test]
fn json_of_the_status_has_the_documented_fields() {
    let member = v1::Member {
        id: 1,
        name: "gpu1".into(),
        role: "voter".into(),
        state: "leader".into(),
        endpoint: "a:1".into(),
        peer_endpoint: "a:2".into(),
        applied: 5,
        lag: 0,
        version: "0.1.0".into(),
        pending: false,
        spare: false,
        replaced_in_ms: Some(7),
    };
    let mut status = v1::StatusResponse {
        cluster_id: "c".into(),
        leader: 1,
        revision: 4,
        members: vec![member],
        notes: vec!["n".into()],
        node: 1,
        term: 2,
        feature_level: 1,
        sizing: Some(v1::Sizing { voters: 3, replace_after_ms: 0 }),
        workers: 3,
        allocations: 6,
        load: Some(v1::Load { gpus: 8, free_gpus: 3, waiting: 2 }),
        ..Default::default()
    };
    let hangs = v1::Problem {
        kind: v1::problem::Kind::DiskHangs.into(),
        subject: Some(v1::problem::Subject { member: Some(1), ..Default::default() }),
        text: "p".into(),
        advice: "A.".into(),
        concerns_table: false,
    };
    status.set_problems(vec![hangs, v1::Problem { text: "old".into(), ..Default::default() }]);
    let subject = |member: Option<u64>| {
        json!({
            "member": member, "worker": null, "allocation": null, "account": null,
        })
    };
    let shown = serde_json::to_value(output::Status(&status)).unwrap();
    let expected = json!({
        "cluster_id": "c", "leader": 1, "revision": 4,
        "members": [{"id": 1, "name": "gpu1", "role": "voter", "state": "leader", "endpoint": "a:1",
                     "applied": 5, "lag": 0, "peer_endpoint": "a:2", "version": "0.1.0",
                     "pending": false, "spare": false, "replaced_in_ms": 7}],
        "problems": ["p. A.", "old"], "notes": ["n"],
        "problem_details": [
            {"kind": "DISK_HANGS", "subject": subject(Some(1)), "text": "p", "advice": "A.",
             "concerns_table": false},
            {"kind": null, "subject": subject(None), "text": "old", "advice": null,
             "concerns_table": false},
        ],
        "term": 2, "feature_level": 1, "sizing": {"voters": 3, "replace_after_ms": 0},
        "workers": 3, "allocations": 6, "node": 1,
        "load": {"gpus": 8, "free_gpus": 3, "waiting": 2},
    });
    assert_eq!(shown, expected);
    status.leader = 0;
    let shown = serde_json::to_value(output::Status(&status)).unwrap();
    assert!(shown["leader"].is_null());
}

#[test]
fn table_has_no_borders_and_no_trailing_spaces() {
    let rows = [vec!["a".to_string(), "1".to_string()], vec!["long-name".into(), "22".into()]];
    let table = Table::of(&rows).column(Fixed, "NAME", |row| &row[0]);
    let text = table.column(Fixed, "N", |row| &row[1]).render(Format::Wide);
    assert_eq!(text, "NAME       N\na          1\nlong-name  22");
}

#[test]
fn commands_in_problems_are_not_wrapped() {
    let command = "`portwarden member remove gpu3 --force`";
    let problem = format!("run {command} ").repeat(20);
    let text = crate::output::section("problems", &[problem], crate::output::Format::Table);
    assert_eq!(text.matches(command).count(), 20, "{text}");
}

#[test]
fn durations_have_their_two_largest_units() {
    let shown =
        [59, 60, 90, 3_599, 3_660, 86_399, 86_400, 183_600].map(|s| output::duration(s * 1000));
    assert_eq!(shown, ["59s", "1m", "1m30s", "59m59s", "1h1m", "23h59m", "1d", "2d3h"]);
}

#[test]
fn gpus_are_shown_as_indexes_with_their_shares() {
    let gpu = |index, exclusive| v1::Gpu {
        index,
        exclusive,
        memory_bytes: 8 << 30,
        ..Default::default()
    };
    let gpus = [gpu(0, true), gpu(1, true), gpu(2, false), gpu(4, true)];
    assert_eq!(output::gpus_text(&gpus), "#0-1,#2:8GiB,#4");
}

/// These tables need a cluster with TLS or failed nodes. `tests/cluster/api/tables.rs` checks those
/// of the other commands.
#[test]
fn tables_for_operators_fit_into_100_columns() {
    let (name, host) = ("inference-gateway-production-eu-west", "gpu-node-17.cluster.example.org");
    let listings = json!([
        [{"name": name, "role": "scheduler", "name_prefix": name, "worker": host,
            "created_by": name, "expires_at_ms": 1}],
        [{"name": name, "role": "agent", "machine": host, "host": host, "join_token": name}],
        [{"id": 1, "name": host, "role": "voter", "state": "unreachable", "endpoint": host,
            "replaced_in_ms": 599_000}],
    ]);
    let (tokens, certificates, members): (Vec<_>, Vec<_>, Vec<_>) =
        serde_json::from_value(listings).unwrap();
    for text in [
        crate::operator::token::table(&tokens, Format::Table),
        crate::operator::certs::table(&certificates, Format::Table),
        output::members_table(&members, Format::Table),
    ] {
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    }
}

#[test]
fn replacement_of_a_voter_is_announced_only_with_a_spare() {
    let members = json!([
        {"id": 1, "state": "unreachable", "replaced_in_ms": 550_000},
        {"id": 2, "state": "follower", "spare": true},
    ]);
    let members: Vec<_> = serde_json::from_value(members).unwrap();
    assert!(output::members_table(&members, Format::Wide).contains("replaced in 9m10s"));
    assert!(output::members_table(&members[..1], Format::Wide).contains("no spare"));
}

#[tokio::test]
async fn certificates_connect_a_client_to_a_node() {
    let dir = tempfile::tempdir().unwrap();
    for (line, code) in [
        ("certs node n1 10.0.0.1", 2),
        ("certs init", 0),
        ("certs init", 4),
        ("certs node n1 10.0.0.1", 0),
        ("certs client s1 --role scheduler", 0),
        ("certs client s1 --role reader", 4),
        ("certs node n1 10.0.0.2 --force", 0),
    ] {
        let cli = parse(&format!("{line} --dir {}", dir.path().display())).unwrap();
        assert_eq!(crate::run(cli).await, code, "{line}");
    }
    let path = |name: &str| dir.path().join(name);
    for name in ["ca.key", "n1.key", "s1.key"] {
        assert_eq!(path(name).metadata().unwrap().permissions().mode() & 0o777, 0o600, "{name}");
    }

    let node = TlsFiles { ca: path("ca.crt"), cert: path("n1.crt"), key: path("n1.key") };
    let node = ServerTls::load(node).unwrap();
    let client = Some((path("s1.crt"), path("s1.key")));
    let client = ClientTls::load(path("ca.crt"), client).unwrap();
    for host in ["10.0.0.2", "localhost", "[::1]"] {
        let (near, far) = tokio::io::duplex(64 << 10);
        let (accepted, connected) = join(node.accept(far), client.connect(host, near)).await;
        connected.unwrap();
        let expected = Principal::new("s1", Role::Scheduler, Scope::default()).unwrap();
        assert_eq!(accepted.unwrap().1, Some(expected));
    }
}

/// Serves an in-memory node over TCP until the test ends. Returns the node and its address.
async fn node() -> (TestNode, String) {
    node_with(None).await
}

async fn node_with(tls: Option<ServerTls>) -> (TestNode, String) {
    let node = TestNode::start().await;
    let address = node.listen_with(tls, std::future::pending()).await;
    (node, address)
}

#[tokio::test]
async fn each_subcommand_returns_its_exit_code() {
    let (_, address) = node().await;
    for (line, code) in [
        ("worker register v --address h --range service=1-9 --gpu memory=8GiB", 0),
        ("worker list -o json", 0),
        ("worker get v", 0),
        ("worker apply v", 2),
        ("worker apply v --label zone=b", 0),
        ("worker apply v --no-labels", 0),
        ("worker apply v --label zone=a", 0),
        ("worker quarantine v --port 9 --reason stray", 0),
        ("worker lift v --port 9", 0),
        ("worker lift v --port 9", 3),
        ("worker lift v --gpu 0", 3),
        ("worker quarantine v --gpu 0", 0),
        ("worker lift v --gpu 0", 0),
        ("worker apply v --label rack=1", 0), // keeps the label that the next line selects
        ("allocate b --selector zone=a --ports 2 --gpu 0 --gpu-memory 1GiB --uid u", 0),
        ("allocate b --selector zone=a --ports 2 --gpu 0 --gpu-memory 1GiB --uid u -o json", 0),
        ("allocate b --worker v --ports 1", 4),
        ("allocate c --worker v --ports 9", 5),
        ("allocate c --worker nope --ports 1", 3),
        ("get nope", 3),
        ("confirm b --token 1", 4),
        ("list --prefix b", 0),
        ("worker cordon v", 0),
        ("allocate c --worker v --ports 1", 4),
        ("worker uncordon v", 0),
        ("worker remove v", 4),
        ("explain c --worker v --ports 1", 0),
        ("explain c --worker v --ports 1 -o json", 0),
        ("allocate c --worker w --ports 1 --dry-run", 0),
        ("lease grant --ttl 30s", 0),
        ("lease list -o json", 0),
        ("lease get 999", 3),
        ("lease keep-alive 999", 3),
        ("lease revoke 999", 3),
        ("worker remove nope", 3),
        ("worker remove nope --force --yes", 3),
        ("release nope --force", 3),
        ("release --prefix nope --yes", 3),
        ("stop --selector app=nope --yes", 3),
        ("update --prefix nope --time 1h --yes", 3),
        ("attach b --token 1 --lease 999", 4),
        ("worker drain v", 0),
        ("release b --force --reason test", 0),
        ("get b", 3),
        ("release b --token 1", 0),
        ("worker drain v", 0),
        ("worker remove v --force --reason test", 0),
        ("list --worker w --port 40000", 0),
        ("list --worker nope", 3),
        ("queue --worker nope", 3),
        ("list -o wide", 0),
        ("worker list -o wide", 0),
        ("release --prefix a --dry-run", 0),
        ("release --prefix a --yes", 0),
        ("release --worker nope --yes", 3),
        ("status", 0),
        ("member list", 0),
        ("token create t --role reader", 4),
        ("list --token-file f", 2), // tokens need TLS
        ("list --cert f --key f", 2),
        ("list --ca f --key f", 2),
        ("allocate -f /nonexistent", 2),
    ] {
        let cli = parse(&format!("--endpoints {address} {line}")).unwrap();
        assert_eq!(crate::run(cli).await, code, "{line}");
    }
    let cli = parse("--endpoints 127.0.0.1:1 --timeout 100ms get a").unwrap();
    assert_eq!(crate::run(cli).await, 6);
}

#[tokio::test]
async fn new_token_is_written_to_a_private_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    for line in ["init", "node n1 127.0.0.1", "client admin --role admin"] {
        let cli = parse(&format!("certs {line} --dir {}", dir.path().display())).unwrap();
        assert_eq!(crate::run(cli).await, 0, "{line}");
    }
    let files = TlsFiles { ca: path("ca.crt"), cert: path("n1.crt"), key: path("n1.key") };
    let (node, address) = node_with(Some(ServerTls::load(files).unwrap())).await;
    let [ca, cert, key, file] = ["ca.crt", "admin.crt", "admin.key", "token"].map(path);
    let flags = format!("--ca {} --cert {} --key {}", ca.display(), cert.display(), key.display());
    let to_file = format!("--role agent --ttl 90d --file {}", file.display());
    for (line, code) in [
        (format!("create gpu1 {to_file}"), 0),
        (format!("create gpu2 {to_file}"), 4), // an existing file is not replaced
        (format!("list --token-file {}", file.display()), 1), // the token counts
        ("create t --role scheduler --names t-".into(), 0),
        ("create t --role reader -o json".into(), 4),
        ("create t --role reader --names t-".into(), 2),
        ("list".into(), 0),
        ("list -o json".into(), 0),
        ("revoke t".into(), 0),
        ("revoke t".into(), 3),
        ("bootstrap --data-dir /nonexistent".into(), 2),
    ] {
        // The flags can also stand on both sides of the subcommand.
        let cli = parse(&format!("--endpoints {address} {flags} token {line}")).unwrap();
        assert_eq!(crate::run(cli).await, code, "{line}");
    }
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let token = read_token(&file).unwrap();
    assert!(token.starts_with("pwt_") && token.len() == 68, "{} characters", token.len());

    let state = node.state();
    let created = state.access_tokens().with_hash(&Sha256::digest(token).into()).unwrap();
    assert_eq!(&*created.principal.scope.worker, "gpu1");
    assert_eq!(created.created_by.as_deref(), Some("admin"));
    assert!(created.expires_at.is_some());
    assert_eq!(state.access_tokens().len(), 1);
}

#[tokio::test]
async fn tls_mismatch_is_not_reported_as_an_outage() {
    let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for dir in [&own, &other] {
        for line in ["init", "node n1 127.0.0.1", "client a --role admin"] {
            let cli = parse(&format!("certs {line} --dir {}", dir.path().display())).unwrap();
            assert_eq!(crate::run(cli).await, 0, "{line}");
        }
    }
    let [ca, cert, key] = ["ca.crt", "n1.crt", "n1.key"].map(|name| own.path().join(name));
    let secured = ServerTls::load(TlsFiles { ca, cert, key }).unwrap();
    let ((_, secured), (_, plain)) = (node_with(Some(secured)).await, node().await);
    let flags = |ca: &TempDir, client: &TempDir| {
        let (ca, client) = (ca.path().display(), client.path().display());
        format!("--ca {ca}/ca.crt --cert {client}/a.crt --key {client}/a.key")
    };
    for (address, flags, mismatch) in [
        (&secured, String::new(), "the node uses TLS: pass --ca"),
        (&secured, flags(&other, &own), "was not signed by the CA in --ca"),
        (&secured, flags(&own, &other), "the node refuses the certificate in --cert"),
        (&plain, flags(&own, &own), "the node does not use TLS: omit --ca"),
    ] {
        let line = format!("--endpoints {address} --timeout 2s {flags} list");
        let client = parse(&line).unwrap().globals.client().unwrap();
        let error = client.list(v1::ListRequest::default()).await.unwrap_err();
        let (code, text) = describe(&error.into());
        assert_eq!(code, 6, "{text}");
        assert!(text.contains(mismatch) && text.contains("PORTWARDEN_CA"), "{text}");
        assert!(!text.contains("quorum"), "{text}");
    }
}

#[tokio::test]
async fn benchmark_removes_its_workers_and_allocations() {
    let (node, address) = node().await;
    for mode in ["--hot", "--workers 2"] {
        let line = format!("--endpoints {address} bench --clients 4 --seconds 1 {mode}");
        assert_eq!(crate::run(parse(&line).unwrap()).await, 0);
    }
    let state = node.state();
    assert_eq!((state.worker_count(), state.allocation_count()), (1, 1));
}

#[test]
fn error_names_each_cause_once() {
    for context in ["cannot create /data", "cannot create /data: denied"] {
        let failed = anyhow::anyhow!("denied").context(context);
        assert_eq!(error::describe(&failed, false), "error: cannot create /data: denied");
        assert_eq!(to_json(&failed)["message"], "cannot create /data: denied");
    }
}
