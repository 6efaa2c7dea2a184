//! Validates a cluster's certificate files.
//!
//! Chains are verified with the product's TLS library and settings, so the result matches a real
//! handshake.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use serde::Serialize;
use tandem_config::{ClusterConfig, CredentialFiles};
use tandem_protocol::identity::{Identity, IdentityRole, NODE_NAME};
use time::OffsetDateTime;

use crate::authority::Pem;
use crate::directory::{PairState, insecure_mode, pair_state, read};
use crate::info::{CertificateInfo, format_time, sections};
use crate::redis::RedisCertificate;
use crate::scope::CheckScope;

/// A certificate that expires within this time causes a warning.
const WARN_DAYS: i64 = 30;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// The cluster does not work, or is not secure.
    Problem,
    /// Will become a problem unless it is fixed.
    Warning,
}

/// One defect of one file.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    pub level: Level,
    pub file: PathBuf,
    pub problem: String,
    pub remedy: String,
}

/// All findings about the certificates of `config`; empty if all are valid.
#[must_use]
pub fn check(config: &ClusterConfig, now: OffsetDateTime) -> Vec<Finding> {
    check_scope(&CheckScope::all(config), now)
}

/// All findings about the files in `scope`; empty if all are valid.
#[must_use]
pub fn check_scope(scope: &CheckScope, now: OffsetDateTime) -> Vec<Finding> {
    let mut validator = Validator { scope, now, findings: Vec::new() };
    let authorities = validator.authorities();
    for (identity, files) in &scope.leaves {
        validator.check_leaf(identity, files, &authorities);
    }
    for leaf in &scope.redis {
        validator.check_redis(leaf, &authorities);
    }
    validator.findings
}

/// Collects the findings.
struct Validator<'a> {
    scope: &'a CheckScope,
    now: OffsetDateTime,
    findings: Vec<Finding>,
}

impl Validator<'_> {
    fn add(&mut self, level: Level, file: &Path, problem: String, remedy: &str) {
        let remedy = remedy.to_owned();
        self.findings.push(Finding { level, file: file.to_path_buf(), problem, remedy });
    }

    /// Checks the CA file and returns the valid trust anchors: one, or two during a CA rotation.
    fn authorities(&mut self) -> Vec<CertificateDer<'static>> {
        let files = self.scope.ca.clone();
        let init = self.command("init");
        let ca_path = files.certificate.display();
        let renew =
            format!("move {ca_path} and its key out of the directory, then run: {init} --force");
        let found = self.certificates(&files.certificate, &init);
        let retire = self.command("retire-ca");
        let remedy = if found.len() > 1 { &retire } else { &renew };
        let name = self.scope.cluster.as_str();
        let mut good = Vec::new();
        for (info, certificate) in &found {
            if !info.ca {
                let problem = "not a CA certificate, so no process can start with this file";
                let replace = format!(
                    "replace the file with the certificate of the issuing CA; if that is lost, \
                     {renew}"
                );
                self.problem(&files.certificate, problem.to_owned(), &replace);
            }
            if info.cluster != name && info.is_ca_of_cluster() {
                let problem = format!("the CA belongs to cluster {:?}, not {name:?}", info.cluster);
                self.problem(&files.certificate, problem, remedy);
            }
            if self.check_validity(info, &files.certificate, remedy) && info.ca {
                good.push(certificate.clone());
            }
        }
        // The CA's key may be kept on another machine.
        let signer = found.iter().find(|(_, it)| key_matches(&files.key, it).is_ok());
        if let Some((_, certificate)) = signer.or(found.first()).filter(|_| files.key.exists()) {
            self.check_key(&files, certificate, &renew);
        }
        good
    }

    fn check_leaf(
        &mut self,
        identity: &Identity,
        files: &CredentialFiles,
        authorities: &[CertificateDer<'static>],
    ) {
        let renew = self.command(&format!("issue {} {} --force", identity.role, identity.id));
        match pair_state(files) {
            PairState::None => {
                let init = self.command("init");
                self.problem(
                    &files.certificate,
                    "the certificate and its key are missing".to_owned(),
                    &init,
                );
                return;
            }
            PairState::Partial if !files.key.exists() => {
                self.problem(&files.key, "the file is missing".to_owned(), &renew);
            }
            PairState::Partial | PairState::Both => {}
        }
        let found = self.certificates(&files.certificate, &renew);
        let Some(((info, certificate), intermediates)) = found.split_first() else { return };
        let intermediates: Vec<_> = intermediates.iter().map(|(_, it)| it.clone()).collect();
        if info.uris != [identity.to_string()] {
            let problem =
                format!("the certificate was issued to {:?}, not to {identity}", info.uris);
            self.problem(&files.certificate, problem, &renew);
        }
        let is_current = self.check_validity(info, &files.certificate, &renew);
        if is_current
            && !authorities.is_empty()
            && let Err(error) =
                verify_for_role(authorities, certificate, &intermediates, identity.role, self.now)
        {
            self.problem(&files.certificate, format!("{error:#}"), &renew);
        }
        if files.key.exists() {
            self.check_key(files, certificate, &renew);
        }
    }

    fn check_redis(&mut self, leaf: &RedisCertificate, authorities: &[CertificateDer<'static>]) {
        let RedisCertificate { files, hosts } = leaf;
        let renew = self.command(&format!("issue-redis '{}' --force", hosts.join("' '")));
        let found = self.certificates(&files.certificate, &renew);
        let Some((info, certificate)) = found.first() else { return };
        if self.check_validity(info, &files.certificate, &renew)
            && !authorities.is_empty()
            && let Err(error) = verify_server(authorities, certificate, self.now)
        {
            self.problem(&files.certificate, format!("{error:#}"), &renew);
        }
        self.check_key(files, certificate, &renew);
    }

    /// Loads the certificates at `path`. Reports a problem and returns none if any is unreadable.
    fn certificates(
        &mut self,
        path: &Path,
        remedy: &str,
    ) -> Vec<(CertificateInfo, CertificateDer<'static>)> {
        if !path.exists() {
            self.problem(path, "the file is missing".to_owned(), remedy);
            return Vec::new();
        }
        certificates(path).unwrap_or_else(|error| {
            self.problem(path, format!("{error:#}"), remedy);
            Vec::new()
        })
    }

    /// Whether the certificate is valid now; adds a warning if it expires soon.
    fn check_validity(&mut self, info: &CertificateInfo, path: &Path, remedy: &str) -> bool {
        let now = self.now;
        let (from, until, clock) =
            (format_time(info.not_before), format_time(info.not_after), format_time(now));
        if info.not_after < now {
            self.problem(
                path,
                format!("the certificate expired at {until} (the local time is {clock})"),
                remedy,
            );
        } else if info.not_before > now {
            let problem =
                format!("the certificate is not valid before {from} (the local time is {clock})");
            self.problem(path, problem, "check the system clock");
        } else if info.days_left(now) < WARN_DAYS {
            let problem =
                format!("the certificate expires at {until}, in {} days", info.days_left(now));
            self.add(Level::Warning, path, problem, remedy);
        }
        (info.not_before..=info.not_after).contains(&now)
    }

    /// Checks that only the owner can read the key, and that the key matches the certificate.
    fn check_key(
        &mut self,
        files: &CredentialFiles,
        certificate: &CertificateDer<'_>,
        renew: &str,
    ) {
        match insecure_mode(&files.key) {
            Ok(None) => {}
            Ok(Some(mode)) => {
                let problem =
                    format!("the private key is accessible to other users (mode {mode:03o})");
                let remedy = format!("chmod 600 {}", files.key.display());
                self.problem(&files.key, problem, &remedy);
            }
            Err(error) => self.problem(&files.key, format!("{error:#}"), renew),
        }
        if let Err(error) = key_matches(&files.key, certificate) {
            self.problem(&files.key, format!("{error:#}"), renew);
        }
    }

    fn problem(&mut self, file: &Path, problem: String, remedy: &str) {
        self.add(Level::Problem, file, problem, remedy);
    }

    /// Formats a `tandem-certs` command line for this configuration.
    fn command(&self, arguments: &str) -> String {
        match self.scope.config.as_deref().filter(|it| *it != Path::new("cluster.toml")) {
            None => format!("tandem-certs {arguments}"),
            Some(path) => format!("tandem-certs {arguments} --config {}", path.display()),
        }
    }
}

/// The certificates in the file at `path`, at least one.
fn certificates(path: &Path) -> Result<Vec<(CertificateInfo, CertificateDer<'static>)>> {
    let text = read(path)?;
    // Reports why the first section cannot be read.
    CertificateInfo::read(&text)?;
    let each = sections(&text).into_iter().map(|section| {
        let certificate = CertificateDer::from_pem_slice(section.as_bytes())
            .map_err(|error| anyhow!("no certificate in PEM format: {error}"))?;
        Ok((CertificateInfo::read(section)?, certificate))
    });
    each.collect()
}

/// Whether the certificate at `leaf` chains to `ca`.
pub(crate) fn is_signed_by(leaf: &Path, ca: &Pem) -> Result<bool> {
    let found = certificates(leaf)?;
    let Some(((info, certificate), intermediates)) = found.split_first() else { return Ok(false) };
    let intermediates: Vec<_> = intermediates.iter().map(|(_, it)| it.clone()).collect();
    let ca = CertificateDer::from_pem_slice(ca.certificate.as_bytes())
        .map_err(|error| anyhow!("no certificate in PEM format: {error}"))?;
    // Verifies at the start of the chain's validity, so that an expired certificate passes too.
    let valid_from = found.iter().map(|(it, _)| it.not_before).max().unwrap_or(info.not_before);
    Ok(verify_client(&[ca], certificate, &intermediates, valid_from).is_ok())
}

/// Whether the Redis certificate at `leaf` was issued by `ca`.
pub(crate) fn is_redis_signed_by(leaf: &Path, ca: &Pem) -> Result<bool> {
    let found = certificates(leaf)?;
    let Some((info, certificate)) = found.first() else { return Ok(false) };
    let ca = CertificateDer::from_pem_slice(ca.certificate.as_bytes())
        .map_err(|error| anyhow!("no certificate in PEM format: {error}"))?;
    Ok(verify_server(&[ca], certificate, info.not_before).is_ok())
}

fn key_matches(path: &Path, certificate: &CertificateDer<'_>) -> Result<()> {
    let key = PrivateKeyDer::from_pem_slice(read(path)?.as_bytes())
        .map_err(|error| anyhow!("no private key in PEM format: {error}"))?;
    CertifiedKey::from_der(vec![certificate.clone().into_owned()], key, &default_provider())
        .map(drop)
        .context("the key does not match its certificate")
}

/// Checks that peers that trust `authorities` accept the certificate for its role only.
fn verify_for_role(
    authorities: &[CertificateDer<'static>],
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'static>],
    role: IdentityRole,
    now: OffsetDateTime,
) -> Result<()> {
    verify_client(authorities, certificate, intermediates, now)
        .context("not valid for TLS client authentication")?;
    let name = ServerName::try_from(NODE_NAME).context("the node name is not a valid DNS name")?;
    let provider = Arc::new(default_provider());
    let accepted = WebPkiServerVerifier::builder_with_provider(roots(authorities)?, provider)
        .build()
        .context("invalid CA certificate")?
        .verify_server_cert(certificate, intermediates, &name, &[], unix_time(now)?);
    match role {
        IdentityRole::Meta | IdentityRole::Server => {
            accepted.map(drop).context("not valid for TLS server authentication")
        }
        IdentityRole::Client | IdentityRole::Admin if accepted.is_ok() => Err(anyhow!(
            "valid for TLS server authentication, which is not allowed for the role {role}"
        )),
        IdentityRole::Client | IdentityRole::Admin => Ok(()),
    }
}

/// Checks that peers that trust `authorities` accept the certificate for client authentication.
fn verify_client(
    authorities: &[CertificateDer<'static>],
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'static>],
    now: OffsetDateTime,
) -> Result<()> {
    let provider = Arc::new(default_provider());
    WebPkiClientVerifier::builder_with_provider(roots(authorities)?, provider)
        .build()
        .context("invalid CA certificate")?
        .verify_client_cert(certificate, intermediates, unix_time(now)?)?;
    Ok(())
}

/// Checks that clients that trust `authorities` accept the certificate for the hosts that it names.
fn verify_server(
    authorities: &[CertificateDer<'static>],
    certificate: &CertificateDer<'_>,
    now: OffsetDateTime,
) -> Result<()> {
    let (certificate, roots) = (ParsedCertificate::try_from(certificate)?, roots(authorities)?);
    let algorithms = default_provider().signature_verification_algorithms.all;
    let now = unix_time(now)?;
    verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &[], now, algorithms)
        .context("not valid for TLS server authentication")
}

fn roots(authorities: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone()).context("invalid CA certificate")?;
    }
    Ok(Arc::new(roots))
}

fn unix_time(now: OffsetDateTime) -> Result<UnixTime> {
    let seconds = u64::try_from(now.unix_timestamp()).context("the system clock is before 1970")?;
    Ok(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
}
