//! Test builds only: the metaserver dies, as by SIGKILL, when a recovery enters a named step.
//!
//! `TANDEM_EXIT_AT` names the step: `invalidate`, `copy-primary`, `copy-secondary` or `resume`. By
//! then the step is durable, and no later message has been sent. `TANDEM_EXIT_IF` names a file.
//! While that is missing, the metaserver goes on: so a test is not disturbed by an earlier
//! recovery, such as that of a server that was late on a busy machine.

use std::path::Path;

use rustix::process::{Signal, getpid, kill_process};
use tandem_metaserver::effect::MetaNote;
use tandem_protocol::records::Step;

/// Ends the process if `note` says that a recovery entered the step that the environment names.
pub fn exit_at(note: &MetaNote) {
    let Ok(step) = std::env::var("TANDEM_EXIT_AT") else { return };
    let entered = match note {
        MetaNote::RecoveryStarted { .. } => "invalidate",
        MetaNote::RecoveryStep { step: Step::CopyPrimary, .. } => "copy-primary",
        MetaNote::RecoveryStep { step: Step::CopySecondary, .. } => "copy-secondary",
        MetaNote::RecoveryStep { step: Step::Resume, .. } => "resume",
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
