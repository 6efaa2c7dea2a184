//! Tests with real processes: the `tandem` binary, QUIC, certificates and signals.
//!
//! These tests use only what a user has: `cluster.toml`, the client library and the command line.
//! Each directory covers one subject, and `harness` holds the code that they share.

mod admin;
mod backup;
mod cli;
mod coordination;
mod deployment;
mod disk;
mod failover;
mod harness;
mod kv;
mod metaserver;
mod monitoring;
mod redis;
mod security;
