//! Generates the Rust code of `proto/`. It uses a compiler written in Rust, so the build does not
//! need `protoc`.

use std::path::PathBuf;

use prost::Message as _;
use tonic_prost_build::FileDescriptorSet;

/// A symbolic link, because a published crate has only the files in its own directory.
const DIRECTORY: &str = "proto";
const PROTOS: [&str; 9] = [
    "portwarden/v1/allocator.proto",
    "portwarden/v1/queue.proto",
    "portwarden/v1/history.proto",
    "portwarden/v1/workers.proto",
    "portwarden/v1/leases.proto",
    "portwarden/v1/cluster.proto",
    "portwarden/v1/errors.proto",
    "portwarden/v1/tokens.proto",
    "portwarden/peer/v1/peer.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={DIRECTORY}");
    let descriptors = protox::compile(PROTOS, [DIRECTORY])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    let (peer, api) =
        descriptors.file.into_iter().partition(|file| file.package() == "portwarden.peer.v1");
    let config = || tonic_prost_build::configure().btree_map(".");
    config()
        .bytes(".")
        .extern_path(".portwarden.v1", "crate::v1")
        .compile_fds(FileDescriptorSet { file: peer })?;

    // Nodes serve the API for clients through their own list of methods, so it needs no generated
    // server.
    let mut config = config().build_server(false);
    if cfg!(feature = "serde") {
        // A field that is missing in the JSON gets its default value.
        config = config
            .type_attribute(".portwarden.v1", "#[derive(serde::Serialize, serde::Deserialize)]")
            .message_attribute(".portwarden.v1", "#[serde(default)]");
    }
    config.compile_fds(FileDescriptorSet { file: api })?;
    Ok(())
}
