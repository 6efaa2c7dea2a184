//! The systems that Tandem is compared with: Valkey or Redis, etcd and the raw network.

pub mod certificates;
pub mod children;
pub mod disk;
pub mod echo;
pub mod etcd;
mod etcd_wire;
pub mod redis;
