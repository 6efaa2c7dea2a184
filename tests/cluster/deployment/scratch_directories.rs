//! Goal: the tools clear only directories that they created.
//! Method: a user's directory with a `cluster.toml`, and a directory that a tool created.

use std::fs;
use std::path::Path;

use tandem::config::loopback_example;
use tandem_local::{Cluster, ClusterPaths, ClusterSpec, Testbed, scratch};

use crate::cluster::harness::BINARY;

#[test]
fn a_users_cluster_directory_is_not_cleared_or_overwritten() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (config, text) = (directory.path().join("cluster.toml"), loopback_example("mine", 2, 4700));
    fs::write(&config, &text).expect("the directory is writable");
    let place = ClusterPaths { binary: BINARY.into(), folder: directory.path().to_owned() };
    let errors = [
        Testbed::start(&place, &ClusterSpec::default()).err(),
        Cluster::create(Path::new(BINARY), directory.path(), &ClusterSpec::default()).err(),
    ];
    for error in errors {
        let error = error.expect("the directory is refused").to_string();
        assert!(error.contains("was not created by this tool"), "{error}");
    }
    assert_eq!(fs::read_to_string(&config).expect("the file is kept"), text);
}

#[test]
fn a_directory_that_a_tool_created_is_cleared() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let directory = parent.path().join("run");
    scratch::claim(&directory).expect("the directory is new");
    fs::write(directory.join("log"), "old").expect("the directory is writable");
    scratch::clear(&directory).expect("the directory is marked");
    assert!(!directory.join("log").exists());
}
