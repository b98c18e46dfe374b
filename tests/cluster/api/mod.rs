//! The command line, gRPC and JSON: requests, responses and errors.

mod cli;
mod demo;
mod discovery;
mod grpc;
mod refusals;
mod rehearsal;
mod settings;
mod tables;
