//! Checks that an older binary can neither back up, open nor join a finalized cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{Role, Testbed, wait};
use tandem_protocol::types::ServerId;

use super::cli::Cli;

const SERVER: ServerId = ServerId(1);

/// Runs after the load has stopped, and leaves the cluster healthy.
pub fn check(testbed: &mut Testbed, old: &Cli, new: &Path) -> Result<()> {
    let backup = testbed.cluster.directory().join("old-backup");
    let message = old.run_failing(&["admin", "backup", &backup.to_string_lossy()])?;
    println!("  older backup: {message}");

    for role in [Role::Meta, Role::Server(SERVER)] {
        testbed.stop(role)?;
        testbed.cluster.set_binary(&old.binary);
        start(testbed, role)?;
        wait::until("the exit of the older process", HEALTH_TIMEOUT, || {
            testbed.cluster.has_exited(role).then_some(()).ok_or_else(|| "it runs".to_owned())
        })?;
        let status = testbed.cluster.exit_status(role).context("it has exited")?;
        ensure!(!status.success(), "the older {role:?} reported no error");
        println!(
            "  older {}: {}",
            log_name(role),
            log(testbed, role)?.lines().last().unwrap_or("")
        );
        if role != Role::Meta {
            check_empty_server(testbed)?;
        }
        testbed.cluster.set_binary(new);
        start(testbed, role)?;
        testbed.until_healthy()?;
    }
    Ok(())
}

/// Starts the older server without its directory, so that only the metaserver can refuse it.
fn check_empty_server(testbed: &mut Testbed) -> Result<()> {
    let role = Role::Server(SERVER);
    let state = testbed.cluster.config().server(SERVER).context("it is listed")?.state.clone();
    let aside = state.with_extension("aside");
    fs::rename(&state, &aside)?;
    start(testbed, role)?;
    let line = wait::until("the metaserver's refusal", HEALTH_TIMEOUT, || {
        let log = log(testbed, role).map_err(|error| error.to_string())?;
        let refusal = log.lines().find(|it| it.contains("the cluster is at format "));
        refusal.map(str::to_owned).ok_or_else(|| log.lines().last().unwrap_or("").to_owned())
    })?;
    println!("  older, empty server: {line}");
    testbed.cluster.kill(role)?;
    fs::remove_dir_all(&state)?;
    Ok(fs::rename(&aside, &state)?)
}

fn start(testbed: &mut Testbed, role: Role) -> Result<()> {
    match role {
        Role::Server(id) => testbed.cluster.start_server(id),
        Role::Meta | Role::Standby(_) | Role::Client => testbed.cluster.start_meta(),
    }
}

fn log_name(role: Role) -> String {
    if let Role::Server(id) = role { format!("server-{}", id.0) } else { "meta".to_owned() }
}

fn log(testbed: &Testbed, role: Role) -> Result<String> {
    let path = testbed.cluster.directory().join(format!("logs/{}.log", log_name(role)));
    fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))
}
