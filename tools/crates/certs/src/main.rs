//! `tandem-certs`: the command line for creating and checking a cluster's certificates.
//!
//! Exit codes: 0 success, 1 failure (reported with a remedy), 2 usage error.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;
use tandem_certs::{
    CertificateInfo, CheckScope, IssueOptions, Level, add_ca, check_scope, init, issue,
    issue_redis, redis_certificates, retire_ca,
};
use tandem_config::{ClientConfig, ClusterConfig};
use tandem_protocol::identity::{Identity, IdentityRole, META_ID};
use time::macros::format_description;

/// Create and check the TLS certificates of a Tandem cluster.
///
/// Tandem uses mutual TLS: every metaserver, server, client and admin authenticates with a
/// certificate signed by the cluster's certificate authority (CA). This tool creates the CA, issues
/// a certificate for each identity in cluster.toml, checks certificates, and rotates the CA.
#[derive(Parser)]
#[command(
    name = "tandem-certs",
    version = VERSION,
    bin_name = "tandem-certs",
    after_help = EXAMPLES,
    arg_required_else_help = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

/// The version and the commit, such as "0.1.2 (abc1234)". See the build script.
const VERSION: &str = include!(concat!(env!("OUT_DIR"), "/version.rs"));

const EXAMPLES: &str = "\
Examples:
  tandem-certs init                          Create the CA and all missing certificates
  tandem-certs init --force --validity 90d   Renew all certificates, keeping the CA
  tandem-certs issue server 4                Issue a certificate for a new server
  tandem-certs issue client app --force      Renew one certificate
  tandem-certs add-ca                        Start a CA rotation (see `add-ca --help`)
  tandem-certs check                         Verify the certificates that this machine needs
  tandem-certs show --all                    List identities, expiry dates and certificate IDs

Do not copy ca.key to the cluster's machines. Each machine needs only ca.pem and its own
certificate and key.

Exit codes: 0 success, 1 failure, 2 usage error.";

#[derive(Subcommand)]
enum Command {
    /// Create the CA and all missing certificates.
    ///
    /// Existing certificates are kept unless --force is given. An existing CA is never replaced:
    /// rotate it with `add-ca`, or move ca.pem and ca.key out of the directory and use --force.
    Init {
        #[command(flatten)]
        cluster: ConfigArgs,
        #[command(flatten)]
        issuing: IssueArgs,
        /// Validity period of the CA, if a CA is created.
        #[arg(long, value_name = "DURATION", default_value = "3650d")]
        #[arg(value_parser = humantime::parse_duration)]
        ca_validity: Duration,
    },
    /// Issue or renew the certificate of one identity.
    Issue {
        /// Role of the identity.
        #[arg(value_enum)]
        role: Role,
        /// Server ID, client name or admin name. Omit it for meta.
        #[arg(required_if_eq_any([("role", "server"), ("role", "client"), ("role", "admin")]))]
        id: Option<String>,
        #[command(flatten)]
        cluster: ConfigArgs,
        #[command(flatten)]
        issuing: IssueArgs,
    },
    /// Issue the certificate that a Redis sidecar presents to applications.
    ///
    /// It is written to redis-HOST.pem, after the first host, and is not valid within the cluster.
    /// A certificate that has these hosts is kept unless --force is given. `init --force` also
    /// renews it.
    IssueRedis {
        /// DNS names or IP addresses at which applications reach the sidecar.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        cluster: ConfigArgs,
        #[command(flatten)]
        issuing: IssueArgs,
    },
    /// Start a CA rotation by adding a new CA to ca.pem.
    ///
    /// A rotation has three steps and needs no restart, because processes reload changed files.
    ///
    /// 1. Run `add-ca` and copy ca.pem, which now contains both CAs, to every machine. After each
    ///    step, `tandem wait --certificates` waits until all processes and sidecars have the files.
    ///
    /// 2. Run `init --force` and distribute the new certificates and keys.
    ///
    /// 3. Run `retire-ca` and copy ca.pem to every machine again.
    AddCa {
        #[command(flatten)]
        cluster: ConfigArgs,
        /// Validity period of the new CA.
        #[arg(long, value_name = "DURATION", default_value = "3650d")]
        #[arg(value_parser = humantime::parse_duration)]
        ca_validity: Duration,
    },
    /// Finish a CA rotation by removing the old CA from ca.pem.
    ///
    /// Fails if the certificate of an identity in cluster.toml is still signed by the old CA.
    /// Deletes the old CA's key, ca-before.key.
    RetireCa {
        #[command(flatten)]
        cluster: ConfigArgs,
    },
    /// Verify the CA, and the certificates and keys that this machine needs.
    ///
    /// The machine that has ca.key needs all certificates. Other machines need those that they have
    /// a file of. A client file and the variables of a client select the files as in `tandem`.
    ///
    /// Prints each problem with a remedy, and exits with 1 if there is a problem. A certificate
    /// that expires within 30 days causes only a warning.
    Check {
        /// Verify the certificates of all identities in cluster.toml.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        cluster: ConfigArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print the identity, validity period and ID of certificates.
    Show {
        /// Certificate files in PEM format.
        #[arg(required_unless_present = "all", value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Show the CA and the certificates of all identities in cluster.toml.
        #[arg(long, conflicts_with = "files")]
        all: bool,
        #[command(flatten)]
        cluster: ConfigArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Args)]
struct ConfigArgs {
    /// Path of the cluster configuration file.
    #[arg(long, value_name = "FILE", default_value = "cluster.toml")]
    config: PathBuf,
}

#[derive(Args)]
struct IssueArgs {
    /// Validity period of new certificates, such as 90d or 12h.
    #[arg(long, value_name = "DURATION", default_value = "365d")]
    #[arg(value_parser = humantime::parse_duration)]
    validity: Duration,
    /// Replace existing certificates and keys. The old certificates stay valid until they expire
    /// or are revoked.
    #[arg(long)]
    force: bool,
}

#[derive(Args)]
struct OutputArgs {
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Table,
    Json,
}

#[derive(Clone, Copy, ValueEnum)]
enum Role {
    Meta,
    Server,
    Client,
    Admin,
}

impl From<Role> for IdentityRole {
    fn from(role: Role) -> IdentityRole {
        match role {
            Role::Meta => IdentityRole::Meta,
            Role::Server => IdentityRole::Server,
            Role::Client => IdentityRole::Client,
            Role::Admin => IdentityRole::Admin,
        }
    }
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("tandem-certs: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Init { cluster, issuing, ca_validity } => {
            let config = ClusterConfig::load(&cluster.config)?;
            let IssueArgs { validity, force } = issuing;
            let before = ids(&config, &config.identities());
            let issued = init(&config, IssueOptions { validity, ca_validity, force })?;
            let mut out = std::io::stdout().lock();
            for file in &issued {
                let verb = if file.new { "created" } else { "kept" };
                writeln!(out, "{verb:7}  {}", file.certificate.display())?;
                if file.new {
                    print_ids(&mut out, &file.certificate, &before)?;
                }
            }
            writeln!(out, "The certificates for cluster {:?} are ready.", config.name())?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Issue { role, id, cluster, issuing } => {
            let config = ClusterConfig::load(&cluster.config)?;
            let id = id.as_deref().unwrap_or(META_ID);
            let identity = Identity::new(config.name(), role.into(), id)?;
            let IssueArgs { validity, force } = issuing;
            let before = ids(&config, std::slice::from_ref(&identity));
            let issued = issue(
                &config,
                &identity,
                IssueOptions { validity, force, ..IssueOptions::default() },
            )?;
            let mut out = std::io::stdout().lock();
            writeln!(out, "created  {} for {identity}", issued.certificate.display())?;
            print_ids(&mut out, &issued.certificate, &before)?;
            if !config.identities().contains(&identity) {
                writeln!(
                    out,
                    "Note: {} does not list this identity yet.",
                    config.path().display()
                )?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::IssueRedis { hosts, cluster, issuing: IssueArgs { validity, force } } => {
            let options = IssueOptions { validity, force, ..IssueOptions::default() };
            let issued = issue_redis(&ClusterConfig::load(&cluster.config)?, &hosts, options)?;
            let verb = if issued.new { "created" } else { "kept" };
            writeln!(std::io::stdout(), "{verb:7}  {}", issued.certificate.display())?;
            Ok(ExitCode::SUCCESS)
        }
        Command::AddCa { cluster, ca_validity } => {
            let config = ClusterConfig::load(&cluster.config)?;
            add_ca(&config, ca_validity)?;
            let mut out = std::io::stdout().lock();
            writeln!(
                out,
                "Created a new CA. {} now contains both CAs.",
                config.ca_file().display()
            )?;
            writeln!(out, "Copy that file to every machine, then run: tandem-certs init --force")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::RetireCa { cluster } => {
            let config = ClusterConfig::load(&cluster.config)?;
            let retired = retire_ca(&config)?;
            let mut out = std::io::stdout().lock();
            writeln!(
                out,
                "Retired {retired} CA(s). {} now contains one CA.",
                config.ca_file().display()
            )?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Check { all, cluster, output } => {
            let scope = match all {
                true => CheckScope::all(&ClusterConfig::load(&cluster.config)?),
                false => {
                    CheckScope::local(&ClientConfig::from_env().fallback_file(&cluster.config))?
                }
            };
            report(&scope, output.output)
        }
        Command::Show { files, all, cluster, output } => {
            let files = if all { all_files(&cluster.config)? } else { files };
            show(&files, output.output)
        }
    }
}

/// The ID of the certificate in `file`; none if the file is missing or damaged.
fn id_of(file: &Path) -> Option<String> {
    Some(CertificateInfo::read(&std::fs::read_to_string(file).ok()?).ok()?.id)
}

/// The IDs of the existing certificates of `identities`, by file.
fn ids(config: &ClusterConfig, identities: &[Identity]) -> BTreeMap<PathBuf, String> {
    let files = identities.iter().map(|identity| config.credential_files(identity).certificate);
    files.filter_map(|file| id_of(&file).map(|id| (file, id))).collect()
}

/// Prints the ID of a new certificate, and of the certificate that it overwrote. The old
/// certificate stays valid, and without its file it can be revoked only by its ID.
fn print_ids(out: &mut impl Write, file: &Path, before: &BTreeMap<PathBuf, String>) -> Result<()> {
    if let Some(id) = id_of(file) {
        writeln!(out, "         ID {id}")?;
    }
    if let Some(id) = before.get(file) {
        writeln!(out, "         replaces ID {id}")?;
    }
    Ok(())
}

/// Prints the findings.
fn report(scope: &CheckScope, format: Format) -> Result<ExitCode> {
    let findings = check_scope(scope, tandem_os::clock::wall_clock());
    let mut out = std::io::stdout().lock();
    match format {
        Format::Json => writeln!(out, "{}", serde_json::to_string_pretty(&findings)?)?,
        Format::Table => {
            for finding in &findings {
                let level = match finding.level {
                    Level::Problem => "problem",
                    Level::Warning => "warning",
                };
                writeln!(out, "{level}: {}: {}", finding.file.display(), finding.problem)?;
                writeln!(out, "  remedy: {}", finding.remedy)?;
            }
            let (count, cluster) = (scope.leaves.len() + scope.redis.len() + 1, &scope.cluster);
            if findings.is_empty() && scope.is_partial {
                let names: Vec<String> = scope.leaves.iter().map(|it| it.0.file_stem()).collect();
                writeln!(
                    out,
                    "This machine's certificates of cluster {cluster:?} are valid: ca, {}.",
                    names.join(", ")
                )?;
            } else if findings.is_empty() {
                writeln!(out, "All {count} certificates of cluster {cluster:?} are valid.")?;
            }
        }
    }
    let bad = findings.iter().any(|finding| finding.level == Level::Problem);
    Ok(if bad { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The certificate files of the cluster.
fn all_files(config: &Path) -> Result<Vec<PathBuf>> {
    let config = ClusterConfig::load(config)?;
    let leaves = config.identities();
    let leaves = leaves.iter().map(|identity| config.credential_files(identity).certificate);
    let redis = redis_certificates(&config)?.into_iter().map(|leaf| leaf.files.certificate);
    let leaves = leaves.chain(redis);
    let files: Vec<PathBuf> =
        std::iter::once(config.ca_file()).chain(leaves).filter(|file| file.exists()).collect();
    if files.is_empty() {
        let directory = config.certs().display();
        bail!("{directory} has no certificates; create them with: tandem-certs init");
    }
    Ok(files)
}

/// One certificate in the JSON output of `show`.
#[derive(Serialize)]
struct ShowEntry<'a> {
    file: &'a Path,
    days_left: i64,
    #[serde(flatten)]
    info: CertificateInfo,
}

fn show(files: &[PathBuf], format: Format) -> Result<ExitCode> {
    let now = tandem_os::clock::wall_clock();
    let mut shown = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("cannot read {}", file.display()))?;
        let info = CertificateInfo::read(&text).with_context(|| file.display().to_string())?;
        shown.push(ShowEntry { file, days_left: info.days_left(now), info });
    }
    let mut out = std::io::stdout().lock();
    match format {
        Format::Json => writeln!(out, "{}", serde_json::to_string_pretty(&shown)?)?,
        Format::Table => {
            let mut rows = vec![
                [
                    "FILE",
                    "SUBJECT",
                    "IDENTITY",
                    "SERIAL",
                    "FROM (UTC)",
                    "UNTIL (UTC)",
                    "DAYS",
                    "ID",
                ]
                .map(str::to_owned),
            ];
            for ShowEntry { file, days_left, info } in &shown {
                let identity = if info.ca {
                    "(the CA)".to_owned()
                } else if info.is_for_redis() {
                    format!("(Redis at {})", info.hosts().join(" "))
                } else {
                    info.uris.join(" ")
                };
                let minute = format_description!("[year]-[month]-[day] [hour]:[minute]");
                rows.push([
                    file.display().to_string(),
                    info.subject.clone(),
                    identity,
                    info.serial.clone(),
                    info.not_before.format(minute)?,
                    info.not_after.format(minute)?,
                    days_left.to_string(),
                    info.id.clone(),
                ]);
            }
            print_table(&mut out, &rows)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints `rows` with aligned columns.
fn print_table<const N: usize>(out: &mut impl Write, rows: &[[String; N]]) -> Result<()> {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; N] = std::array::from_fn(|column| width(column).unwrap_or(0));
    for row in rows {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}
