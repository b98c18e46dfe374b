//! The command line, gRPC and JSON: requests, responses and errors.

mod cli;
mod discovery;
mod grpc;
mod outcomes;
mod refusals;
mod tables;
