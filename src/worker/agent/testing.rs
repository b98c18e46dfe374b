//! Test helpers: a node in memory that listens on a socket, and a client that is connected to it.

use portwarden_client::{Client, Options};
use portwarden_grpc::testing::TestNode;

/// Starts a node.
pub async fn start_node() -> (TestNode, Client) {
    let node = TestNode::start().await;
    let address = node.listen().await;
    (node, Client::connect(vec![address], Options::default()).unwrap())
}
