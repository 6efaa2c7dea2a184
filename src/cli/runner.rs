//! Runs a task: sets up the process, connects a client, and explains a failure.

use std::time::Duration;

use tandem_client::{Client, ClientBuilder, ClientCredentials, ConnectError, block_on};
use tandem_config::{RequiredRole, ResolvedClientConfig};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::limits::ServerLimits;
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
            let config = globals.client_config()?;
            let connect = || connect(&config, globals, &profile);
            let close = |client: Client| {
                block_on(client.close());
            };
            Ok(run_client(task.as_ref(), &config, globals, connect, close))
        }
    }
}

/// A client, and the credentials with which it connects.
#[derive(Clone)]
pub struct AuthenticatedClient {
    pub client: Client,
    pub credentials: ClientCredentials,
}

/// Runs `task` with the client that `connect` returns, then passes the client to `release`. Prints
/// any failure.
pub fn run_client(
    task: &dyn ClientTask,
    config: &ResolvedClientConfig,
    globals: &GlobalOptions,
    connect: impl FnOnce() -> Result<AuthenticatedClient, ConnectError>,
    release: impl FnOnce(Client),
) -> Exit {
    let profile = task.profile();
    prepare_process(profile.workload);
    let AuthenticatedClient { client, credentials } = match connect() {
        Ok(connected) => connected,
        Err(error) => return CommandError::usage(error.to_string()).report(),
    };
    let warning = profile.warns_if_unreachable.then(|| UnreachableWarning::start(config, &client));
    let timeout = globals.timeout.or(profile.default_timeout);
    let limits = limits(config, &client, &profile, timeout.unwrap_or(DEFAULT_TIMEOUT));
    let result = limits.and_then(|limits| {
        let timeout =
            timeout.unwrap_or(DEFAULT_TIMEOUT + Duration::from(limits.large_write_allowance()));
        let (client, config, format) = (client.clone(), config.clone(), globals.format);
        let (keyspace, databases) = match globals.namespace.as_deref() {
            None => (Keyspace::Shared, Database::COUNT),
            Some(name) => crate::namespaces::keyspace(&client, &credentials, name, timeout)?,
        };
        task.run(&CommandContext {
            client,
            config,
            credentials,
            keyspace,
            databases,
            limits,
            timeout,
            format,
        })
    });
    drop(warning);
    let exit = result.unwrap_or_else(|failure| report_failure(&client, failure));
    release(client);
    exit
}

/// The cluster's limits. Without `cluster.toml`, they arrive with the client's first view.
fn limits(
    config: &ResolvedClientConfig,
    client: &Client,
    profile: &TaskProfile,
    timeout: Duration,
) -> Result<ServerLimits, CommandError> {
    if let Some(cluster) = config.cluster() {
        return Ok(cluster.server_limits());
    }
    // Such a task reports an unreachable cluster itself, and transfers no values.
    if !profile.warns_if_unreachable {
        return Ok(ServerLimits::default());
    }
    // A longer task has its own policy for retries. It continues with the highest limits.
    if let Err(reason) = block_on(client.view(timeout))
        && profile.workload == TaskWorkload::Brief
    {
        let message = format!("cannot reach the cluster, so the command had no effect: {reason}");
        return Err(CommandError::unavailable(message));
    }
    let tandem_client::Limits { key_bytes_max, value_bytes_max } = client.row_limits();
    let paged_bytes_max = client.limits().value_bytes_max;
    Ok(ServerLimits { key_bytes_max, value_bytes_max, paged_bytes_max, ..ServerLimits::default() })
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

pub fn role_for(profile: &TaskProfile, globals: &GlobalOptions) -> RequiredRole {
    if globals.namespace.is_some() { RequiredRole::Admin } else { profile.role }
}

pub fn connect(
    config: &ResolvedClientConfig,
    globals: &GlobalOptions,
    profile: &TaskProfile,
) -> Result<AuthenticatedClient, ConnectError> {
    let select = |role| ClientCredentials::select(config, role);
    let admin = profile.prefers_admin.then(|| select(RequiredRole::Admin).ok()).flatten();
    let credentials = admin.map_or_else(|| select(role_for(profile, globals)), Ok)?;
    let mut builder = ClientBuilder::resolved(config, &credentials);
    if let Some(timeout) = globals.timeout {
        builder = builder.timeout(timeout);
    }
    if profile.workload == TaskWorkload::Brief {
        memory::disable_huge_pages();
        builder = builder.short_lived();
    }
    Ok(AuthenticatedClient { client: builder.connect()?, credentials })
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
            _ => CommandError::refused(message),
        };
        return failure.report();
    }
    let last_failure = client.last_failure().filter(|it| !failure.message.ends_with(it));
    let exit = failure.report();
    let is_unanswered = matches!(exit, Exit::Unavailable | Exit::Unknown);
    if let Some(reason) = last_failure.filter(|_| is_unanswered) {
        print_stderr(format_args!("tandem: last connection error: {reason}"));
    }
    exit
}
