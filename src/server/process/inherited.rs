//! Resets harmful process attributes that are inherited from the parent.
//!
//! Ignored and blocked signals, the umask and resource limits survive `exec`. If the parent ignores
//! SIGCHLD, the kernel reaps this process's children unnoticed. If it blocks SIGTERM, this process
//! never receives it. These attributes are reset before the first thread starts, because threads
//! inherit them too.

use std::env;
use std::fs;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nix::sys::signal::SigSet;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, WaitOptions, getrlimit, setrlimit, umask, wait};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGXFSZ};
use signal_hook::{SigId, flag, low_level};

/// The lowest file size limit under which a server can operate.
const FILE_BYTES_MIN: u64 = 256 << 20;

/// The niceness increment for bulk transfers. Each step costs about a tenth of the CPU share under
/// contention.
const BULK_NICENESS: i32 = 10;

/// Whether SIGTERM terminates the process immediately, as it does until the role handles signals.
static TERMINATES_ON_SIGNAL: AtomicBool = AtomicBool::new(true);

/// Set by signals that only need some handler. Never read.
static IGNORED_FLAG: AtomicBool = AtomicBool::new(false);

/// The handler that makes SIGHUP terminate PID 1 of a container.
static EXIT_ON_HANGUP: OnceLock<SigId> = OnceLock::new();

/// Unblocks signals, restores those that the parent ignored, and makes sure that the umask lets
/// this process access its own files.
///
/// SIGINT and SIGHUP are left unchanged, because shells and `nohup` ignore them on purpose.
///
/// # Errors
/// A system call failed.
pub fn reset_signals_and_umask() -> io::Result<()> {
    // A handler replaces SIG_IGN: the process sees its children exit, and a write beyond the file
    // size limit returns an error. Child processes get the default disposition again.
    for signal in [SIGCHLD, SIGXFSZ] {
        flag::register(signal, &IGNORED_FLAG)?;
    }
    if std::process::id() == 1 {
        // For PID 1, the kernel drops every signal that has no handler.
        for signal in [SIGTERM, SIGINT, SIGHUP, SIGQUIT] {
            let action =
                flag::register_conditional_shutdown(signal, 128 + signal, &TERMINATES_ON_SIGNAL)?;
            if signal == SIGHUP {
                EXIT_ON_HANGUP.get_or_init(|| action);
            }
        }
    } else {
        flag::register_conditional_default(SIGTERM, &TERMINATES_ON_SIGNAL)?;
    }
    SigSet::all().thread_unblock()?;
    mask(|inherited| inherited - Mode::RWXU);
    Ok(())
}

/// Leaves terminating signals to the role's own handlers.
pub fn disable_default_termination() {
    TERMINATES_ON_SIGNAL.store(false, Ordering::SeqCst);
}

/// Keeps SIGHUP, which requests a reload, from terminating a role that has no handlers yet.
///
/// # Errors
/// The handler cannot be installed.
pub fn survive_hangup() -> io::Result<()> {
    flag::register(SIGHUP, &IGNORED_FLAG)?;
    if let Some(&action) = EXIT_ON_HANGUP.get() {
        low_level::unregister(action);
    }
    Ok(())
}

/// Whether this process ignores `signal`, as after `&` in a script or under `nohup`.
#[must_use]
pub fn is_ignored(signal: i32) -> bool {
    is_in_status_mask("SigIgn:", signal)
}

fn is_in_status_mask(field: &str, signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    let mask = mask.and_then(|it| u128::from_str_radix(it.trim(), 16).ok()).unwrap_or(0);
    mask & (1 << (signal - 1)) != 0
}

/// The last signal that `SignalCatchGuard` caught, or 0.
static CAUGHT: AtomicUsize = AtomicUsize::new(0);

/// False only while a `SignalCatchGuard` exists, also in a command that handles the other signals.
static TERMINATES_ON_HANGUP: AtomicBool = AtomicBool::new(true);

/// While this guard exists, SIGINT and SIGTERM are recorded and do not terminate the process.
/// Neither does SIGHUP, unless it was already ignored or handled.
pub struct SignalCatchGuard {
    terminated_on_signal: bool,
    terminated_on_hangup: bool,
}

/// A signal that was caught.
pub struct CaughtSignal {
    pub name: &'static str,
    /// The exit code that a shell reports for a process that this signal killed.
    pub exit_code: u8,
}

impl SignalCatchGuard {
    /// # Errors
    /// The handlers cannot be installed.
    pub fn catch() -> io::Result<SignalCatchGuard> {
        static REGISTERED: AtomicBool = AtomicBool::new(false);
        CAUGHT.store(0, Ordering::SeqCst);
        if !REGISTERED.swap(true, Ordering::SeqCst) {
            // A handler is permanent, so it must terminate the process after this guard is dropped.
            flag::register_conditional_default(SIGINT, &TERMINATES_ON_SIGNAL)?;
            for signal in [SIGINT, SIGTERM] {
                flag::register_usize(signal, &CAUGHT, signal as usize)?;
            }
            if !is_ignored(SIGHUP) && !is_in_status_mask("SigCgt:", SIGHUP) {
                flag::register_conditional_default(SIGHUP, &TERMINATES_ON_HANGUP)?;
                flag::register_usize(SIGHUP, &CAUGHT, SIGHUP as usize)?;
            }
        }
        Ok(SignalCatchGuard {
            terminated_on_signal: TERMINATES_ON_SIGNAL.swap(false, Ordering::SeqCst),
            terminated_on_hangup: TERMINATES_ON_HANGUP.swap(false, Ordering::SeqCst),
        })
    }

    #[must_use]
    pub fn caught(&self) -> Option<CaughtSignal> {
        let signal = u8::try_from(CAUGHT.load(Ordering::SeqCst)).ok().filter(|&it| it != 0)?;
        let name = low_level::signal_name(signal.into())?;
        Some(CaughtSignal { name, exit_code: 128 + signal })
    }
}

impl Drop for SignalCatchGuard {
    fn drop(&mut self) {
        TERMINATES_ON_SIGNAL.store(self.terminated_on_signal, Ordering::SeqCst);
        TERMINATES_ON_HANGUP.store(self.terminated_on_hangup, Ordering::SeqCst);
    }
}

/// Keeps SIGHUP from terminating the process.
///
/// # Errors
/// The handler cannot be installed.
pub fn ignore_hangup() -> io::Result<()> {
    flag::register(SIGHUP, std::sync::Arc::default()).map(drop)
}

/// Reaps all children of a server: its script executors, those that it has inherited through
/// `exec`, and the orphans that PID 1 of a container adopts.
pub fn reap_children() {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if let Some(signal) = status.terminating_signal() {
            tracing::info!(pid = pid.as_raw_pid(), signal, "a signal has ended a child process");
        }
    }
}

/// Prepares a role that stores data: restricts the umask, raises the file size limit, and ensures a
/// valid working directory, which the storage library needs to resolve paths.
///
/// # Errors
/// The file size limit is too low, or a system call failed. The message includes a remedy.
pub fn prepare_for_storage() -> Result<(), String> {
    restrict_umask();
    if env::current_dir().is_err() {
        // The working directory was removed, so no relative path can have been valid.
        env::set_current_dir("/")
            .map_err(|error| format!("cannot change the working directory to /: {error}"))?;
    }
    let Rlimit { current, maximum } = getrlimit(Resource::Fsize);
    if current == maximum {
        // Nothing to raise.
    } else if let Err(error) = setrlimit(Resource::Fsize, Rlimit { current: maximum, maximum }) {
        return Err(format!("cannot raise the file size limit: {error}"));
    }
    match maximum {
        Some(bytes) if bytes < FILE_BYTES_MIN => Err(format!(
            "the file size limit is {bytes} bytes, but Tandem needs at least {FILE_BYTES_MIN}: \
             raise the limit (`ulimit -f unlimited`, or LimitFSIZE=infinity in a systemd unit)"
        )),
        Some(_) | None => Ok(()),
    }
}

/// Lowers the CPU priority of this thread and of threads that it starts later.
pub fn lower_priority() {
    // Lowering the priority needs no privilege, and a failure is harmless.
    let _ = rustix::process::nice(BULK_NICENESS);
}

/// Makes files that are created from now on inaccessible to other users.
pub fn restrict_umask() {
    mask(|inherited| inherited | Mode::RWXG | Mode::RWXO);
}

fn mask(change: impl FnOnce(Mode) -> Mode) {
    // The umask can only be read by setting it.
    let inherited = umask(Mode::RWXG | Mode::RWXO);
    umask(change(inherited));
}
