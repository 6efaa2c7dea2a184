//! The process in which a server runs scripts (rule 68). Standard input is a socket to the server.
//!
//! Lua's interpreter is C code that runs clients' programs. Before the process reads one, it gives
//! up all system calls but those that use its socket, its memory and the clocks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, RawFd};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use nix::libc;
use rustix::process::{Resource, Rlimit, setrlimit};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use tandem_os::clock;
use tandem_protocol::message::ToExecutor;
use tandem_protocol::wire::executor::{self, Started};
use tandem_redis::ScriptExecutor;

/// As for an evaluation in a sidecar, whatever the server's own limit is.
const STACK_BYTES: usize = 8 << 20;

/// A backstop for the limits of the interpreter and of the script cache. It includes the 1 GiB of
/// address space that the allocator reserves at its start.
const DATA_BYTES_MAX: u64 = 1_536 << 20;

/// Every other system call fails with `EPERM`.
const ALLOWED_CALLS: &[libc::c_long] = &[
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_close,
    libc::SYS_brk,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_madvise,
    libc::SYS_futex,
    libc::SYS_sched_yield,
    libc::SYS_getrandom,
    libc::SYS_clock_gettime,
    libc::SYS_gettimeofday,
    libc::SYS_sigaltstack,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_restart_syscall,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

struct ServerSocket(BufReader<File>);

impl ServerSocket {
    fn send(&mut self, message: &impl serde::Serialize) -> io::Result<()> {
        self.0.get_mut().write_all(&executor::encode(message))
    }

    fn receive(&mut self) -> io::Result<ToExecutor> {
        let mut prefix = [0; executor::LENGTH_BYTES];
        self.0.read_exact(&mut prefix)?;
        let mut body = vec![0; executor::length(prefix)];
        self.0.read_exact(&mut body)?;
        executor::decode(&body).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Runs scripts until the server closes the socket.
pub fn run() -> ExitCode {
    // This only helps an operator. The OOM score stays that of the server: Kubernetes, and systemd
    // by default, stop a whole cgroup when the kernel kills one of its processes.
    let _ = rustix::thread::set_name(c"tandem-script");
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(serve);
    match thread.map(|thread| thread.join()) {
        Ok(Ok(Err(error))) if error.kind() == io::ErrorKind::UnexpectedEof => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Closes the files that the server has inherited, such as a pipe of its supervisor.
fn close_inherited_files() -> io::Result<()> {
    let names = std::fs::read_dir("/proc/self/fd")?.map(|entry| Ok(entry?.file_name()));
    let names: Vec<_> = names.collect::<io::Result<_>>()?;
    let numbers = names.iter().filter_map(|name| name.to_str()?.parse::<RawFd>().ok());
    for number in numbers.filter(|&number| number > libc::STDERR_FILENO) {
        // One of them was the listing, which is already closed.
        let _ = nix::unistd::close(number);
    }
    Ok(())
}

fn serve() -> io::Result<()> {
    close_inherited_files()?;
    let mut socket = ServerSocket(BufReader::new(io::stdin().as_fd().try_clone_to_owned()?.into()));
    let thread = rustix::thread::gettid().as_raw_nonzero().get();
    let started: Started = enter_sandbox().map(|()| thread).map_err(|error| format!("{error:#}"));
    socket.send(&started)?;
    started.map_err(io::Error::other)?;
    let shared = Arc::new(Mutex::new(socket));
    let socket = || shared.lock().unwrap_or_else(PoisonError::into_inner);
    let mut executor = ScriptExecutor::default();
    loop {
        let ToExecutor::Run(start) = socket().receive()? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let shared = shared.clone();
        let link = Box::new(move |steps| {
            let mut socket = shared.lock().unwrap_or_else(PoisonError::into_inner);
            match socket.send(&steps).and_then(|()| socket.receive()) {
                Ok(ToExecutor::Results(results)) => Some(results),
                Ok(ToExecutor::Cancel | ToExecutor::Run(_)) | Err(_) => None,
            }
        });
        let end = executor.run(start, link);
        socket().send(&end)?;
    }
}

/// Applies to all threads of the process, and cannot be undone.
fn enter_sandbox() -> anyhow::Result<()> {
    // The first reading of a clock may open a file.
    let _ = clock::now();
    for (resource, limit) in [(Resource::Data, DATA_BYTES_MAX), (Resource::Core, 0)] {
        let limit = rustix::process::getrlimit(resource).maximum.unwrap_or(limit).min(limit);
        setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })
            .context("cannot lower a resource limit")?;
    }
    let allowed = BTreeMap::from_iter(ALLOWED_CALLS.iter().map(|&call| (call, Vec::new())));
    let filter = SeccompFilter::new(
        allowed,
        SeccompAction::Errno(libc::EPERM as u32),
        SeccompAction::Allow,
        std::env::consts::ARCH.try_into()?,
    );
    seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter?)?)
        .context("cannot install a seccomp filter")
}
