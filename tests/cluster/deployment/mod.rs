//! Packages, service managers, containers and host names.

mod containers;
mod host_names;
mod orchestrators;
mod packaging;
mod parent_process;
mod recreated_cluster;
mod scratch_directories;
mod services;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn write_executable(path: &Path, text: &str) {
    fs::write(path, text).expect("the directory is writable");
    fs::set_permissions(path, Permissions::from_mode(0o755)).expect("the file is writable");
}
