//! The Debian package's maintainer scripts and metadata, the units, and the Compose file.
//!
//! Goal: an upgrade changes no permissions and stops nothing, a removal stops the units, and a
//! purge keeps the user's files. Containers survive a reboot and see edits to `cluster.toml`.
//! A bundle leaves no failed unit running, and the death of a child process stops no unit.
//! Method: the scripts run in a mount namespace with an empty `/etc` and `/run`, where mocks record
//! the commands that would change the system. The other files are read.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::write_executable;
use crate::cluster::harness::network::{isolated, run};

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

pub(super) fn read(path: &str) -> String {
    fs::read_to_string(source(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// A machine with systemd, on which the user `tandem` exists. Only for use within `isolated`.
struct MockSystem {
    mocks: TempDir,
}

impl MockSystem {
    fn new() -> MockSystem {
        let mocks = tempfile::tempdir().expect("a temporary directory");
        for name in ["getent", "useradd", "install", "systemctl", "deb-systemd-invoke"] {
            let text = format!("#!/bin/sh\necho {name} \"$@\" >>/run/calls\n");
            write_executable(&mocks.path().join(name), &text);
        }
        run("mount", "-t tmpfs tmpfs /run");
        run("mount", "-t tmpfs tmpfs /etc");
        fs::create_dir_all("/run/systemd/system").expect("the mount is private");
        MockSystem { mocks }
    }

    /// Runs a maintainer script, and returns the mocked commands that it ran, one per line.
    fn run(&self, script: &str, arguments: &[&str]) -> String {
        fs::write("/run/calls", "").expect("the mount is private");
        let status = Command::new(source("tools/packaging/debian").join(script))
            .args(arguments)
            .env("PATH", format!("{}:/usr/bin:/bin", self.mocks.path().display()))
            .status();
        assert!(status.expect("the script is executable").success(), "{script} {arguments:?}");
        fs::read_to_string("/run/calls").expect("it was written")
    }
}

#[test]
fn maintainer_scripts_install_upgrade_remove_and_purge() {
    isolated(|| {
        let system = MockSystem::new();
        let calls = system.run("postinst", &["configure"]);
        assert!(calls.contains("install -d -o root -g tandem -m 750 /etc/tandem"), "{calls}");

        let wants = Path::new("/etc/systemd/system/multi-user.target.wants");
        let (unit, config) = (wants.join("tandem-server@2.service"), "/etc/tandem/cluster.toml");
        for file in [&unit, Path::new(config)] {
            fs::create_dir_all(file.parent().expect("a directory")).expect("the mount is private");
            fs::write(file, "").expect("the mount is private");
        }
        let upgrade = system.run("prerm", &["upgrade", "2"])
            + &system.run("postrm", &["upgrade", "2"])
            + &system.run("postinst", &["configure", "1"]);
        assert_eq!(upgrade, "getent passwd tandem\nsystemctl --system daemon-reload\n");

        assert_eq!(
            system.run("prerm", &["remove"]),
            "deb-systemd-invoke stop tandem-server@*.service\n\
             deb-systemd-invoke stop tandem-meta.service\n"
        );
        system.run("postrm", &["remove"]);
        assert!(unit.exists(), "a reinstall finds the unit enabled");
        system.run("postrm", &["purge"]);
        assert!(!unit.exists() && Path::new(config).exists());
    });
}

#[test]
fn a_bundle_disables_a_unit_that_did_not_start() {
    let functions = read("src/cli/commands/setup/functions.sh");
    let mock = r#"systemctl() { echo "$@"; [ "$1" != enable ]; }"#;
    let script = format!("{functions}\n{mock}\nstart tandem-sidecar@app.service");
    let output = Command::new("sh").args(["-c", &script]).output().expect("there is a shell");
    let calls = String::from_utf8_lossy(&output.stdout);
    assert!(calls.ends_with("disable --quiet --now tandem-sidecar@app.service\n"), "{calls}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn units_with_child_processes_survive_an_oom_kill() {
    for unit in ["tandem-server@.service", "tandem-meta.service"] {
        let text = read(&format!("tools/packaging/{unit}"));
        assert!(text.contains("\nOOMPolicy=continue\n") && text.contains("\nKillMode="), "{unit}");
    }
}

#[test]
fn the_package_declares_its_dependencies_and_version() {
    let manifest = read("Cargo.toml");
    let depends = manifest.lines().find(|it| it.starts_with("depends = ")).expect("dependencies");
    assert!(depends.contains("passwd") && depends.contains("procps"), "{depends}");
    let entry = format!("tandem ({}-", env!("CARGO_PKG_VERSION"));
    assert!(read("tools/packaging/debian/changelog").starts_with(&entry), "add {entry}1)");
}

#[test]
fn containers_survive_a_reboot_and_mount_only_directories() {
    let compose = read("tools/packaging/compose.yaml");
    assert!(compose.contains("\n  restart: always\n"));
    let mounts = compose.split('"').filter(|it| it.starts_with("./"));
    let sources: Vec<&str> = mounts.filter_map(|it| it.split(':').next()).collect();
    assert!(!sources.is_empty());
    for mounted in sources {
        let mounted = source("tools/packaging").join(mounted);
        assert!(mounted.join("cluster.toml").is_file(), "{}", mounted.display());
        assert!(mounted.join("certs").is_dir(), "the volume needs a mount point");
    }
}
