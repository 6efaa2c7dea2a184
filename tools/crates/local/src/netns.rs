//! Named network namespaces, for the partition tests and the chaos tests.
//!
//! The caller must already run in private user, network and mount namespaces. It builds its own
//! topology with [`ip`].

use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The remedy if namespaces are not permitted.
pub const REMEDY: &str = "this needs `ip` (apt install iproute2), `unshare` (apt install \
    util-linux) and user namespaces: run as root, or sysctl kernel.unprivileged_userns_clone=1 \
    and kernel.apparmor_restrict_unprivileged_userns=0";

/// Enables `ip netns add` and the loopback interface.
///
/// # Errors
/// `mount` or `ip` fails.
pub fn prepare() -> Result<()> {
    // `ip netns` keeps its namespaces under /run, which belongs to the host.
    run("mount", "-t tmpfs tmpfs /run")?;
    ip("link set lo up")
}

/// Runs `work` on a thread inside `namespace`. Its sockets, processes and threads stay there.
///
/// # Errors
/// The namespace cannot be entered.
pub fn within<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let entered = scope.spawn(|| -> Result<T> {
            let path = format!("/run/netns/{namespace}");
            let file = File::open(&path).with_context(|| format!("opening {path}"))?;
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
                .with_context(|| format!("entering {path}"))?;
            Ok(work())
        });
        entered.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs `ip` with space-separated arguments.
///
/// # Errors
/// The command fails.
pub fn ip(arguments: &str) -> Result<()> {
    run("ip", arguments)
}

/// Runs `program` with space-separated arguments.
///
/// # Errors
/// The command fails.
pub fn run(program: &str, arguments: &str) -> Result<()> {
    let output = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .with_context(|| format!("{program} cannot be run: {REMEDY}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {arguments}: {stderr}; {REMEDY}");
    Ok(())
}
