//! A cluster on this machine: its folder and its processes, which always end with it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_certs::Issue;
use tandem_config::ClusterConfig;
use tandem_os::clock;
use tandem_protocol::identity::{Identity, PartyRole};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use crate::plan::Plan;
use crate::process::{Process, Role};

/// How long a killed process may take to end: the kernel frees its memory meanwhile.
const KILL_PATIENCE: Duration = Duration::from_secs(10);

/// How long the kernel may take to show the command line of a new process.
const SHOWN_MAX: Span = Span::from_millis(1_000);

/// Rounds of finding and killing processes. The metaserver is killed first, so one round finds all
/// processes, and a second one those that it started at that moment.
const STOP_ROUNDS_MAX: usize = 5;

/// The default log filter, plus the debug lines that summary lines aggregate.
const LOG_EACH_KEY_SET: &str = "info,fjall=warn,lsm_tree=warn,tandem_server::summary=debug";

/// Environment variables of a test build: the step at which the metaserver dies, and the file that
/// must exist for that.
const EXIT_AT: &str = "TANDEM_EXIT_AT";
const EXIT_IF: &str = "TANDEM_EXIT_IF";

/// A cluster of real processes. Dropped, it kills them all, unless `keep` was called.
#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    directory: PathBuf,
    config: ClusterConfig,
    /// Children of this process, without those that the metaserver started.
    children: Vec<(Role, Child)>,
    /// Exit statuses of ended children, in the order in which they were collected.
    ended: Vec<(Role, ExitStatus)>,
    /// Environment variables for all started processes, in addition to this process's environment.
    environment: Vec<(String, OsString)>,
    keep: bool,
}

impl Cluster {
    /// Writes `cluster.toml` and missing certificates into `directory`, without starting a process.
    ///
    /// # Errors
    /// The directory is not the tools' own or cannot be written, or an earlier cluster runs in it.
    pub fn create(binary: &Path, directory: &Path, plan: &Plan) -> Result<Cluster> {
        let show = directory.display();
        crate::scratch::claim(directory)?;
        let directory = directory.canonicalize().with_context(|| format!("finding {show}"))?;
        let path = directory.join("cluster.toml");
        let running = Process::all(&path)?;
        if let Some(process) = running.first() {
            bail!("a cluster still runs from {show} (process {}): stop it first", process.pid);
        }
        std::fs::write(&path, plan.cluster_toml()?)
            .with_context(|| format!("writing {}", path.display()))?;
        std::fs::create_dir_all(directory.join("logs")).with_context(|| format!("in {show}"))?;
        let config = ClusterConfig::load(&path)?;
        tandem_certs::init(&config, Issue::default()).context("making certificates")?;
        Ok(Cluster {
            binary: binary.to_owned(),
            directory,
            config,
            children: Vec::new(),
            ended: Vec::new(),
            environment: Vec::from_iter(
                plan.logs_each_key_set.then(|| ("TANDEM_LOG".to_owned(), LOG_EACH_KEY_SET.into())),
            ),
            keep: false,
        })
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
            ended: Vec::new(),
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

    /// The log folders of the processes: `logs` for those started here, the state directories for
    /// others.
    #[must_use]
    pub fn logs(&self) -> Vec<PathBuf> {
        let started = self.directory.join("logs");
        std::iter::once(started)
            .chain(self.config.servers().iter().map(|it| it.state.clone()))
            .collect()
    }

    /// Uses another program for all processes that are started later.
    pub fn become_binary(&mut self, binary: &Path) {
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
        self.start(Role::Meta, "meta", &["--role", "meta"], &[])
    }

    /// Starts a metaserver that dies as by SIGKILL when a recovery enters `step`, once `doom_meta`
    /// was called. Needs a binary with the feature `hooks`.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_meta_to_die_at(&mut self, step: &str) -> Result<()> {
        let doom = self.doom();
        let environment = [(EXIT_AT, OsStr::new(step)), (EXIT_IF, doom.as_os_str())];
        self.start(Role::Meta, "meta", &["--role", "meta"], &environment)
    }

    /// Starts one of several metaservers, number 1 or a further one. With `step` it dies as one
    /// that `start_meta_to_die_at` starts.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_metaserver(&mut self, number: u16, step: Option<&str>) -> Result<()> {
        let doom = self.doom();
        let hooks = step.map(|it| [(EXIT_AT, OsStr::new(it)), (EXIT_IF, doom.as_os_str())]);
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

    /// Disarms the hook of `doom_meta`.
    ///
    /// # Errors
    /// The cluster's folder cannot be written.
    pub fn spare_meta(&self) -> Result<()> {
        std::fs::remove_file(self.doom()).context("removing the mark for the metaserver")
    }

    /// Arms the hook: the metaserver dies at the step that it was started for.
    ///
    /// # Errors
    /// The cluster's folder cannot be written.
    pub fn doom_meta(&self) -> Result<()> {
        File::create(self.doom()).context("writing a mark for the metaserver")?;
        Ok(())
    }

    fn doom(&self) -> PathBuf {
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

    /// Starts a server whose `section` is only in a file of its own. It ends with what is returned.
    ///
    /// # Errors
    /// The section is wrong, or the process cannot be started.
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
        // A process group of its own, so that an interrupt at the terminal reaches only the tool,
        // which then stops the cluster in order.
        let child = Command::new(&self.binary)
            .args(arguments)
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
            && clock::now().since(begun) < SHOWN_MAX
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

    /// Replaces `cluster.toml`, as an administrator does while the cluster runs, after making the
    /// certificates that the new file needs.
    ///
    /// # Errors
    /// The text is no good file, or cannot be written.
    pub fn rewrite(&mut self, text: &str) -> Result<()> {
        let path = self.config.path().to_path_buf();
        let config = ClusterConfig::parse(text, &path)?;
        tandem_certs::init(&config, Issue::default()).context("making certificates")?;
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
        let named = |it: &&Identity| it.role == PartyRole::Client && it.id == name;
        let identity = identities.iter().find(named).context("no such client")?;
        self.renew(identity, validity)
    }

    /// Gives `identity`, listed or not, a new certificate that is valid for `validity`.
    ///
    /// # Errors
    /// Its files cannot be written.
    pub fn renew(&self, identity: &Identity, validity: Duration) -> Result<()> {
        let options = Issue { validity, force: true, ..Issue::default() };
        tandem_certs::issue(&self.config, identity, options).context("making a certificate")?;
        Ok(())
    }

    /// Replaces all certificates by new ones of the newest CA, valid for `validity`.
    ///
    /// # Errors
    /// Files cannot be written.
    pub fn renew_all(&self, validity: Duration) -> Result<()> {
        let options = Issue { validity, force: true, ..Issue::default() };
        tandem_certs::init(&self.config, options).context("making certificates")?;
        Ok(())
    }

    /// Adds a new CA beside the old one; the new CA signs from here on.
    ///
    /// # Errors
    /// Files cannot be written.
    pub fn add_ca(&self) -> Result<()> {
        tandem_certs::add_ca(&self.config, Issue::default().ca_validity).context("making a CA")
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

    /// Kills the process of `role` as a power cut does, and waits until it has ended.
    ///
    /// # Errors
    /// The process does not run, or cannot be killed.
    pub fn kill(&mut self, role: Role) -> Result<()> {
        self.process(role)?.kill(self.config.path(), KILL_PATIENCE)?;
        self.reap();
        Ok(())
    }

    /// Kills every process of the cluster at once, as a power cut does, and waits until all have
    /// ended.
    ///
    /// # Errors
    /// A process cannot be killed.
    pub fn kill_all(&mut self) -> Result<()> {
        self.kill_those(|_| true)
    }

    /// As `kill_all`, but only processes whose role `dies`.
    ///
    /// # Errors
    /// A process cannot be killed.
    pub fn kill_those(&mut self, dies: impl Fn(Role) -> bool) -> Result<()> {
        let mut processes = self.processes()?;
        processes.retain(|it| dies(it.role));
        Process::kill_all(&processes, self.config.path(), KILL_PATIENCE)?;
        self.reap();
        Ok(())
    }

    /// Asks the processes whose role `ends` to stop, all at once, and waits until they have ended.
    ///
    /// # Errors
    /// A process still runs after `patience`.
    pub fn terminate_those(
        &mut self,
        ends: impl Fn(Role) -> bool,
        patience: Duration,
    ) -> Result<()> {
        let mut processes = self.processes()?;
        processes.retain(|it| ends(it.role));
        Process::terminate_all(&processes, self.config.path(), patience)?;
        self.reap();
        Ok(())
    }

    /// Asks the process of `role` to stop, and waits until it has ended.
    ///
    /// # Errors
    /// The process does not run, or still runs after `patience`.
    pub fn terminate(&mut self, role: Role, patience: Duration) -> Result<()> {
        self.process(role)?.terminate(self.config.path(), patience)?;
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
                process.kill(self.config.path(), KILL_PATIENCE)?;
            }
        }
        bail!("processes are left: {:?}", self.processes()?)
    }

    /// Whether every process of `role` that was started here has ended with all its threads, so
    /// that its ports and locks are free. (A process that is about to end is not in `processes`,
    /// but may hold them for a while.)
    pub fn has_ended(&mut self, role: Role) -> bool {
        self.reap();
        self.children.iter().all(|(other, _)| *other != role)
    }

    /// The exit status of the last ended process of `role` that was started here.
    pub fn exit_of(&mut self, role: Role) -> Option<ExitStatus> {
        self.reap();
        let mut ended = self.ended.iter().rev();
        ended.find(|(other, _)| *other == role).map(|(_, status)| *status)
    }

    /// Collects ended children, so that they leave the process table.
    fn reap(&mut self) {
        let Cluster { children, ended, .. } = self;
        children.retain_mut(|(role, child)| match child.try_wait() {
            Ok(None) => true,
            Ok(Some(status)) => {
                ended.push((*role, status));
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
