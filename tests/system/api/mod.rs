//! The command line, gRPC and JSON: requests, responses and errors.

mod discovery;
mod json;
