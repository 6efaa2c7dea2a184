//! `tandem admin revoke`: revokes one certificate, or lists the revocations.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tandem_net::PeerCertificate;
use tandem_protocol::message::{CertificateId, RevokedCertificate, SettingsRequest};
use tandem_protocol::types::ServerId;
use tandem_server::status::timestamp;
use tandem_server::{Exit, print_stderr};
use time::OffsetDateTime;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;

/// Only this much of a PEM file is read.
const FILE_BYTES_MAX: u64 = 1 << 20;

const RETIRE: &str = "a CA is retired with `tandem-certs retire-ca`, not revoked";

/// Permanently revoke a certificate and close its connections.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("certificate").required(true))]
pub struct Args {
    /// PEM file of the certificate.
    #[arg(value_name = "FILE", group = "certificate")]
    file: Option<PathBuf>,
    /// ID of the certificate, as printed by `tandem-certs`.
    #[arg(long, value_name = "ID", group = "certificate")]
    id: Option<CertificateId>,
    /// List the revoked certificates and the names that are locked out.
    #[arg(long, group = "certificate")]
    list: bool,
    /// Allow revoking your own certificate, or the active metaserver's.
    #[arg(long, conflicts_with = "list")]
    force: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        match (&self.file, self.id) {
            (Some(file), _) => {
                let (id, details) = describe(&context.credentials.identity.cluster, file)?;
                revoke(context, id, details, self.force)
            }
            (None, Some(id)) => revoke_by_id(context, id, self.force),
            (None, None) => list(context),
        }
    }
}

fn revoke_by_id(
    context: &CommandContext,
    id: CertificateId,
    force: bool,
) -> Result<Exit, CommandError> {
    if certificates(&context.config.ca_file)?.iter().any(|it| it.id == id) {
        return Err(CommandError::usage(format!("{id} is the ID of a CA; {RETIRE}")));
    }
    let is_known = is_local_id(context.config.certificate_directory(), id)?;
    let exit = revoke(context, id, RevokedCertificate::default(), force)?;
    if !is_known {
        print_stderr(format_args!(
            "tandem: warning: no local certificate has this ID, so it cannot be checked. It must \
             be the ID that `tandem-certs` prints; an OpenSSL fingerprint revokes nothing"
        ));
    }
    Ok(exit)
}

/// The text of a PEM file, split after each certificate.
fn sections(file: &Path) -> Result<Vec<String>, CommandError> {
    let mut bytes = Vec::new();
    File::open(file)
        .and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|error| CommandError::usage(format!("cannot read {}: {error}", file.display())))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.split_inclusive("-----END CERTIFICATE-----").map(str::to_owned).collect())
}

/// The certificates in a PEM file.
fn certificates(file: &Path) -> Result<Vec<PeerCertificate>, CommandError> {
    Ok(sections(file)?.iter().filter_map(|it| PeerCertificate::from_pem(it.as_bytes())).collect())
}

/// Whether a certificate in the local directory has this ID. Fails if `id` is the fingerprint of
/// one instead. Unreadable files are skipped: they may belong to other users.
fn is_local_id(directory: &Path, id: CertificateId) -> Result<bool, CommandError> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    for file in files
        .filter(|it| it.extension().is_some_and(|it| it == "pem" || it == "crt") && it.is_file())
    {
        for pem in sections(&file).unwrap_or_default() {
            let Some(certificate) = PeerCertificate::from_pem(pem.as_bytes()) else { continue };
            if certificate.id == id {
                return Ok(true);
            }
            if PeerCertificate::fingerprint(pem.as_bytes()) == Some(id.0) {
                return Err(CommandError::usage(format!(
                    "this is the SHA-256 fingerprint of {}, which revokes nothing; its ID is {}",
                    file.display(),
                    certificate.id
                )));
            }
        }
    }
    Ok(false)
}

/// The first certificate in `file`, which must name a member of this cluster. Only CAs may follow.
fn describe(
    cluster: &str,
    file: &Path,
) -> Result<(CertificateId, RevokedCertificate), CommandError> {
    let invalid = |what: String| Err(CommandError::usage(format!("{} {what}", file.display())));
    let all = certificates(file)?;
    let leaves: BTreeSet<_> =
        all.iter().filter(|it| it.identity().is_some()).map(|it| it.id).collect();
    if leaves.len() > 1 {
        let count = leaves.len();
        return invalid(format!(
            "contains {count} process or client certificates; nothing was revoked. Revoke one at \
             a time"
        ));
    }
    let Some(certificate) = all.first() else {
        return invalid("contains no certificate in PEM format".to_owned());
    };
    match certificate.identity() {
        None => invalid(format!("is not the certificate of a process or a client; {RETIRE}")),
        Some(it) if it.cluster != cluster => {
            invalid(format!("belongs to the cluster '{}', not '{cluster}'", it.cluster))
        }
        Some(it) => {
            let holder = Some(it.holder());
            let expires = Some(certificate.valid_until);
            Ok((certificate.id, RevokedCertificate { holder, expires }))
        }
    }
}

/// The certificate with which this command connects.
fn own_certificate(context: &CommandContext) -> Result<Option<CertificateId>, CommandError> {
    Ok(certificates(&context.credentials.files.certificate)?.first().map(|it| it.id))
}

/// `force` allows revoking the caller's and the metaserver's own certificates.
fn revoke(
    context: &CommandContext,
    id: CertificateId,
    details: RevokedCertificate,
    force: bool,
) -> Result<Exit, CommandError> {
    // This request also reveals the metaserver's certificate.
    let before = metaserver::settings(context, SettingsRequest::Show)?;
    let was_revoked = before.current.revocations.certificates.contains_key(&id);
    let is_own = own_certificate(context)? == Some(id);
    let is_metaserver = context.client.metaserver_certificate() == Some(id);
    if (is_own || is_metaserver) && !force {
        let risk = if is_own {
            "your own certificate, so revoking it would lock you out"
        } else {
            "the active metaserver's certificate, so revoking it would disconnect all servers"
        };
        let message = format!("{id} is {risk}; install a new certificate first, or use --force");
        return Err(CommandError::refused(message));
    }
    let request = SettingsRequest::Revoke { id, details: details.clone() };
    let report = match metaserver::settings(context, request) {
        Ok(report) => report,
        // The revocation closed this command's connection before the reply was sent.
        Err(_) if is_own && context.client.revocation().is_some() => before,
        Err(failure) => return Err(failure),
    };
    let details = report.current.revocations.certificates.get(&id).unwrap_or(&details);
    warn(&report.unsubscribed);
    let json = || {
        let mut shown = entry(id, details);
        shown["already_revoked"] = was_revoked.into();
        shown["not_enforced_by"] = numbers(&report.unsubscribed);
        shown
    };
    let verb = if was_revoked { "already revoked" } else { "revoked" };
    context.succeed(json, &format!("{verb}: {}", line(id, details)))
}

fn list(context: &CommandContext) -> Result<Exit, CommandError> {
    let report = metaserver::settings(context, SettingsRequest::Show)?;
    let revocations = &report.current.revocations;
    let certificates = || revocations.certificates.iter();
    let mut lines: Vec<String> = certificates().map(|(id, it)| line(*id, it)).collect();
    lines.extend(revocations.removed.iter().map(|it| format!("locked out: {}", it.escape_debug())));
    if lines.is_empty() {
        lines.push("nothing is revoked".to_owned());
    } else {
        warn(&report.unsubscribed);
    }
    let json = || {
        json!({
            "certificates": certificates().map(|(id, it)| entry(*id, it)).collect::<Value>(),
            "locked_out": revocations.removed,
            "not_enforced_by": numbers(&report.unsubscribed),
        })
    };
    context.succeed(json, &lines.join("\n"))
}

fn warn(unsubscribed: &[ServerId]) {
    for server in unsubscribed {
        print_stderr(format_args!(
            "tandem: warning: server {} is unreachable or runs an older version; it may accept \
             revoked certificates until it reconnects or is upgraded",
            server.0
        ));
    }
}

fn numbers(servers: &[ServerId]) -> Value {
    servers.iter().map(|it| it.0).collect()
}

fn expiry(details: &RevokedCertificate) -> Option<String> {
    OffsetDateTime::from_unix_timestamp(details.expires?).ok().map(timestamp)
}

fn entry(id: CertificateId, details: &RevokedCertificate) -> Value {
    json!({ "id": id.to_string(), "holder": details.holder, "expires": expiry(details) })
}

fn line(id: CertificateId, details: &RevokedCertificate) -> String {
    match details.holder.as_ref().zip(expiry(details)) {
        Some((holder, expiry)) => format!("{id} ({}, expires {expiry})", holder.escape_debug()),
        None => id.to_string(),
    }
}
