//! Finds and changes namespaces, for the commands that manage or use them (rule 84).

use std::thread;
use std::time::Duration;

use tandem_backup::namespaces::{self, SHARED_NAME};
use tandem_client::{Client, ClientCredentials, IdentityRole, block_on};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use tandem_protocol::message::{NamespaceRequest, SettingsRequest};
use tandem_protocol::settings::{Namespace, NamespaceChange, Namespaces};
use tandem_protocol::time::Span;
use tandem_server::print_stderr;

use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::reachability::current_workers;
use crate::{metaserver, status};

/// A server that does not answer within this time is down, and gets the change when it returns.
const SERVER_TIMEOUT: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Resolves `--namespace`, also without a metaserver. Returns the number of databases too.
pub fn keyspace(
    client: &Client,
    credentials: &ClientCredentials,
    name: &str,
    timeout: Duration,
) -> Result<(Keyspace, u8), CommandError> {
    if name == SHARED_NAME {
        return Ok((Keyspace::Shared, Database::COUNT));
    }
    if credentials.identity.role != IdentityRole::Admin {
        let message = "permission denied: --namespace needs an administrator; use --as with the \
                       name of an [[admin]], or --cert with an admin's certificate";
        return Err(CommandError::refused(message.to_owned()));
    }
    let all = namespaces::list(client, timeout)?;
    let (prefix, namespace) = all.named(name).ok_or_else(|| unknown(name))?;
    Ok((Keyspace::Namespace(prefix), namespace.options.databases))
}

pub fn unknown(name: &str) -> CommandError {
    let name = name.escape_debug();
    CommandError::refused(format!(
        "no namespace is named '{name}'; see `tandem namespace list`, or create it first"
    ))
}

/// The options of the namespace that `--namespace` selects.
pub fn selected(context: &CommandContext) -> Result<Option<Namespace>, CommandError> {
    let Keyspace::Namespace(prefix) = context.keyspace else { return Ok(None) };
    Ok(namespaces::list(&context.client, context.timeout)?.live.remove(&prefix))
}

/// Administrators can write beyond a namespace's size, but its application cannot. Only the
/// metaserver knows the sizes.
pub fn require_space(context: &CommandContext) -> Result<(), CommandError> {
    let Some(Namespace { name, .. }) = selected(context)? else { return Ok(()) };
    let overview = block_on(status::fetch(context, STATUS_TIMEOUT));
    if overview.is_err() {
        print_stderr(format_args!(
            "tandem: warning: no metaserver answers, so {name} may be full without notice"
        ));
    }
    let mut all = overview.iter().flat_map(|it| &it.namespaces);
    if all.any(|it| it.name == name && it.size.fills(&it.options)) {
        return Err(CommandError::refused(format!(
            "the namespace {name} is full, so its application could not write; run `tandem \
             namespace set {name} --size SIZE` first"
        )));
    }
    Ok(())
}

/// A backup with a client's certificate has only the shared keyspace.
pub fn warn_about_omitted(context: &CommandContext) -> Result<(), CommandError> {
    if context.credentials.identity.role != IdentityRole::Admin {
        namespaces::warn_about_omitted(&context.for_backup())?;
    }
    Ok(())
}

/// The metaserver's latest revisions.
pub fn all(context: &CommandContext) -> Result<Namespaces, CommandError> {
    Ok(metaserver::settings(context, SettingsRequest::Show)?.current.namespaces)
}

/// Fails unless every server that holds a replica has the metaserver's settings.
pub fn require_enforced(context: &CommandContext) -> Result<(), CommandError> {
    let version = metaserver::settings(context, SettingsRequest::Show)?.current.version;
    let workers = block_on(current_workers(&context.client)).ok_or_else(|| {
        CommandError::unavailable("the metaserver does not list the servers".to_owned())
    })?;
    let deadline = clock::now() + Span::from(context.timeout);
    let request = NamespaceRequest::List { known_version: u64::MAX };
    for server in workers.chunk_by(|one, next| one.server == next.server) {
        let ask = || block_on(context.client.ask_worker(server[0], &request, SERVER_TIMEOUT));
        while ask().is_none_or(|answer| answer.version() < version) {
            if clock::now() >= deadline {
                let message = format!("{} has not confirmed the change", server[0]);
                return Err(CommandError::unavailable(message));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// The metaserver's latest revision.
pub fn find(
    context: &CommandContext,
    name: &str,
) -> Result<(NamespacePrefix, Namespace), CommandError> {
    let all = all(context)?;
    let (prefix, namespace) = all.named(name).ok_or_else(|| unknown(name))?;
    Ok((prefix, namespace.clone()))
}

pub fn create(
    context: &CommandContext,
    id: NamespaceId,
    is_sharded: bool,
    namespace: Namespace,
) -> Result<NamespacePrefix, CommandError> {
    let all = apply(context, NamespaceChange::Create { id, is_sharded, namespace })?;
    all.live.into_keys().find(|it| it.id() == id).map_or_else(metaserver::unexpected_response, Ok)
}

/// Stores the next revision of a namespace.
pub fn update(
    context: &CommandContext,
    name: &str,
    edit: impl FnOnce(&mut Namespace) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let (prefix, mut namespace) = find(context, name)?;
    edit(&mut namespace)?;
    namespace.revision = namespace.revision.saturating_add(1);
    apply(context, NamespaceChange::Update { prefix, namespace }).map(drop)
}

/// Returns once the running servers enforce the change, or at the timeout.
pub fn apply(
    context: &CommandContext,
    change: NamespaceChange,
) -> Result<Namespaces, CommandError> {
    let current = metaserver::settings(context, SettingsRequest::Namespace(change))?.current;
    let deadline = clock::now() + Span::from(context.timeout);
    let is_pending = || {
        let request = NamespaceRequest::List { known_version: u64::MAX };
        let answers = block_on(context.client.ask_all_about_namespaces(request, SERVER_TIMEOUT));
        answers.unwrap_or_default().iter().any(|answer| answer.version() < current.version)
    };
    while is_pending() && clock::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(current.namespaces)
}
