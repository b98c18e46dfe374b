//! The training of the guide, with the real PyTorch, survives the loss of any one machine.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::json::text;
use portwarden_runner::machine::Machine;
use portwarden_runner::wait::wait_within;

use super::install_torchrun;

const PAGE: &str = include_str!("../../../docs/guides/unattended.md");
const LIMIT: Duration = Duration::from_secs(300);

/// The module that the guide's loop imports. Each step changes the weight, so a lost or repeated
/// one changes the result. A step takes a second while the file `slow` exists.
const PROJECT: &str = r#"
import os, time, torch, torch.distributed as dist
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)

def make_loader(first):
    return torch.utils.data.DataLoader(range(first + 1, 201), num_workers=2)

def train_step(batch):
    optimizer.zero_grad()
    model(batch.float() + dist.get_rank()).backward()
    dist.all_reduce(model.weight.grad)
    optimizer.step()
    if dist.get_rank() == 0:
        with open(f"steps-{os.environ['PORTWARDEN_ATTEMPT']}", "a") as steps:
            print(batch.item(), model.weight.item(), file=steps)
    time.sleep(os.path.exists("slow"))
"#;

/// The number and the weight of each step of an attempt.
fn steps(machine: &Machine, attempt: u32) -> Vec<String> {
    machine.lines("alice", &format!("steps-{attempt}"))
}

fn wait_for_steps(machine: &Machine, attempt: u32) {
    let has_steps = || (!steps(machine, attempt).is_empty()).then_some(());
    wait_within(LIMIT, &format!("a step of attempt {attempt}"), has_steps);
}

#[test]
#[ignore = "needs torchrun: .ci/run torchrun"]
fn real_torchrun_training_survives_any_one_machine() {
    let machines = Machine::cluster(&["node"; 3]);
    machines.iter().for_each(install_torchrun);
    let [first, _second, mut third, mut submitter] = machines;
    let root = |line: &str| first.cli("root", line).ok();
    let expire = || root("update alice/train --time 1s");
    let submit = |name: &str| {
        let flags = "--nodes 2 --gpus 1 --time 1h --continue 2 --requeue --stop-delay 2m";
        let program = "sh -c 'torchrun train.py | tee -a output'";
        submitter.cli("alice", &format!("submit {name} {flags} --timeout 3m -- {program}")).ok();
    };

    let mut blocks = PAGE.split("```").filter_map(|block| block.strip_prefix("python\n"));
    first.write("alice", "train.py", blocks.find(|code| code.contains("all_reduce")).unwrap());
    first.write("alice", "project.py", PROJECT);

    submit("undisturbed");
    submitter.wait_for_states("undisturbed", "succeeded");
    let expected = steps(&first, 1);
    assert_eq!(expected.len(), 200, "{}", submitter.cli("alice", "logs undisturbed").stdout());
    first.sh("alice", "rm steps-1 checkpoint.pt; touch slow").ok();

    // Alice runs no further command until the end, because that could start a scheduler.
    submit("train");
    submitter.cli("alice", "submit eval --after train --anywhere -- touch evaluated").ok();
    wait_for_steps(&first, 1);
    expire();

    wait_for_steps(&first, 2);
    root("worker drain w2 --evict --reason maintenance");

    wait_for_steps(&first, 3);
    submitter.power_off();
    expire();

    wait_for_steps(&first, 4);
    root("worker uncordon w2");
    third.power_off();
    let is_lost = || (root("worker get w3 -o json")["phase"] == "LOST").then_some(());
    wait_within(LIMIT, "the loss of w3", is_lost);
    root("member remove w3 --force");

    wait_for_steps(&first, 5);
    first.sh("alice", "rm slow").ok();
    let has_evaluated = || (first.sh("alice", "test -e evaluated").code() == 0).then_some(());
    wait_within(LIMIT, "the evaluation", has_evaluated);

    // Only the attempt whose machine has died may lose steps.
    let log = first.cli("alice", "logs train").stdout();
    assert!(expected.starts_with(&(1..=4).map(|attempt| steps(&first, attempt)).concat()), "{log}");
    assert!(expected.ends_with(&steps(&first, 5)), "{log}");
    assert!(!log.contains("never seen open"), "{log}");

    let job = first.cli("alice", "get train -o json").ok();
    let attempts = job["attempts"].as_array().unwrap();
    let causes = ["out of time", "maintenance", "out of time", "removed", ""];
    for (attempt, cause) in attempts.iter().zip_eq(causes) {
        assert!(text(&attempt["reason"]).contains(cause), "{cause}: {job}");
    }
    assert_eq!(job["state"], "succeeded");
}
