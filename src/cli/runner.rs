//! Runs a task: sets up the process, connects a client, and explains a failure.

use std::time::Duration;

use tandem_client::{Client, ConnectError, block_on};
use tandem_config::ClusterConfig;
use tandem_server::process::{inherited, memory, open_files};
use tandem_server::{Exit, print_stderr, start_logs_if_requested};

use crate::command::{ClientTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output;
use crate::parser::globals::GlobalOptions;
use crate::unreachable::UnreachableWarning;

/// The default of `--timeout`. The runner adds the transfer time of the largest allowed value.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the task of this process's command line.
pub fn run(task: &ValidatedTask, globals: &GlobalOptions) -> Result<Exit, CommandError> {
    match task {
        ValidatedTask::Print(text) => Ok(output::flushed(text.as_bytes()).map(|()| Exit::Success)?),
        ValidatedTask::Process(task) => task.run(globals),
        ValidatedTask::Local(task) => {
            start_logs_if_requested();
            task.run(globals)
        }
        ValidatedTask::Client(task) => {
            let profile = task.profile();
            if let Some(exit) = profile.supervise.and_then(|supervise| supervise()) {
                return Ok(exit);
            }
            start_logs_if_requested();
            let config = globals.load_config()?;
            let connect = |identity: &str| connect(&config, identity, globals, profile.workload);
            let close = |client: Client| {
                block_on(client.close());
            };
            Ok(run_client(task.as_ref(), &config, globals, connect, close))
        }
    }
}

/// Runs `task` with the client that `connect` returns for an identity, then passes the client to
/// `release`. Prints any failure.
pub fn run_client(
    task: &dyn ClientTask,
    config: &ClusterConfig,
    globals: &GlobalOptions,
    connect: impl FnOnce(&str) -> Result<Client, ConnectError>,
    release: impl FnOnce(Client),
) -> Exit {
    let profile = task.profile();
    prepare_process(profile.workload);
    let identity = identity(config, globals, &profile);
    let client = match connect(&identity) {
        Ok(client) => client,
        Err(error) => {
            print_stderr(format_args!("tandem: {error}"));
            suggest_identities(config, &identity);
            return Exit::Usage;
        }
    };
    let limits = config.server_limits();
    let timeout = globals.timeout.or(profile.default_timeout);
    let timeout =
        timeout.unwrap_or(DEFAULT_TIMEOUT + Duration::from(limits.large_write_allowance()));
    let warning = profile.warns_if_unreachable.then(|| UnreachableWarning::start(config, &client));
    let (config, format) = (config.clone(), globals.format);
    let context = CommandContext { client, config, identity, limits, timeout, format };
    let result = task.run(&context);
    drop(warning);
    let exit = result.unwrap_or_else(|failure| report_failure(&context.client, failure));
    release(context.client);
    exit
}

fn prepare_process(workload: TaskWorkload) {
    open_files::raise();
    if workload == TaskWorkload::Bulk {
        inherited::lower_priority();
    }
    if matches!(workload, TaskWorkload::Bulk | TaskWorkload::TimelyBulk) {
        memory::disable_huge_pages();
    }
}

/// The identity from `--as`, or else the first suitable identity in `cluster.toml`.
pub fn identity(config: &ClusterConfig, globals: &GlobalOptions, profile: &TaskProfile) -> String {
    let (role, names) = match profile.needs_admin {
        true => ("admin", config.admins()),
        false => ("client", config.clients()),
    };
    let name = globals.identity.as_ref().or(names.first());
    name.cloned().unwrap_or_else(|| format!("(any {role})"))
}

pub fn connect(
    config: &ClusterConfig,
    identity: &str,
    globals: &GlobalOptions,
    workload: TaskWorkload,
) -> Result<Client, ConnectError> {
    let mut builder = Client::builder(config, identity)?;
    if let Some(timeout) = globals.timeout {
        builder = builder.timeout(timeout);
    }
    if workload == TaskWorkload::Brief {
        memory::disable_huge_pages();
        builder = builder.short_lived();
    }
    builder.connect()
}

/// Prints `failure`, with its root cause if the client knows one.
fn report_failure(client: &Client, failure: CommandError) -> Exit {
    // If the client stopped on its own, the failed operation was only the first to notice.
    if client.has_stopped() {
        let reason = block_on(client.stopped());
        return CommandError { message: format!("{reason}; {}", failure.message), ..failure }
            .report();
    }
    if let Some(reason) = client.revocation() {
        let message = format!("access denied: {reason}");
        let failure = match failure.exit {
            Exit::Unknown => {
                CommandError { message: format!("{message}; {}", failure.message), ..failure }
            }
            _ => CommandError { exit: Exit::Refused, message },
        };
        return failure.report();
    }
    let exit = failure.report();
    let is_unanswered = matches!(exit, Exit::Unavailable | Exit::Unknown);
    if let Some(reason) = client.last_failure().filter(|_| is_unanswered) {
        print_stderr(format_args!("tandem: last connection error: {reason}"));
    }
    exit
}

/// Names the identities that have a certificate on this machine, if `name` has none.
fn suggest_identities(config: &ClusterConfig, name: &str) {
    let is_present = |name: &str| {
        let identity = config.client_or_admin(name);
        identity.map(|it| config.credential_files(&it).certificate.exists())
    };
    let all = config.clients().iter().chain(config.admins()).map(String::as_str);
    let present: Vec<&str> = all.filter(|it| is_present(it) == Some(true)).take(10).collect();
    if is_present(name) == Some(false) && !present.is_empty() {
        print_stderr(format_args!(
            "tandem: the command ran as \"{name}\"; this machine has certificates for: {}. Select \
             an identity with --as NAME",
            present.join(", ")
        ));
    }
}
