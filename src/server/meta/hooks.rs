//! Test builds only: kills the metaserver with SIGKILL when a recovery enters a given step.
//!
//! `TANDEM_EXIT_AT` names the step: `invalidate`, `copy-primary`, `copy-secondary` or `resume`. At
//! that point the step is durable, and no later message has been sent. If `TANDEM_EXIT_IF` is set,
//! the hook fires only while that file exists. A test can thus ignore earlier recoveries, such as a
//! spurious one on a busy machine.

use std::path::Path;

use rustix::process::{Signal, getpid, kill_process};
use tandem_metaserver::effect::MetaEvent;
use tandem_protocol::records::RecoveryStep;

/// Kills the process if `note` reports that a recovery has entered the configured step.
pub fn exit_at(note: &MetaEvent) {
    let Ok(step) = std::env::var("TANDEM_EXIT_AT") else { return };
    let entered = match note {
        MetaEvent::RecoveryStarted { .. } => "invalidate",
        MetaEvent::RecoveryStep { step: RecoveryStep::CopyPrimary, .. } => "copy-primary",
        MetaEvent::RecoveryStep { step: RecoveryStep::CopySecondary, .. } => "copy-secondary",
        MetaEvent::RecoveryStep { step: RecoveryStep::Resume, .. } => "resume",
        _ => return,
    };
    let doomed = std::env::var_os("TANDEM_EXIT_IF").is_none_or(|file| Path::new(&file).exists());
    if entered == step && doomed {
        tracing::error!(step, "test hook: killing the metaserver");
        kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
        // Reached only if the kernel delivers the signal late.
        std::process::abort();
    }
}
