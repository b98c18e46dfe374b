//! Attacks on the listener for nodes, in a cluster with TLS. The attacker has a certificate with
//! the role `node`: one that belongs to no member, one of another member, or one of a learner. Each
//! request would do harm if a node accepted it. All nodes must keep serving, and nothing may
//! change.

use std::fs;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use futures::future::join_all;
use portwarden_listener::tls::{new_key, principal_of, signing_request};
use portwarden_proto::peer;
use portwarden_proto::peer::forward_response::Result as ForwardResult;
use portwarden_proto::peer::peer_client::PeerClient;
use portwarden_proto::peer::{Header, LeaderId};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::Node;
use portwarden_runner::peer::Peer;
use portwarden_runner::tls::{Certificates, call, certify, cluster_with, connect};
use portwarden_runner::wait::{WAIT_MAX, wait_for};
use portwarden_runner::wire::{block_on, unfinished_message, unfinished_request};
use portwarden_table::FEATURE_LEVEL;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tonic::Code;
use tower::ServiceExt as _;

/// A node that was removed runs for 3 s more, so its end shows only after this time.
const REMOVED_AFTER: Duration = Duration::from_secs(4);

/// A cluster with a worker and an allocation.
struct Scene {
    certificates: Certificates,
    cluster: Cluster,
}

impl Scene {
    fn start() -> Scene {
        Scene::start_with(Cluster::spawn)
    }

    /// Like [`Scene::start`], but `spawn` starts each node.
    fn start_with(spawn: fn(&mut Cluster, usize)) -> Scene {
        let certificates = Certificates::new();
        let scene = Scene { cluster: cluster_with(&certificates, spawn), certificates };
        scene.run("worker register w --address 10.0.0.1 --range service=40000-40063");
        scene.run("allocate a --worker w --ports 1");
        scene
    }

    /// Runs a CLI command as an admin, and returns its JSON output.
    fn run(&self, line: &str) -> Value {
        call(&self.cluster, &self.certificates.flags("admin"), line).ok()
    }

    /// Adds node 4 as a learner, and returns its index.
    fn add_learner(&mut self) -> usize {
        let learner = self.cluster.add_joining(4);
        certify(&mut self.cluster, learner, &self.certificates);
        self.cluster.spawn(learner);
        wait_for("the node to join", || {
            let members = self.run("member list -o json");
            let joined = members.as_array()?.iter().find(|member| member["id"] == 4)?;
            (joined["state"] == "follower" && joined["pending"] == false).then_some(())
        });
        learner
    }

    /// The ids of all members, and all allocations.
    fn state(&self) -> (Vec<Value>, Value) {
        let members = self.run("member list -o json");
        let ids = members.as_array().expect("members").iter().map(|member| member["id"].clone());
        (ids.collect(), self.run("list -o json"))
    }

    /// Fails if a node has ended, or if the table or the members have changed.
    fn check_unharmed(&mut self, before: &(Vec<Value>, Value)) {
        std::thread::sleep(REMOVED_AFTER);
        self.cluster.assert_running();
        wait_for("a healthy cluster", || {
            let admin = self.certificates.flags("admin");
            (call(&self.cluster, &admin, "status --check").code() == 0).then_some(())
        });
        self.run("worker get w");
        assert_eq!(self.state(), *before);
        assert!(self.run("status -o json")["term"].as_u64() < Some(1 << 32));
    }

    /// Connects to a node with the certificate `name`.
    fn connect(&self, name: &str, to: &Node) -> Peer {
        Peer(PeerClient::new(connect(&self.certificates, &to.peer(), Some(name))))
    }

    /// Returns the correct header of a call from one node to another. `attacker` has the
    /// certificate `name`. Probes show it all ids.
    async fn header(&self, (name, attacker): (&str, u64), from: usize, to: usize) -> Header {
        let mut states = Vec::new();
        for node in [from, to].map(|at| &self.cluster.nodes[at]) {
            let ask = Header { from: attacker, to: node.id, ..Header::default() };
            states.push(self.connect(name, node).probe(ask).await.expect("a response"));
        }
        Header {
            cluster: states[0].cluster.clone(),
            from: self.cluster.nodes[from].id,
            to: self.cluster.nodes[to].id,
            from_incarnation: states[0].incarnation.clone(),
            to_incarnation: states[1].incarnation.clone(),
            from_session: states[0].session.clone(),
            peer: String::new(),
        }
    }
}

/// Tells a node that it was removed, and that it has the data directory of another node.
async fn claim_that_it_must_end(peer: &mut Peer, header: &Header) {
    let removed =
        peer::ProbeRequest { header: Some(header.clone()), removed: true, ..Default::default() };
    let _ = peer.0.probe(removed).await;
    let replaced = Header { to_incarnation: "other".into(), ..header.clone() };
    assert_eq!(peer.probe(replaced).await.unwrap_err().code(), Code::FailedPrecondition);
}

#[test]
fn certificate_that_belongs_to_no_member_only_permits_joining() {
    let mut scene = Scene::start();
    scene.certificates.create("node outsider 127.0.0.1");
    let outsider = ("outsider", 99);
    let before = scene.state();
    block_on(async {
        for (from, to) in [(0, 1), (1, 2), (2, 0)] {
            let mut peer = scene.connect(outsider.0, &scene.cluster.nodes[to]);
            let right = scene.header(outsider, from, to).await;
            let shown = peer.probe(Header { from: 99, ..right.clone() }).await.unwrap();
            assert_eq!((&*shown.state, shown.term, &*shown.version), ("", 0, ""));
            // In the name of another member, of the receiver itself, and of an invented node.
            for from in [right.from, right.to, 99] {
                let header = Header { from, ..right.clone() };
                for (call, status) in peer.send_all(&header).await {
                    let status =
                        status.unwrap_or_else(|| panic!("{call} was accepted: {header:?}"));
                    let refused = [Code::FailedPrecondition, Code::Unavailable];
                    assert!(refused.contains(&status.code()), "{call}: {status:?}");
                }
                claim_that_it_must_end(&mut peer, &header).await;
            }
            // The address of another node shows another certificate.
            let invented = "outsider".to_string();
            let join = peer::JoinRequest {
                header: Some(Header { from: 99, from_incarnation: invented, ..Header::default() }),
                peer: scene.cluster.nodes[from].peer(),
                client: "127.0.0.1:1".into(),
                feature_level_max: FEATURE_LEVEL,
            };
            let clears_screen = peer::JoinRequest { client: "\x1b[2J:1".into(), ..join.clone() };
            assert_eq!(peer.0.join(clears_screen).await.unwrap_err().code(), Code::InvalidArgument);
            match peer.0.join(join).await {
                Ok(answer) => assert_ne!(answer.into_inner().leader_peer, "", "it has joined"),
                Err(status) => assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}"),
            }
            let large = peer::ForwardRequest {
                header: Some(right),
                request: vec![0; 3 << 20].into(),
                ..Default::default()
            };
            assert_eq!(peer.0.forward(large).await.unwrap_err().code(), Code::OutOfRange);
        }
    });
    scene.check_unharmed(&before);
}

#[test]
fn member_can_only_act_as_itself() {
    let mut scene = Scene::start();
    let before = scene.state();
    block_on(async {
        for (other, to) in [(0, 1), (1, 0)] {
            let mut peer = scene.connect("node3", &scene.cluster.nodes[to]);
            let stolen = scene.header(("node3", 3), other, to).await;
            for (call, status) in peer.send_all(&stolen).await {
                let status = status.unwrap_or_else(|| panic!("{call} was accepted"));
                let kind = status.metadata().get("portwarden-refusal").expect("a kind");
                assert_eq!(kind, "sender-certificate", "{call}: {status:?}");
            }

            let own = scene.header(("node3", 3), 2, to).await;
            let term = peer.probe(own.clone()).await.unwrap().term;
            let vote = |term, node, committed| {
                Some(peer::Vote { leader: Some(LeaderId { term, node }), committed })
            };
            let header = || Some(own.clone());
            for vote in
                [vote(term + 1, stolen.from, false), vote(u64::MAX, 3, false), vote(term, 3, true)]
            {
                let last_log = Some(peer::LogId { leader: vote.unwrap().leader, index: 1 << 40 });
                let request = peer::VoteRequest {
                    header: header(),
                    vote,
                    last_log,
                    leadership_transfer: true,
                    pre_vote: false,
                };
                let status = peer.0.vote(request).await.unwrap_err();
                assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
            }
            for leader in [stolen.from, stolen.to] {
                let vote = vote(term, leader, true);
                let request = peer::AppendRequest { header: header(), vote, ..Default::default() };
                let answers = peer.0.append(tokio_stream::iter([request])).await.unwrap();
                let answer = answers.into_inner().message().await;
                assert!(!matches!(answer, Ok(Some(_))), "{answer:?}");
                let request = peer::TransferRequest {
                    header: header(),
                    from_leader: vote,
                    to_node: own.to,
                    last_log: None,
                };
                let status = peer.0.transfer_leader(request).await.unwrap_err();
                assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
            }
            claim_that_it_must_end(&mut peer, &own).await;
        }
    });
    scene.check_unharmed(&before);
}

/// Every node with a certificate of the cluster can join as a learner. It has no other rights until
/// an operator promotes it.
#[test]
fn learner_cannot_vote_lead_or_change_anything() {
    let mut scene = Scene::start();
    let learner = scene.add_learner();
    let before = scene.state();
    block_on(async {
        for to in 0..3 {
            let mut peer = scene.connect("node4", &scene.cluster.nodes[to]);
            let own = scene.header(("node4", 4), learner, to).await;
            for (call, status) in peer.send_all(&own).await {
                match (call, status) {
                    ("give-up" | "forward", None) => {}
                    (_, Some(status)) if status.code() == Code::Unavailable => {}
                    (_, status) => panic!("{call}: {status:?}"),
                }
            }
            let request = peer::ForwardRequest {
                header: Some(own.clone()),
                method: "/portwarden.v1.Cluster/PromoteMember".into(),
                request: b"\x08\x04".to_vec().into(),
                remaining_ms: 10_000,
                ..Default::default()
            };
            let answer = peer.0.forward(request).await.unwrap().into_inner().result;
            let Some(ForwardResult::Status(status)) = answer else { panic!("{answer:?}") };
            assert!(status.message.contains("node 4 is a learner"), "{}", status.message);
            claim_that_it_must_end(&mut peer, &own).await;
        }
    });
    scene.check_unharmed(&before);
}

/// The nodes of `portwarden up` have the key of the CA in their data directories.
#[test]
fn only_voters_get_the_key_of_the_ca() {
    let mut scene = Scene::start();
    let learner = scene.add_learner();
    scene.certificates.create("node outsider 127.0.0.1");
    for at in 0..3 {
        let dir = scene.cluster.data_dir(at).join("ca");
        fs::create_dir(&dir).expect("a directory");
        for name in ["ca.crt", "ca.key"] {
            fs::copy(scene.certificates.path(name), dir.join(name)).expect("a copy");
        }
    }
    let key = fs::read_to_string(scene.certificates.path("ca.key")).expect("the key");
    let request = signing_request(&new_key().expect("a key")).expect("a request");
    block_on(async {
        for (name, id, from, answer) in [
            ("node3", 3, 2, Some(&*key)),
            ("node4", 4, learner, Some("")),
            // In the name of a voter.
            ("node4", 4, 2, None),
            ("outsider", 99, 2, None),
        ] {
            let began = Instant::now();
            let signed = loop {
                let header = Some(scene.header((name, id), from, 0).await);
                let (node, admin) = (request.clone().into(), request.clone().into());
                let request =
                    peer::CertifyRequest { header, node, admin, host: "127.0.0.1".into() };
                let signed = scene.connect(name, &scene.cluster.nodes[0]).0.certify(request).await;
                // The node refuses a member until its own log binds the certificate to that member.
                if signed.is_ok() || answer.is_none() || began.elapsed() > WAIT_MAX {
                    break signed.map(|signed| signed.into_inner());
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            assert_eq!(signed.as_ref().ok().map(|signed| &*signed.ca_key), answer, "{name}");
            let Ok(signed) = signed else { continue };
            let certificate = CertificateDer::from_pem_slice(signed.node.as_bytes()).unwrap();
            assert_eq!(&*principal_of(&certificate).unwrap().name, name);
        }
    });
}

/// A node checks the sender of a message after it has received the message. Until then, the message
/// takes memory.
#[test]
fn unfinished_messages_use_little_memory() {
    const MESSAGES: usize = 120;
    let mut scene = Scene::start();
    scene.certificates.create("node outsider 127.0.0.1");
    let before = scene.state();
    let message = unfinished_message(23 << 20);
    block_on(async {
        // Each message has a connection of its own, which must stay open.
        let send = |name| {
            let channel = connect(&scene.certificates, &scene.cluster.nodes[0].peer(), name);
            let request = unfinished_request("/portwarden.peer.v1.Peer/Append", &message);
            async move { (channel.clone().oneshot(request).await, channel) }
        };
        let refused = join_all((0..MESSAGES).map(|_| send(None))).await;
        assert!(refused.iter().all(|(answer, _)| answer.is_err()), "the caller has no certificate");
        let unfinished: JoinSet<_> = (0..MESSAGES).map(|_| send(Some("outsider"))).collect();
        scene.check_unharmed(&before);
        drop(unfinished);
    });
    scene.cluster.assert_memory_is_bounded();
}

/// A restarted leader needs new connections to the other nodes, and they need new ones to it.
#[test]
fn idle_connections_do_not_separate_the_members() {
    /// More connections than a node of this test accepts from other nodes.
    const IDLE: usize = 80;
    let mut scene = Scene::start_with(Cluster::spawn_with_few_files);
    scene.certificates.create("node outsider 127.0.0.1");
    let before = scene.state();
    block_on(async {
        let mut idle = Vec::new();
        for node in &scene.cluster.nodes {
            let known = (0..IDLE).map(|_| async {
                let mut peer = scene.connect("outsider", node);
                let header = Header { from: 99, to: node.id, ..Header::default() };
                // The node refuses most of these connections.
                let answer = peer.probe(header).await;
                answer.is_ok().then_some(peer)
            });
            let known: Vec<_> = join_all(known).await.into_iter().flatten().collect();
            assert!(!known.is_empty(), "the node accepts some of them");
            // These come last: while they stall all handshakes, the node refuses every connection
            // from their address.
            let silent: Vec<_> = (0..IDLE).map(|_| TcpStream::connect(node.peer())).collect();
            idle.push((silent, known));
        }
        let leader = wait_for("a leader", || {
            let leader = scene.run("status -o json")["leader"].as_u64();
            scene.cluster.nodes.iter().position(|node| Some(node.id) == leader)
        });
        scene.cluster.kill(leader);
        scene.cluster.spawn_with_few_files(leader);
        scene.check_unharmed(&before);
    });
    scene.run("allocate b --worker w --ports 1");
}
