//! `tandem export --rdb` and `--to`: a consistent snapshot for Redis, of a cluster or a backup.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, IsTerminal};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::{Stat, fstat, stat};
use serde_json::json;
use tandem_backup::export::{ExportError, RdbVersion, RedisTarget, Snapshot};
use tandem_backup::remote::url::RedisUrl;
use tandem_backup::remote::{RedisServer, RedisTlsFiles};
use tandem_backup::{BackupError, require_complete};
use tandem_client::block_on;
use tandem_redis::follow::FollowCheckpoint;
use tandem_server::{Exit, print_stderr};

use crate::command::{ClientTask, LocalTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{OutputFormat, counted};
use crate::parser::globals::GlobalOptions;
use crate::parser::redis::check_tls_files;
use crate::terminal::Terminal;

const HEADING: &str = "Export to Redis";

#[derive(Debug, clap::Args)]
#[group(id = "redis", multiple = true, conflicts_with_all = ["strings_only", "state", "id"])]
pub struct RedisExportArgs {
    /// Write a consistent snapshot as an RDB file, or to standard output with - [default: print
    /// lines]
    #[arg(long, value_name = "FILE", help_heading = HEADING, conflicts_with = "to")]
    rdb: Option<PathBuf>,
    /// Write a consistent snapshot into the empty Redis server or Redis Cluster at this URL
    /// [default: print lines]
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    to: Option<String>,
    /// Delete all keys of the Redis server first.
    #[arg(long, help_heading = HEADING, requires = "to")]
    replace: bool,
    /// PEM file with the CAs to trust for a `rediss://` URL [default: the system's CAs]
    #[arg(long, value_name = "FILE", help_heading = HEADING, requires = "to")]
    target_cacert: Option<PathBuf>,
    /// PEM file with a client certificate for a `rediss://` URL [default: none]
    #[arg(long, value_name = "FILE", help_heading = HEADING, requires_all = ["to", "target_key"])]
    target_cert: Option<PathBuf>,
    /// PEM file with the private key of --target-cert [default: none]
    #[arg(long, value_name = "FILE", help_heading = HEADING, requires = "target_cert")]
    target_key: Option<PathBuf>,
    /// Read this backup, or the latest point of this archive [default: the running cluster]
    #[arg(long, value_name = "DIR", help_heading = HEADING)]
    backup: Option<PathBuf>,
    /// The RDB version: 10 for Redis 7.0 and later and for Valkey, or 9 for Redis 5 and 6. A file
    /// with TTLs of hash fields needs 12 for Redis 7.4, or 80 for Valkey 9 [default: 10]
    #[arg(long, value_name = "N", help_heading = HEADING)]
    #[arg(value_parser = rdb_version)]
    rdb_version: Option<RdbVersion>,
}

fn rdb_version(text: &str) -> Result<RdbVersion, &'static str> {
    let all = [RdbVersion::V9, RdbVersion::V10, RdbVersion::V12, RdbVersion::V80];
    all.into_iter().find(|it| text.parse() == Ok(*it as u8)).ok_or("expected 9, 10, 12 or 80")
}

#[derive(Debug)]
enum Destination {
    File(PathBuf),
    Server { server: Box<RedisServer>, replaces: bool },
}

#[derive(Debug)]
struct RedisExportTask {
    destination: Destination,
    prefix: Bytes,
    version: RdbVersion,
}

#[derive(Debug)]
struct BackupExportTask {
    directory: PathBuf,
    export: RedisExportTask,
}

impl RedisExportArgs {
    /// Returns none unless the export is for Redis.
    pub fn validate(self, prefix: &Bytes) -> Result<Option<ValidatedTask>, String> {
        let destination = match (self.rdb, self.to) {
            (Some(path), _) => Destination::File(path),
            (None, Some(url)) => {
                let url = RedisUrl::parse(&url).map_err(|error| error.message)?;
                let url = url.filter(|url| url.database.is_none()).ok_or(
                    "--to expects a URL without a database, such as redis://localhost:6380; each \
                     key keeps its database",
                )?;
                let identity = self.target_cert.zip(self.target_key);
                let server =
                    RedisServer { url, tls: RedisTlsFiles { ca: self.target_cacert, identity } };
                check_tls_files(&server, "--target")?;
                Destination::Server { server: Box::new(server), replaces: self.replace }
            }
            (None, None) if self.backup.is_none() && self.rdb_version.is_none() => return Ok(None),
            (None, None) => return Err("--backup and --rdb-version need --rdb or --to".to_owned()),
        };
        let version = self.rdb_version.unwrap_or_default();
        let export = RedisExportTask { destination, prefix: prefix.clone(), version };
        Ok(Some(match self.backup {
            Some(directory) => ValidatedTask::local(BackupExportTask { directory, export }),
            None => ValidatedTask::client(export),
        }))
    }
}

impl ClientTask for RedisExportTask {
    fn profile(&self) -> TaskProfile {
        // In a cluster with namespaces, only an administrator can take a snapshot.
        TaskProfile { workload: TaskWorkload::Bulk, prefers_admin: true, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        // Its target may be the import's source, which has writes that Tandem lacks.
        if let Destination::Server { replaces: true, .. } = self.destination
            && let Some(found) =
                block_on(FollowCheckpoint::read(&context.session(), context.keyspace))
                    .map_err(CommandError::unavailable)?
            && !found.phase.has_ended()
        {
            return Err(CommandError::refused(format!(
                "--replace is refused while the cluster has an unfinished import of {}; cut over \
                 first, or export to an empty server",
                found.scope.source
            )));
        }
        self.export(context.format, context.timeout, || Snapshot::of_cluster(&context.for_backup()))
    }
}

impl LocalTask for BackupExportTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let timeout = globals.timeout.unwrap_or(tandem_client::TIMEOUT);
        self.export.export(globals.format, timeout, || {
            Snapshot::of_backup(&self.directory, globals.namespace.as_deref(), &Terminal)
        })
    }
}

impl RedisExportTask {
    /// Checks the destination before it takes the snapshot.
    fn export(
        &self,
        format: OutputFormat,
        timeout: Duration,
        snapshot: impl FnOnce() -> Result<Snapshot, BackupError>,
    ) -> Result<Exit, CommandError> {
        let RedisExportTask { destination, prefix, version } = self;
        let mut omitted = Vec::new();
        let snapshot = || snapshot().inspect(|snapshot| omitted = snapshot.omitted().to_vec());
        let keys = match destination {
            Destination::File(path) if is_standard_output(path) => {
                if io::stdout().is_terminal() {
                    let message = "an RDB file is binary; name a file, or redirect the output";
                    return Err(CommandError::usage(message.to_owned()));
                }
                // A reader that has gone is an error, because a part of an RDB file is useless.
                let written = snapshot()?.write_rdb(prefix, *version, io::stdout());
                written.map_err(|error| failure(Path::new("the standard output"), error))?;
                require_complete("export", &omitted, &Terminal)?;
                return Ok(Exit::Success);
            }
            Destination::File(path) => write_file(path, |file| {
                let snapshot = snapshot()?;
                if path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0) {
                    snapshot.forbid_omissions(&format!(
                        "{} may have their last copy; export to a new file",
                        path.display()
                    ))?;
                }
                snapshot.write_rdb(prefix, *version, file)
            })?,
            Destination::Server { server, replaces } => {
                let target =
                    RedisTarget { server, timeout, replaces: *replaces, version: *version };
                target.check()?;
                target.write(&snapshot()?, prefix)?
            }
        };
        format.print(|| json!({ "keys": keys }), &format!("{} exported", counted(keys, "key")))?;
        require_complete("export", &omitted, &Terminal)?;
        Ok(Exit::Success)
    }
}

/// A regular file is replaced only by a complete export. A device, a pipe or the descriptor of a
/// deleted file is written directly.
fn write_file(
    path: &Path,
    write: impl FnOnce(&File) -> Result<u64, ExportError>,
) -> Result<u64, CommandError> {
    let replace = || {
        if path.metadata().is_ok_and(|metadata| !metadata.is_file() || metadata.nlink() == 0) {
            return write(&File::options().write(true).truncate(true).open(path)?);
        }
        // A symbolic link stays, and its target is replaced.
        let target = resolve_links(path)?;
        let directory = target.parent().unwrap_or(Path::new("/"));
        let file = tempfile::NamedTempFile::new_in(directory)?;
        let keys = write(file.as_file())?;
        if let Ok(replaced) = target.metadata()
            && !inherit_access(file.as_file(), &replaced)?
        {
            print_stderr(format_args!(
                "tandem: warning: {} has a new owner or group; check that Redis can read it",
                path.display()
            ));
        }
        file.as_file().sync_all()?;
        file.persist(&target).map_err(|failure| match failure.error.kind() {
            io::ErrorKind::ResourceBusy => {
                io::Error::other("a mounted file cannot be replaced; mount its directory instead")
            }
            _ => failure.error,
        })?;
        File::open(directory)?.sync_all()?;
        Ok(keys)
    };
    replace().map_err(|error| failure(path, error))
}

/// Keeps the file readable for the Redis server that will load it, as far as this user may. With
/// another group, only the permissions that everybody had are passed on. Returns whether the
/// owner and the group are kept.
fn inherit_access(file: &File, replaced: &Metadata) -> io::Result<bool> {
    let has_group = fchown(file, None, Some(replaced.gid())).is_ok();
    let mode = replaced.mode();
    let common = mode & (mode >> 3) & 0o7;
    let mode = if has_group { mode & 0o777 } else { (mode & 0o700) | (common << 3) | common };
    file.set_permissions(Permissions::from_mode(mode))?;
    // Only root can give a file away.
    Ok(fchown(file, Some(replaced.uid()), None).is_ok() && has_group)
}

/// Like `canonicalize`, but the file need not exist yet.
fn resolve_links(path: &Path) -> io::Result<PathBuf> {
    match (path.canonicalize(), path.read_link()) {
        // A cycle of links is a different error, so this ends.
        (Err(error), linked) if error.kind() == io::ErrorKind::NotFound => match linked {
            Ok(linked) => resolve_links(&path.with_file_name(linked)),
            Err(_) => std::path::absolute(path),
        },
        (resolved, _) => resolved,
    }
}

fn is_standard_output(path: &Path) -> bool {
    let id = |it: Stat| (it.st_dev, it.st_ino);
    path == Path::new("-") || stat(path).is_ok_and(|it| fstat(io::stdout()).map(id) == Ok(id(it)))
}

fn failure(output: &Path, error: ExportError) -> CommandError {
    match error {
        ExportError::Output(error) => CommandError::unwritable(output, &error),
        ExportError::Source(error) => error.into(),
    }
}
