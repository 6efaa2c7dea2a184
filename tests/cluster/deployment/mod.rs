//! Packages, service managers, containers and host names.

mod containers;
mod host_names;
mod orchestrators;
mod packaging;
mod parent_process;
mod recreated_cluster;
mod scratch_directories;
mod services;
