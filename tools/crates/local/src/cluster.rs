//! A local cluster: its directory and its processes, which are killed on drop.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::Signal;
use tandem_certs::IssueOptions;
use tandem_config::ClusterConfig;
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use crate::plan::ClusterSpec;
use crate::process::{Process, Role};

/// How long a killed process may take to exit while the kernel frees its memory.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the kernel may take to show the command line of a new process.
const CMDLINE_TIMEOUT: Span = Span::from_millis(1_000);

/// Rounds of finding and killing processes. The metaserver is killed first, so one round kills all
/// existing processes, and a second round any that the metaserver had just spawned.
const STOP_ROUNDS_MAX: usize = 5;

/// The default log filter, plus the debug lines that summary lines aggregate.
const LOG_EACH_KEY_SET: &str = "info,fjall=warn,lsm_tree=warn,tandem_server::summary=debug";

/// Failpoint variables of a test build: the recovery step at which the metaserver crashes, and the
/// file whose existence arms the failpoint.
const EXIT_AT: &str = "TANDEM_EXIT_AT";
const EXIT_IF: &str = "TANDEM_EXIT_IF";

/// A cluster of real processes. Dropping it kills them all, unless `keep` was called.
#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    directory: PathBuf,
    config: ClusterConfig,
    /// Children of this process, without those that the metaserver started.
    children: Vec<(Role, Child)>,
    /// The exit statuses of reaped children, oldest first.
    exited: Vec<(Role, ExitStatus)>,
    /// Environment variables for all started processes, in addition to this process's environment.
    environment: Vec<(String, OsString)>,
    keep: bool,
}

impl Cluster {
    /// Writes `cluster.toml` and any missing certificates into `directory`, without starting a
    /// process.
    ///
    /// # Errors
    /// The directory is not a scratch directory or cannot be written, or a cluster is running in
    /// it.
    pub fn create(binary: &Path, directory: &Path, plan: &ClusterSpec) -> Result<Cluster> {
        let show = directory.display();
        crate::scratch::claim(directory)?;
        let directory = directory.canonicalize().with_context(|| format!("finding {show}"))?;
        let path = directory.join("cluster.toml");
        let running = Process::all(&path)?;
        if let Some(process) = running.first() {
            bail!(
                "a cluster is still running from {show} (process {}): stop it first",
                process.pid
            );
        }
        std::fs::write(&path, plan.cluster_toml()?)
            .with_context(|| format!("writing {}", path.display()))?;
        std::fs::create_dir_all(directory.join("logs")).with_context(|| format!("in {show}"))?;
        let mut cluster = Cluster::open(binary, &directory)?;
        tandem_certs::init(&cluster.config, IssueOptions::default())
            .context("making certificates")?;
        cluster.keep = false;
        if plan.logs_each_key_set {
            cluster.environment.push(("TANDEM_LOG".to_owned(), LOG_EACH_KEY_SET.into()));
        }
        Ok(cluster)
    }

    /// Opens the cluster whose files are in `directory`, running or not.
    ///
    /// # Errors
    /// There is no cluster.
    pub fn open(binary: &Path, directory: &Path) -> Result<Cluster> {
        let show = directory.display();
        let directory = directory.canonicalize().with_context(|| format!("finding {show}"))?;
        let config = ClusterConfig::load(directory.join("cluster.toml"))?;
        Ok(Cluster {
            binary: binary.to_owned(),
            directory,
            config,
            children: Vec::new(),
            exited: Vec::new(),
            environment: Vec::new(),
            keep: true,
        })
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    #[must_use]
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// The log directories: `logs` for processes started here, and the state directories for
    /// spawned servers.
    #[must_use]
    pub fn logs(&self) -> Vec<PathBuf> {
        let started = self.directory.join("logs");
        std::iter::once(started)
            .chain(self.config.servers().iter().map(|it| it.state.clone()))
            .collect()
    }

    /// Uses another binary for all processes that are started later.
    pub fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Sets environment variables for all processes that are started later, in addition to this
    /// process's environment.
    pub fn set_environment(&mut self, environment: Vec<(String, OsString)>) {
        self.environment = environment;
    }

    /// Starts the metaserver, which with `spawn` starts the servers.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_meta(&mut self) -> Result<()> {
        self.start_metaserver(1, None)
    }

    /// Starts the server or the metaserver of `role`.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_role(&mut self, role: Role) -> Result<()> {
        match role {
            Role::Server(id) => self.start_server(id),
            Role::Standby(number) => self.start_metaserver(number, None),
            Role::Meta | Role::Client => self.start_meta(),
        }
    }

    /// Starts a metaserver with a failpoint: once `arm_meta_failpoint` has armed it, the process
    /// crashes when a recovery enters `step`. Needs a binary with the feature `hooks`.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_meta_with_failpoint(&mut self, step: &str) -> Result<()> {
        self.start_metaserver(1, Some(step))
    }

    /// Starts metaserver `number`: 1, or a standby. `step` sets a failpoint as in
    /// `start_meta_with_failpoint`.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_metaserver(&mut self, number: u16, step: Option<&str>) -> Result<()> {
        let failpoint_file = self.failpoint_file();
        let hooks =
            step.map(|it| [(EXIT_AT, OsStr::new(it)), (EXIT_IF, failpoint_file.as_os_str())]);
        let environment = hooks.as_ref().map_or(&[][..], |it| it.as_slice());
        let id = number.to_string();
        match number {
            1 => self.start(Role::Meta, "meta", &["--role", "meta"], environment),
            _ => {
                let arguments = ["--role", "meta", "--id", &id];
                self.start(Role::Standby(number), &format!("meta-{id}"), &arguments, environment)
            }
        }
    }

    /// Disarms the metaserver's failpoint.
    ///
    /// # Errors
    /// The cluster's directory cannot be written.
    pub fn disarm_meta_failpoint(&self) -> Result<()> {
        std::fs::remove_file(self.failpoint_file())
            .context("removing the marker file for the metaserver")
    }

    /// Arms the metaserver's failpoint.
    ///
    /// # Errors
    /// The cluster's directory cannot be written.
    pub fn arm_meta_failpoint(&self) -> Result<()> {
        File::create(self.failpoint_file()).context("writing a marker file for the metaserver")?;
        Ok(())
    }

    fn failpoint_file(&self) -> PathBuf {
        self.directory.join("doom")
    }

    /// Starts a server.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_server(&mut self, id: ServerId) -> Result<()> {
        let number = id.0.to_string();
        let arguments = ["--role", "server", "--id", &number];
        self.start(Role::Server(id), &format!("server-{number}"), &arguments, &[])
    }

    /// Starts a server whose `section` is only in its own configuration file. Dropping the result
    /// kills that server.
    ///
    /// # Errors
    /// The section is invalid, or the process cannot be started.
    pub fn start_unlisted(&self, id: ServerId, section: &str) -> Result<Cluster> {
        let text = std::fs::read_to_string(self.config.path())? + section;
        let mut own = Cluster::open(&self.binary, &self.directory)?;
        own.config = ClusterConfig::parse(&text, self.directory.join(format!("{id}.toml")))?;
        own.keep = false;
        own.rewrite(&text)?;
        own.start_server(id)?;
        Ok(own)
    }

    /// Starts the metaserver and those servers that it does not start itself.
    ///
    /// # Errors
    /// A process cannot be started.
    pub fn start_all(&mut self) -> Result<()> {
        self.start_meta()?;
        let own: Vec<ServerId> =
            self.config.servers().iter().filter(|it| !it.spawn).map(|it| it.id).collect();
        own.into_iter().try_for_each(|id| self.start_server(id))
    }

    fn start(
        &mut self,
        role: Role,
        name: &str,
        arguments: &[&str],
        environment: &[(&str, &OsStr)],
    ) -> Result<()> {
        let path = self.directory.join("logs").join(format!("{name}.log"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| format!("writing {}", path.display()))?;
        // A separate process group, so that Ctrl-C reaches only the tool, which then stops the
        // cluster.
        let child = Command::new(&self.binary)
            .args(arguments)
            .env("TANDEM_SHARED_DISK", "1")
            .env("TANDEM_CRASH_BACKOFF_MS", "0")
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .envs(environment.iter().copied())
            .arg("--config")
            .arg(self.config.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("sharing a log file")?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("starting {}", self.binary.display()))?;
        let (id, begun) = (child.id(), clock::now());
        self.children.push((role, child));
        // The kernel shows the command line of a new process a little later.
        while std::fs::read(format!("/proc/{id}/cmdline")).is_ok_and(|it| it.is_empty())
            && clock::now().since(begun) < CMDLINE_TIMEOUT
        {
            std::thread::yield_now();
        }
        Ok(())
    }

    /// A command of the client role; `name` selects the certificate.
    #[must_use]
    pub fn client(&self, name: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["--role", "client", "--config"]).arg(self.config.path());
        command.args(["--as", name]).stdin(Stdio::null());
        command
    }

    /// The command that rebuilds the metaserver's state, with `arguments`.
    #[must_use]
    pub fn rebuild(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["--role", "meta", "rebuild", "--config"]).arg(self.config.path());
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Atomically replaces `cluster.toml`, after issuing the certificates that the new file needs.
    ///
    /// # Errors
    /// The text is not a valid configuration, or cannot be written.
    pub fn rewrite(&mut self, text: &str) -> Result<()> {
        let path = self.config.path().to_path_buf();
        let config = ClusterConfig::parse(text, &path)?;
        tandem_certs::init(&config, IssueOptions::default()).context("making certificates")?;
        // A process that is starting must not read an empty file.
        let next = path.with_extension("next");
        let replaced = std::fs::write(&next, text).and_then(|()| std::fs::rename(&next, &path));
        replaced.with_context(|| format!("writing {}", path.display()))?;
        self.config = config;
        Ok(())
    }

    /// Gives the client `name` a new certificate that is valid for `validity`.
    ///
    /// # Errors
    /// The cluster lists no such client, or its files cannot be written.
    pub fn renew_client(&self, name: &str, validity: Duration) -> Result<()> {
        let identities = self.config.identities();
        let named = |it: &&Identity| it.role == IdentityRole::Client && it.id == name;
        let identity = identities.iter().find(named).context("no such client")?;
        self.renew(identity, validity)
    }

    /// Gives `identity`, listed or not, a new certificate that is valid for `validity`.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn renew(&self, identity: &Identity, validity: Duration) -> Result<()> {
        let options = IssueOptions { validity, force: true, ..IssueOptions::default() };
        tandem_certs::issue(&self.config, identity, options).context("making a certificate")?;
        Ok(())
    }

    /// Reissues all certificates from the newest CA, valid for `validity`.
    ///
    /// # Errors
    /// Files cannot be written.
    pub fn renew_all(&self, validity: Duration) -> Result<()> {
        let options = IssueOptions { validity, force: true, ..IssueOptions::default() };
        tandem_certs::init(&self.config, options).context("making certificates")?;
        Ok(())
    }

    /// Starts a CA rotation: adds a new signing CA to the trust bundle.
    ///
    /// # Errors
    /// Files cannot be written.
    pub fn add_ca(&self) -> Result<()> {
        tandem_certs::add_ca(&self.config, IssueOptions::default().ca_validity)
            .context("making a CA")
    }

    /// Removes all CAs but the newest one.
    ///
    /// # Errors
    /// A certificate is still signed by an older one, or files cannot be written.
    pub fn retire_ca(&self) -> Result<()> {
        tandem_certs::retire_ca(&self.config).context("retiring a CA")?;
        Ok(())
    }

    /// All running processes of the cluster, also those that the metaserver started.
    ///
    /// # Errors
    /// The kernel's list of processes cannot be read.
    pub fn processes(&self) -> Result<Vec<Process>> {
        Process::all(self.config.path())
    }

    /// The running process of `role`.
    ///
    /// # Errors
    /// The process does not run.
    pub fn process(&self, role: Role) -> Result<Process> {
        let found = self.processes()?.into_iter().find(|it| it.role == role);
        found.with_context(|| format!("no process of the cluster is {role:?}"))
    }

    /// Sends SIGKILL to the process of `role`, and waits until it has exited.
    ///
    /// # Errors
    /// The process is not running, or cannot be killed.
    pub fn kill(&mut self, role: Role) -> Result<()> {
        self.process(role)?.kill(self.config.path(), KILL_TIMEOUT)?;
        self.reap();
        Ok(())
    }

    /// Sends SIGKILL to all processes at once, and waits until they have exited.
    ///
    /// # Errors
    /// A process cannot be killed.
    pub fn kill_all(&mut self) -> Result<()> {
        self.kill_matching(|_| true)
    }

    /// Like `kill_all`, for the processes whose role matches `filter`.
    ///
    /// # Errors
    /// A process cannot be killed.
    pub fn kill_matching(&mut self, filter: impl Fn(Role) -> bool) -> Result<()> {
        self.signal_matching(filter, Signal::KILL, KILL_TIMEOUT)
    }

    /// Sends SIGTERM to all processes whose role matches `filter`, and waits until they have
    /// exited.
    ///
    /// # Errors
    /// A process is still running after `timeout`.
    pub fn terminate_matching(
        &mut self,
        filter: impl Fn(Role) -> bool,
        timeout: Duration,
    ) -> Result<()> {
        self.signal_matching(filter, Signal::TERM, timeout)
    }

    fn signal_matching(
        &mut self,
        filter: impl Fn(Role) -> bool,
        signal: Signal,
        timeout: Duration,
    ) -> Result<()> {
        let mut processes = self.processes()?;
        processes.retain(|it| filter(it.role));
        Process::signal_all(&processes, self.config.path(), signal, timeout)?;
        self.reap();
        Ok(())
    }

    /// Sends SIGTERM to the process of `role`, and waits until it has exited.
    ///
    /// # Errors
    /// The process is not running, or is still running after `timeout`.
    pub fn terminate(&mut self, role: Role, timeout: Duration) -> Result<()> {
        self.process(role)?.terminate(self.config.path(), timeout)?;
        self.reap();
        Ok(())
    }

    /// Leaves the processes running when this is dropped.
    pub fn keep(&mut self) {
        self.keep = true;
    }

    /// Kills all processes of the cluster, the metaserver first, because it would replace servers.
    ///
    /// # Errors
    /// A process is left; the message names it.
    pub fn stop(&mut self) -> Result<()> {
        for _ in 0..STOP_ROUNDS_MAX {
            let processes = self.processes()?;
            if processes.is_empty() {
                self.reap();
                return Ok(());
            }
            for process in processes {
                process.kill(self.config.path(), KILL_TIMEOUT)?;
            }
        }
        bail!("processes are still running: {:?}", self.processes()?)
    }

    /// Whether every child with `role` has been reaped, so that its ports and locks are free. An
    /// exiting process disappears from `processes` before it releases them.
    pub fn has_exited(&mut self, role: Role) -> bool {
        self.reap();
        self.children.iter().all(|(other, _)| *other != role)
    }

    /// The exit status of the most recently reaped child with `role`.
    pub fn exit_status(&mut self, role: Role) -> Option<ExitStatus> {
        self.reap();
        let mut exited = self.exited.iter().rev();
        exited.find(|(other, _)| *other == role).map(|(_, status)| *status)
    }

    /// Reaps exited children.
    fn reap(&mut self) {
        let Cluster { children, exited, .. } = self;
        children.retain_mut(|(role, child)| match child.try_wait() {
            Ok(None) => true,
            Ok(Some(status)) => {
                exited.push((*role, status));
                false
            }
            Err(_) => false,
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        if let Err(error) = self.stop() {
            eprintln!("the cluster in {} was not stopped: {error:#}", self.directory.display());
        }
    }
}
