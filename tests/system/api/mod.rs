//! The command line, gRPC and JSON: requests, responses and errors.

mod confirmation;
mod discovery;
mod json;
