//! The JSON interface of real nodes, called with `curl`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use portwarden_client::read_token;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::Node;
use portwarden_runner::tls;
use portwarden_runner::tls::Certificates;
use serde_json::{Value, json};

/// Calls one node with these flags of `curl`.
struct Curl {
    /// The address of the node, such as `http://127.0.0.1:7601`.
    url: String,
    flags: Vec<String>,
}

impl Curl {
    fn new(scheme: &str, node: &Node, flags: &[&str]) -> Curl {
        let flags = flags.iter().map(|flag| flag.to_string()).collect();
        Curl { url: format!("{scheme}://{}", node.client()), flags }
    }

    fn command(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-sSN", "--noproxy", "*", "--max-time", "60"]).args(&self.flags);
        command.arg(format!("{}/portwarden.v1.{path}", self.url));
        command
    }

    /// Calls a method. Returns the HTTP status and the response.
    fn call(&self, method: &str, request: &Value) -> (u16, Value) {
        let mut command = self.command(method);
        command.args(["-H", "Content-Type: application/json", "-d", &request.to_string()]);
        let output = command.args(["-w", "\n%{http_code}"]).output().expect("curl runs");
        let stdout = String::from_utf8_lossy(&output.stdout);
        let (answer, status) = stdout.rsplit_once('\n').expect("a status");
        let problem = || format!("{method}: {stdout} {}", String::from_utf8_lossy(&output.stderr));
        let answer = serde_json::from_str(answer).unwrap_or_else(|_| panic!("{}", problem()));
        (status.parse().expect("a status"), answer)
    }

    /// Takes an allocation with this name through its whole life.
    fn walk(&self, name: &str) {
        let call = |method: &str, request: Value| {
            let (status, answer) = self.call(method, &request);
            assert_eq!(status, 200, "{method}: {answer}");
            answer
        };
        let range = json!({"name": "service", "first": 40_000, "last": 40_063});
        let spec = json!({"address": "10.0.0.1", "ranges": [range]});
        call("Workers/Register", json!({"name": "w", "spec": spec}));
        let claim = json!({"name": name, "uid": "u", "worker": "w", "ports": [{"count": 1}]});
        let granted = call("Allocator/Allocate", json!({ "claims": [claim] }));
        let granted = &granted["allocations"][0];
        let (token, port) = (&granted["token"], &granted["ports"][0]["number"]);
        let own = json!({"name": name, "token": token});
        let confirmed = call("Allocator/Confirm", own.clone());
        assert_eq!(confirmed["allocation"]["phase"], "BOUND");
        let report = json!({"name": name, "token": token, "port": port});
        let moved = call("Allocator/ReportConflict", report);
        assert_ne!(&moved["allocation"]["ports"][0]["number"], port);
        let read = call("Allocator/Get", json!({ "name": name }));
        assert_eq!(read["allocation"], moved["allocation"]);
        assert_eq!(call("Allocator/Release", own)["released"], true);
        let (status, error) = self.call("Allocator/Get", &json!({ "name": name }));
        assert_eq!((status, &error["code"]), (404, &json!("not_found")));
    }
}

#[test]
fn curl_takes_an_allocation_through_its_life() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        for version in ["--http1.1", "--http2-prior-knowledge"] {
            let curl = Curl::new("http", node, &[version]);
            curl.walk(&format!("node-{}{version}", node.id));
        }
    }
    let curl = Curl::new("http", &cluster.nodes[0], &[]);
    let mut watch = curl.command("Allocator/Watch?fromRevision=1&namePrefix=node-3");
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("curl runs");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    let released = lines.any(|line| line.expect("text") == "event: released");
    watch.kill().expect("curl still runs");
    watch.wait().expect("curl has ended");
    assert!(released, "the watch has all changes");
}

#[test]
fn response_has_one_date() {
    let cluster = Cluster::start(1);
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let curl = Curl::new("http", &cluster.nodes[0], &[version, "--include"]);
        let output = curl.command("Allocator/List").output().expect("curl runs");
        let response = String::from_utf8_lossy(&output.stdout);
        assert_eq!(response.matches("\ndate: ").count(), 1, "{response}");
    }
}

#[test]
fn curl_uses_an_access_token_over_tls() {
    let certificates = Certificates::new();
    let cluster = tls::cluster(&certificates);
    let file = cluster.dir().join("curl.token");
    let line = format!("token create curl --role admin --file {}", file.display());
    tls::call(&cluster, &certificates.flags("admin"), &line).ok();
    let token = read_token(&file).expect("a token");
    let header = format!("Authorization: Bearer {token}");
    let ca = certificates.path("ca.crt").display().to_string();
    for (node, version) in cluster.nodes.iter().zip(["--http1.1", "--http2"]) {
        let with = |header: &str| {
            Curl::new("https", node, &["--cacert", &ca, version, "--header", header])
        };
        with(&header).walk(&format!("node-{}", node.id));
        for curl in [with("X-Request-Id: no-token"), with("Authorization: Bearer wrong")] {
            let (status, error) = curl.call("Allocator/List", &json!({}));
            assert_eq!((status, &error["code"]), (401, &json!("unauthenticated")));
        }
    }
}

#[test]
fn commands_in_the_documentation_work() {
    let cluster = Cluster::start(1);
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/guides/http.md"));
    let page = page.expect("the page");
    let (_, commands) = page.split_once("```sh\n").expect("commands");
    let (commands, _) = commands.split_once("```").expect("the end of the commands");
    let commands = commands.replace("127.0.0.1:7601", &cluster.nodes[0].client());
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", &commands]).env("no_proxy", "*");
    let output = shell.current_dir(cluster.dir()).output().expect("the shell runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains(r#""released":true"#), "{output:?}");
}
