//! Corrects settings that a process inherits from its parent and that would harm it.
//!
//! Ignored and blocked signals, the mask of permissions and the limits outlive `exec`. If a parent
//! ignores SIGCHLD, the kernel reaps this process's children unseen. If it blocks SIGTERM, this
//! process never receives it. All of this is corrected before the first thread starts, because
//! threads inherit it too.

use std::env;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nix::sys::signal::SigSet;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, WaitOptions, getrlimit, setrlimit, umask, wait};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGXFSZ};
use signal_hook::{SigId, flag, low_level};

/// With a lower limit of file sizes, a server would fail during its work.
const FILE_BYTES_MIN: u64 = 256 << 20;

/// What is added to the niceness of a process that moves much data. Each step is a tenth less
/// processor time beside others.
const BULK_NICENESS: i32 = 10;

/// SIGTERM ends the process at once until its role handles the signal.
static TERMINATES_ON_SIGNAL: AtomicBool = AtomicBool::new(true);

/// Set by signals that only need to have a handler.
static IGNORED_FLAG: AtomicBool = AtomicBool::new(false);

/// The action by which SIGHUP ends the first process of a container.
static EXIT_ON_HANGUP: OnceLock<SigId> = OnceLock::new();

/// Lets signals through that the parent ignored or blocked, and lets this process use its own
/// files.
///
/// SIGINT and SIGHUP stay as they are: shells and `nohup` ignore them on purpose.
///
/// # Errors
/// The system refused.
pub fn set_right() -> io::Result<()> {
    // A handler replaces "ignored": the process learns that a child has ended, and a write beyond
    // the limit of file sizes returns an error. Processes that this one starts have the system's
    // default again.
    for signal in [SIGCHLD, SIGXFSZ] {
        flag::register(signal, &IGNORED_FLAG)?;
    }
    if std::process::id() == 1 {
        // For the first process of a container, the kernel drops every signal that has no handler.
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

/// Leaves the signals that end a process to the role's own handlers.
pub fn leave_signals_to_role() {
    TERMINATES_ON_SIGNAL.store(false, Ordering::SeqCst);
}

/// Keeps SIGHUP, which requests a reload, from ending a role that has no handlers of its own yet.
///
/// # Errors
/// The system refused.
pub fn survive_hangup() -> io::Result<()> {
    flag::register(SIGHUP, &IGNORED_FLAG)?;
    if let Some(&action) = EXIT_ON_HANGUP.get() {
        low_level::unregister(action);
    }
    Ok(())
}

/// The last signal that `Interrupts` caught; 0 = none.
static CAUGHT: AtomicUsize = AtomicUsize::new(0);

/// While this value lives, SIGINT and SIGTERM are recorded and do not end the process.
pub struct Interrupts {
    terminated_on_signal: bool,
}

/// A signal that was caught.
pub struct Signal {
    pub name: &'static str,
    /// What a shell reports for a process that this signal ended.
    pub exit_code: u8,
}

impl Interrupts {
    /// # Errors
    /// The system refused.
    pub fn catch() -> io::Result<Interrupts> {
        static REGISTERED: AtomicBool = AtomicBool::new(false);
        CAUGHT.store(0, Ordering::SeqCst);
        if !REGISTERED.swap(true, Ordering::SeqCst) {
            // A handler is permanent, so it has to end the process once this value is dropped.
            flag::register_conditional_default(SIGINT, &TERMINATES_ON_SIGNAL)?;
            for signal in [SIGINT, SIGTERM] {
                flag::register_usize(signal, &CAUGHT, signal as usize)?;
            }
        }
        Ok(Interrupts { terminated_on_signal: TERMINATES_ON_SIGNAL.swap(false, Ordering::SeqCst) })
    }

    #[must_use]
    pub fn caught(&self) -> Option<Signal> {
        let signal = u8::try_from(CAUGHT.load(Ordering::SeqCst)).ok().filter(|&it| it != 0)?;
        let name = if i32::from(signal) == SIGINT { "SIGINT" } else { "SIGTERM" };
        Some(Signal { name, exit_code: 128 + signal })
    }
}

impl Drop for Interrupts {
    fn drop(&mut self) {
        TERMINATES_ON_SIGNAL.store(self.terminated_on_signal, Ordering::SeqCst);
    }
}

/// Reaps the ended children of a process that starts none. The program that it replaced by `exec`
/// may have started some, and the first process of a container inherits all orphans.
pub fn reap_children() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Makes sure that only the role's own user can access the role's files, that they may be large
/// enough, and that there is a current folder, without which the store cannot name its own.
///
/// # Errors
/// The files may not be large enough, or the system refused. The message says what to do.
pub fn prepare_for_storage() -> Result<(), String> {
    keep_private();
    if env::current_dir().is_err() {
        // The folder was removed, so no relative path can have led anywhere.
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

/// Lets other processes of this machine go first. Threads that run already keep their priority.
pub fn let_others_first() {
    // A process may always lower its priority. Without that it only works as usual.
    let _ = rustix::process::nice(BULK_NICENESS);
}

/// Keeps other users from reading and writing the files that this process creates after this call.
pub fn keep_private() {
    mask(|inherited| inherited | Mode::RWXG | Mode::RWXO);
}

fn mask(change: impl FnOnce(Mode) -> Mode) {
    // The mask can only be read by setting it.
    let inherited = umask(Mode::RWXG | Mode::RWXO);
    umask(change(inherited));
}
