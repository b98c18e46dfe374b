//! The protobuf descriptors of the API, for code that handles the messages of all methods without
//! their Rust types.

use std::sync::LazyLock;

use portwarden_proto::DESCRIPTORS;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use tonic::Status;
use tonic_types::pb;

/// The types of the API, and those of the details in errors.
pub static TYPES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut types =
        DescriptorPool::decode(DESCRIPTORS).expect("the build creates valid descriptors");
    let added = types.decode_file_descriptor_set(pb::FILE_DESCRIPTOR_SET);
    added.expect("the library has valid descriptors");
    types
});

/// Finds a method by its path, `/package.Service/Method`.
pub fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let service = TYPES.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// Returns the message type of the requests for a method.
pub fn request_type(path: &str) -> Result<MessageDescriptor, Status> {
    let method = method(path).ok_or_else(|| Status::unimplemented(format!("no method {path}")))?;
    Ok(method.input())
}
