//! Health checks, reflection and deadlines of gRPC, called without the client library.

use std::collections::BTreeSet;
use std::time::Duration;

use portwarden_proto::{Reason, v1};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::wire::{NodeClient, block_on, claim, reason, refused};
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_reflection::pb::{v1 as reflection, v1alpha};

/// Many tools still use this version of reflection.
async fn has_older_reflection(channel: Channel) -> bool {
    use v1alpha::server_reflection_client::ServerReflectionClient;
    let list = v1alpha::server_reflection_request::MessageRequest::ListServices(String::new());
    let request =
        v1alpha::ServerReflectionRequest { host: String::new(), message_request: Some(list) };
    let answers = ServerReflectionClient::new(channel)
        .server_reflection_info(tokio_stream::iter([request]))
        .await;
    answers.unwrap().into_inner().message().await.unwrap().is_some()
}

#[test]
fn every_node_serves_health_and_reflection() {
    let cluster = Cluster::start(3);
    block_on(async {
        for at in 0..3 {
            let client = NodeClient::to(&cluster, at);
            let mut health =
                tonic_health::pb::health_client::HealthClient::new(client.channel.clone());
            for service in
                ["", "portwarden.v1.Allocator", "portwarden.v1.Workers", "portwarden.v1.Cluster"]
            {
                let request = tonic_health::pb::HealthCheckRequest { service: service.into() };
                loop {
                    let answer = health.check(request.clone()).await.unwrap().into_inner();
                    if answer.status() == ServingStatus::Serving {
                        break;
                    }
                    tokio::task::yield_now().await;
                }
            }
            let request = tonic_health::pb::HealthCheckRequest { service: "nonsense".into() };
            refused(Code::NotFound, health.check(request).await);

            assert!(has_older_reflection(client.channel.clone()).await);
            let mut client =
                reflection::server_reflection_client::ServerReflectionClient::new(client.channel);
            use reflection::server_reflection_request::MessageRequest;
            use reflection::server_reflection_response::MessageResponse;
            let ask = |message| {
                let message_request = Some(message);
                tokio_stream::iter([reflection::ServerReflectionRequest {
                    host: String::new(),
                    message_request,
                }])
            };
            let mut answers = client
                .server_reflection_info(ask(MessageRequest::ListServices(String::new())))
                .await
                .unwrap()
                .into_inner();
            let answer = answers.message().await.unwrap().expect("an answer").message_response;
            let Some(MessageResponse::ListServicesResponse(list)) = answer else {
                panic!("{answer:?}")
            };
            let listed: BTreeSet<_> = list.service.iter().map(|s| s.name.as_str()).collect();
            let served = [
                "grpc.health.v1.Health",
                "grpc.reflection.v1.ServerReflection",
                "grpc.reflection.v1alpha.ServerReflection",
                "portwarden.v1.Allocator",
                "portwarden.v1.Cluster",
                "portwarden.v1.History",
                "portwarden.v1.Leases",
                "portwarden.v1.Queue",
                "portwarden.v1.Tokens",
                "portwarden.v1.Workers",
            ];
            assert_eq!(listed, served.into(), "exactly the services of the client listener");
            for symbol in
                ["portwarden.v1.Claim", "portwarden.v1.Error.Reason", "google.rpc.ErrorInfo"]
            {
                let symbol = MessageRequest::FileContainingSymbol(symbol.into());
                let mut answers =
                    client.server_reflection_info(ask(symbol)).await.unwrap().into_inner();
                let answer = answers.message().await.unwrap().expect("an answer").message_response;
                assert!(
                    matches!(answer, Some(MessageResponse::FileDescriptorResponse(_))),
                    "{answer:?}"
                );
            }
        }
    });
}

/// With a deadline of 1 ms most requests fail. Each error must be true: a request that was reported
/// as not executed must not appear in the table.
#[test]
fn requests_with_a_tiny_deadline_get_true_errors() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_999);
    let pids = cluster.pids();
    block_on(async {
        let mut clients = NodeClient::all(&cluster);
        for client in &mut clients {
            client.cluster.status(v1::StatusRequest {}).await.unwrap();
        }
        let mut replies = Vec::new();
        for i in 0..60 {
            let name = format!("i{i}");
            let request =
                v1::AllocateRequest { claims: vec![claim(&name, "w", 1)], ..Default::default() };
            let mut request = Request::new(request);
            request.set_timeout(Duration::from_millis(1));
            replies.push((name, clients[i % 3].allocator.allocate(request).await));
        }
        assert!(
            replies.iter().any(|(_, answer)| answer.is_err()),
            "all 60 requests succeeded within 1 ms"
        );
        clients[0].allocate(claim("fence", "w", 1)).await.unwrap();
        let table =
            clients[0].allocator.list(v1::ListRequest::default()).await.unwrap().into_inner();
        let find = |name: &str| table.allocations.iter().find(|a| a.name == name);
        for (name, answer) in replies {
            match answer {
                Ok(granted) => assert_eq!(find(&name), granted.into_inner().allocations.first()),
                Err(status) => {
                    let not_executed =
                        matches!(reason(&status), Some(Reason::NotExecuted | Reason::NotReady));
                    assert!(!not_executed || find(&name).is_none(), "{name}: {status:?}");
                    let known =
                        [Code::DeadlineExceeded, Code::Cancelled, Code::Unavailable, Code::Unknown];
                    assert!(known.contains(&status.code()), "{name}: {status:?}");
                }
            }
        }
        for client in &mut clients {
            let get = v1::GetRequest { name: "fence".into(), read: None };
            client.allocator.get(get).await.unwrap();
        }
    });
    assert_eq!(cluster.pids(), pids);
    cluster.cli(&["status", "--check"]).ok();
}
