"""Runs the commands of docs/guides/kubernetes.md on a real Kubernetes, while clients allocate.

The last section of that page says what the test replaces.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sysconfig
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from machine import HOMES, PROGRAMS, Machine, wait_for
from pages import ROOT, blocks, sections

GUIDE = {title: blocks(text, "sh") for title, text in sections("docs/guides/kubernetes.md").items()}
CREATE_CA, CERTIFY_NODES, START_NODES = GUIDE["Start the nodes"]
[CONNECT] = GUIDE["Connect"]
EXEMPT_NAMESPACE, START_AGENTS = GUIDE["Start the agents"]

HERE = Path(__file__).parent
HOME = HOMES / "root"
STATE = Path("/run/kubernetes")
PODS = ["pw-0", "pw-1", "pw-2"]
REPLICAS = ["replica-0", "replica-1"]
TIMEOUT = 400
YEAR_SECONDS = 365 * 86400
# The nodes start within this time, and then keep their connections beyond the expiry.
SHORT_VALIDITY_SECONDS = 120

START_REPLICAS = f"""
portwarden worker register ledger --address 10.0.0.7 --range service=10000-19999
portwarden certs client team --role scheduler
mkdir replica
cp certs/ca.crt certs/team.* '{HERE}/allocate.py' {PROGRAMS}/portwarden replica
ln -s '{sysconfig.get_path("platlib")}' packages
kubectl create namespace team
kubectl apply -f '{HERE}/config/replicas.yaml'
kubectl --namespace team rollout status statefulset/replica
"""
SCRAPE = """
import ssl, sys, urllib.request
tls = ssl.create_default_context(cafile="/replica/ca.crt")
tls.load_cert_chain("/replica/team.crt", "/replica/team.key")
for host in sys.argv[1:]:
    urllib.request.urlopen(f"https://{host}:7801/metrics", context=tls)
"""


def released(path: str) -> str:
    """Returns a file of the baseline."""
    commit = (ROOT / "tests/upgrade/baseline").read_text().split()[-1]
    return subprocess.check_output(["git", "show", f"{commit}:{path}"], cwd=ROOT, text=True)


def image_of(manifest: str) -> str:
    return re.findall(r"image: (\S+)", manifest)[0]


def with_value(block: str, variable: str, value: str) -> str:
    """Replaces the example value that a block of the guide assigns to a variable."""
    block, count = re.subn(rf"(?m)^{variable}=\S+", f"{variable}={value}", block)
    assert count == 1, block
    return block


def until_pods_are_ready(count: int) -> str:
    """Returns a command that waits until the disruption budget counts exactly so many nodes."""
    return f"kubectl wait pdb/pw --for=jsonpath='{{.status.currentHealthy}}'={count} --timeout=5m"


class Operator:
    """A shell with kubectl, in a directory with the manifests."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def run(self, script: str) -> str:
        # The trap ends `kubectl port-forward`.
        prelude = "exec >out; trap '[ -z \"$!\" ] || kill $! || true' EXIT"
        code = self._machine.spawn(f"{prelude}\n{script}", "root").wait(TIMEOUT)
        output = (HOME / "out").read_text()
        assert code == 0, f"{script}\n{output}"
        return output

    def is_refused(self, block: str) -> bool:
        """Pastes a block into a shell that continues after errors. Its waits end after 2 s."""
        block = re.sub(r"--timeout=\w+", "--timeout=2s", block)
        return "timed out waiting" in self.run(f"set +e; exec 2>&1\n{block}true")

    def connected(self, script: str) -> str:
        return self.run(f"{{\n{CONNECT}}} >/dev/null\n{script}")

    def call(self, command: str) -> Any:
        return json.loads(self.connected(f"portwarden {command} -o json"))

    def wait_until_healthy(self) -> None:
        self.connected("until portwarden status --check --members; do sleep 1; done")
        self.connected("until portwarden worker list | grep 'gpu1.*READY'; do sleep 1; done")

    def member_ids(self) -> set[int]:
        return {member["id"] for member in self.call("member list")}


class Ledger:
    """Starts the replicas, and compares their results with the table."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._lost_revisions: list[range] = []
        operator.connected(START_REPLICAS)
        self.check()

    def calls(self, since: float = 0) -> list[Any]:
        logs = "\n".join(f"kubectl --namespace team logs {replica}" for replica in REPLICAS)
        calls = map(json.loads, self._operator.run(logs).splitlines())
        return [call for call in calls if call["at"] >= since]

    def grants(self, since: float = 0) -> list[Any]:
        return [call for call in self.calls(since) if "error" not in call]

    def allow_loss(self, revisions: range) -> None:
        self._lost_revisions.append(revisions)

    def check(self) -> None:
        """Waits for a new grant to each replica. No grant may then be missing or repeated."""
        now = time.time()

        def served_replicas() -> set[str]:
            return {grant["name"].rpartition("-")[0] for grant in self.grants(since=now)}

        wait_for(lambda: served_replicas() == set(REPLICAS), "new grants", TIMEOUT, 2)

        expected = {
            (grant["name"], grant["port"])
            for grant in self.grants()
            if not any(grant["token"] in lost for lost in self._lost_revisions)
        }
        table = {(held["name"], held["ports"][0]["number"]) for held in self._operator.call("list")}
        assert expected <= table
        assert len({port for _, port in table}) == len(table)

    @contextmanager
    def no_write_fails(self, maintenance: str) -> Iterator[None]:
        started = time.time()
        yield
        self._operator.wait_until_healthy()
        self.check()

        calls = self.calls(since=started)
        slowest = max(call["seconds"] for call in calls)
        print(f"{maintenance}: {len(calls)} writes, of which the slowest took {slowest:.1f} s")
        assert [call for call in calls if "error" in call] == []


@pytest.fixture
def operator(machine: Machine) -> Iterator[Operator]:
    manifest = "deploy/kubernetes/server.yaml"
    old = f"{image_of(released(manifest))}={Path(os.environ['PORTWARDEN_BASELINE']).resolve()}"
    new = f"{image_of((ROOT / manifest).read_text())}={PROGRAMS}/portwarden"
    (HOME / "deploy").symlink_to(ROOT / "deploy")
    machine.path = f"{ROOT}/target/kubernetes/bin:{machine.path}"

    cluster = machine.start(f"'{HERE}/isolate' '{HERE}/start' '{old}' '{new}'")
    machine.callback(machine.run, f"tail -n 5 {STATE}/*.log")
    wait_for(lambda: (STATE / "ready").exists() or cluster.poll(), "Kubernetes runs", TIMEOUT, 1)
    assert cluster.poll() is None

    yield Operator(machine)
    machine.run("kubectl get pods,pvc --all-namespaces; tail -n 40 /var/log/pods/*/*/*.log")


def test_maintenance_and_disasters(operator: Operator) -> None:
    install_in_restricted_namespace(operator)
    ledger = Ledger(operator)
    check_names_in_another_namespace(operator)

    with ledger.no_write_fails("maintenance beside a broken pod"):
        check_refusals_beside_broken_pod(operator)
    with ledger.no_write_fails("maintenance with two pods"):
        check_refusal_with_two_pods(operator)
    with ledger.no_write_fails("rolling restart"):
        operator.run(*GUIDE["Restart the nodes"])
    with ledger.no_write_fails("replacement of all volumes"):
        replace_all_volumes(operator)

    recover_from_one_survivor(operator, ledger)
    restore_a_backup(operator, ledger)
    restore_a_copy(operator, ledger)
    start_agent_without_token(operator)


def test_upgrade_from_the_baseline(operator: Operator) -> None:
    install_baseline(operator)
    ledger = Ledger(operator)
    members = operator.member_ids()

    with ledger.no_write_fails("upgrade"):
        operator.run(*GUIDE["Upgrade"])

    assert operator.member_ids() == members
    images = operator.run("kubectl get pods -o jsonpath='{..spec.containers[*].image}'").split()
    assert set(images) == {image_of((ROOT / "deploy/kubernetes/server.yaml").read_text())}
    check_names_in_another_namespace(operator)


def test_renewal_of_expired_certificates(operator: Operator) -> None:
    age = YEAR_SECONDS - SHORT_VALIDITY_SECONDS
    a_year_ago = f'portwarden() {{ faketime -f -{age} {PROGRAMS}/portwarden "$@"; }}\n'
    operator.run(CREATE_CA + a_year_ago + CERTIFY_NODES + START_NODES)
    operator.connected("portwarden worker register early --address 10.0.0.8")
    operator.connected("""
        until portwarden status 2>&1 | grep 'of the node has expired'; do sleep 5; done
    """)

    # One node restarts, and the others keep their connections.
    operator.run("kubectl delete pod pw-2")
    show_pods = "kubectl get pod pw-0 pw-1 -o jsonpath='{..metadata.uid} {..restartCount}'"
    pods = operator.run(show_pods)

    operator.run(CERTIFY_NODES + until_pods_are_ready(3))
    operator.run(CONNECT + START_AGENTS)
    operator.wait_until_healthy()

    assert operator.run(show_pods) == pods
    assert {worker["name"] for worker in operator.call("worker list")} == {"early", "gpu1"}


def install_in_restricted_namespace(operator: Operator) -> None:
    operator.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    operator.run(CREATE_CA + CERTIFY_NODES + START_NODES + CONNECT + START_AGENTS)

    describe = "kubectl describe daemonset/portwarden-agent"
    wait_for(lambda: "violates PodSecurity" in operator.run(describe), "a rejection", TIMEOUT, 1)
    operator.run(EXEMPT_NAMESPACE)
    operator.wait_until_healthy()


def install_baseline(operator: Operator) -> None:
    for name in ("server.yaml", "agent.yaml"):
        (HOME / name).write_text(released(f"deploy/kubernetes/{name}"))

    install = CREATE_CA + CERTIFY_NODES + START_NODES + CONNECT + START_AGENTS
    operator.run(install.replace("deploy/kubernetes/", ""))
    operator.wait_until_healthy()


def check_names_in_another_namespace(operator: Operator) -> None:
    """The advertised and the full names of the nodes resolve, and match their certificates."""
    hosts = [member["endpoint"].split(":")[0] for member in operator.call("status")["members"]]
    hosts += [f"{pod}.pw.default.svc.cluster.local" for pod in PODS]
    python = "kubectl --namespace team exec replica-0 -- /usr/bin/python3"
    operator.run(f"{python} -c '{SCRAPE}' {' '.join(hosts)}")


def check_refusals_beside_broken_pod(operator: Operator) -> None:
    # This image has no portwarden, so the pod is in a crash loop.
    operator.run(f"kubectl set image pod/pw-0 portwarden=pause:test; {until_pods_are_ready(2)}")
    show_state = """
        kubectl get statefulset/pw -o jsonpath='{.metadata.generation}'
        kubectl get pods,pvc -o jsonpath='{..metadata.uid} {..metadata.deletionTimestamp}'
    """
    state = operator.run(show_state)

    for title in ("Restart the nodes", "Upgrade", "Replace a volume"):
        assert operator.is_refused(*GUIDE[title]), title
        assert operator.run(show_state) == state, title

    operator.run(f"kubectl delete pod pw-0; {until_pods_are_ready(3)}")


def check_refusal_with_two_pods(operator: Operator) -> None:
    operator.run(f"""
        kubectl scale statefulset/pw --replicas=2
        kubectl wait pod/pw-2 --for=delete --timeout=5m
        {until_pods_are_ready(2)}
    """)
    assert operator.is_refused(*GUIDE["Restart the nodes"])

    operator.run(f"kubectl scale statefulset/pw --replicas=3; {until_pods_are_ready(3)}")


def replace_all_volumes(operator: Operator) -> None:
    [replace] = GUIDE["Replace a volume"]
    old_members = operator.member_ids()

    operator.run("".join(with_value(replace, "pod", pod) for pod in PODS))
    operator.run("kubectl rollout status statefulset/pw")
    wait_for(lambda: operator.member_ids().isdisjoint(old_members), "new members", TIMEOUT, 2)


def lose_volumes(operator: Operator, pods: list[str]) -> None:
    claims = " ".join(f"data-{pod}" for pod in pods)
    operator.run(f"kubectl delete pvc --wait=false {claims}; kubectl delete pod {' '.join(pods)}")


def recover_from_one_survivor(operator: Operator, ledger: Ledger) -> None:
    inspect, recover = GUIDE["Recover from one survivor"]
    earlier_token = max(grant["token"] for grant in ledger.grants())
    lose_volumes(operator, ["pw-0", "pw-2"])

    operator.run(*GUIDE["Stop the nodes"])
    assert "last log entry" in operator.run(inspect)
    [revision] = re.findall(r"revision (\d+)", operator.run(recover))
    assert int(revision) >= earlier_token
    resume(operator, ledger, int(revision))


def restore_a_backup(operator: Operator, ledger: Ledger) -> None:
    list_backups, choose, restore = GUIDE["Restore a backup"]
    _, copy_out, _ = GUIDE["Copy a backup"]
    cluster_id = operator.call("status")["cluster_id"]

    # The pods return with empty volumes, and bootstrap an empty cluster.
    lose_volumes(operator, PODS)
    operator.run("kubectl rollout status statefulset/pw")

    operator.run(*GUIDE["Stop the nodes"])
    *_, (file, revision) = re.findall(
        rf"(\S+{cluster_id}-(\d+).backup)", operator.run(list_backups)
    )
    assert cluster_id in operator.run(with_value(copy_out, "backup", file))

    operator.run(with_value(choose, "backup", file) + restore)
    resume(operator, ledger, int(revision))


def restore_a_copy(operator: Operator, ledger: Ledger) -> None:
    """Loses all volumes, so that only a backup on the operator's machine remains."""
    save, _, copy_in = GUIDE["Copy a backup"]
    _, choose, restore = GUIDE["Restore a backup"]
    file = "/var/backups/portwarden/copy.backup"
    [revision] = re.findall(r"at revision (\d+)", operator.connected(save))

    operator.run(*GUIDE["Stop the nodes"])
    operator.run("kubectl delete pvc --all")
    # A real backup is larger than the buffers on the way.
    operator.run("""
        head -c 10M /dev/urandom >large
        deploy/kubernetes/offline pw-0 copy-in large /var/backups/portwarden/large
        deploy/kubernetes/offline pw-0 copy-out /var/backups/portwarden/large returned
        cmp large returned
    """)

    operator.run(copy_in + with_value(choose, "backup", file) + restore)
    resume(operator, ledger, int(revision))


def resume(operator: Operator, ledger: Ledger, revision: int) -> None:
    """Starts a new cluster that has the old table up to this revision."""
    last_token = max(grant["token"] for grant in ledger.grants())
    ledger.allow_loss(range(revision + 1, last_token + 1))

    start, confirm = GUIDE["Start the new cluster"]
    operator.run(start + confirm)
    operator.connected(START_AGENTS + "portwarden worker verify ledger")
    operator.wait_until_healthy()
    assert len(operator.member_ids()) == len(PODS)
    ledger.check()


def start_agent_without_token(operator: Operator) -> None:
    """Puts the only machine into the state of one that was added after the installation."""
    operator.connected("""
        kubectl patch secret portwarden-agents --patch '{"data": {"gpu1": null}}'
        kubectl delete pod --selector app=portwarden-agent
        portwarden token revoke gpu1
        portwarden worker remove gpu1
        rm agents/gpu1
        until kubectl logs daemonset/portwarden-agent | grep 'gpu1.*No such file'; do sleep 1; done
    """)
    operator.connected(START_AGENTS)
    operator.wait_until_healthy()
