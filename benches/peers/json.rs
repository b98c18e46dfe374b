//! Calls portwarden and etcd with JSON over HTTP/1.1, as the clients for Python and Go do.
//!
//! Both systems get the same client: each caller keeps one connection to the leader, and decodes
//! only the fields that it uses. The requests are those of the workloads with gRPC.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use portwarden_loadgen::load::{Caller, Done};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::net::TcpStream;

/// A connection that carries one request at a time.
pub struct Connection {
    address: String,
    sender: SendRequest<Full<Bytes>>,
}

impl Connection {
    pub async fn open(address: &str) -> anyhow::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task ends when `sender` is dropped.
        tokio::spawn(connection);
        Ok(Connection { address: address.into(), sender })
    }

    /// Starts a watch of portwarden, and returns its server-sent events.
    pub async fn watch(mut self) -> anyhow::Result<Incoming> {
        let request = Request::get("/portwarden.v1.Allocator/Watch").header(HOST, &self.address);
        self.sender.ready().await?;
        let response = self.sender.send_request(request.body(Full::default())?).await?;
        anyhow::ensure!(response.status().is_success(), "Watch: {}", response.status());
        Ok(response.into_body())
    }

    async fn call<T: DeserializeOwned>(&mut self, path: &str, body: &Value) -> Result<T, String> {
        self.post(path, body).await.map_err(|error| format!("{path}: {error:#}"))
    }

    async fn post<T: DeserializeOwned>(&mut self, path: &str, body: &Value) -> anyhow::Result<T> {
        let request = Request::post(path)
            .header(HOST, &self.address)
            .header(CONTENT_TYPE, "application/json")
            .body(Full::from(serde_json::to_vec(body)?))?;
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;

        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        anyhow::ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }
}

/// Allocates a port of portwarden with one request, and releases it with the next. Each allocation
/// is on the next worker in turn.
pub struct Pairs {
    connection: Connection,
    name: String,
    /// The common prefix of the workers, whose names end with `w0`, `w1` and so on.
    prefix: String,
    workers: u32,
    turn: u32,
    /// The random part of each uid.
    uid_prefix: u64,
    held: Option<Allocation>,
}

#[derive(Deserialize)]
struct AllocateResponse {
    allocations: [Allocation; 1],
}

#[derive(Deserialize)]
struct Allocation {
    token: String,
}

impl Pairs {
    /// Creates the caller with this number.
    pub fn new(connection: Connection, prefix: &str, workers: u32, number: u32) -> Pairs {
        Pairs {
            connection,
            name: format!("{prefix}{number}-0"),
            prefix: prefix.into(),
            workers,
            turn: number,
            uid_prefix: rand::random(),
            held: None,
        }
    }
}

#[tonic::async_trait]
impl Caller for Pairs {
    async fn call(&mut self) -> Result<Done, String> {
        if let Some(Allocation { token }) = self.held.take() {
            let request = json!({"name": self.name, "token": token});
            let _: IgnoredAny =
                self.connection.call("/portwarden.v1.Allocator/Release", &request).await?;
            return Ok(Done::one("release"));
        }

        let request = json!({"claims": [{
            "name": self.name,
            "uid": format!("{:x}/{}", self.uid_prefix, self.turn),
            "worker": format!("{}w{}", self.prefix, self.turn % self.workers),
            "ports": [{"count": 1}],
            "bound": true,
        }]});
        let AllocateResponse { allocations: [allocation] } =
            self.connection.call("/portwarden.v1.Allocator/Allocate", &request).await?;
        self.held = Some(allocation);
        self.turn += 1;
        Ok(Done { kind: "allocate", operations: 1, ports: 1 })
    }
}

/// Reads one allocation of portwarden repeatedly.
pub struct Reads {
    pub connection: Connection,
    pub name: String,
}

#[tonic::async_trait]
impl Caller for Reads {
    async fn call(&mut self) -> Result<Done, String> {
        let request = json!({"name": self.name});
        let _: IgnoredAny = self.connection.call("/portwarden.v1.Allocator/Get", &request).await?;
        Ok(Done::one("get"))
    }
}

/// Writes one key of etcd repeatedly.
pub struct EtcdPuts {
    pub connection: Connection,
    pub key: Vec<u8>,
}

#[tonic::async_trait]
impl Caller for EtcdPuts {
    async fn call(&mut self) -> Result<Done, String> {
        let request = json!({
            "key": BASE64_STANDARD.encode(&self.key),
            "value": BASE64_STANDARD.encode([b'x'; 64]),
        });
        let _: IgnoredAny = self.connection.call("/v3/kv/put", &request).await?;
        Ok(Done::one("put"))
    }
}

/// Reads one key of etcd repeatedly.
pub struct EtcdGets {
    pub connection: Connection,
    pub key: Vec<u8>,
}

/// etcd responds with success for a missing key too. That response cannot be decoded as this type.
#[derive(Deserialize)]
struct RangeResponse {
    #[serde(rename = "kvs")]
    _found: [IgnoredAny; 1],
}

#[tonic::async_trait]
impl Caller for EtcdGets {
    async fn call(&mut self) -> Result<Done, String> {
        let request = json!({"key": BASE64_STANDARD.encode(&self.key)});
        let _: RangeResponse = self.connection.call("/v3/kv/range", &request).await?;
        Ok(Done::one("get"))
    }
}
