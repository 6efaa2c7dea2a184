//! `tandem setup`: writes the configuration, the certificates and the bundles of a cluster.
//!
//! The bundles are derived from `cluster.toml` and the certificates alone. The same code therefore
//! serves a new cluster, a replaced host, an edited file and renewed certificates.

mod bundles;
mod cluster_file;
mod host;
pub mod node_sidecars;

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use serde_json::json;
use tandem_config::{ClusterConfig, read_text};
use tandem_os::{clock, persist};
use tandem_pki::directory::{LockedDirectory, read};
use tandem_pki::info::CertificateInfo;
use tandem_pki::init::{IssueOptions, init};
use tandem_protocol::message::CertificateValidity;
use tandem_server::{Exit, print_stderr};

use self::bundles::Bundle;
use self::cluster_file::NewCluster;
use self::host::HostName;
use self::node_sidecars::ConnectionDetails;
use crate::command::{CliCommand, CommandSyntax, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;

/// Write the configuration, the CA and a bundle for each host.
///
/// Each host gets a server, and three hosts get a metaserver too. A bundle is a shell script with
/// the configuration and the keys of one host, which installs and starts its services. This command
/// contacts no host.
///
/// Without hosts, it rewrites the bundles from an existing cluster.toml, and issues the
/// certificates that are missing.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Name or IP address at which the other hosts and the clients reach each host. At least three,
    /// or two and --witness.
    #[arg(value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Machine that runs only a third metaserver, which votes but never becomes active
    /// [default: none]
    #[arg(long, value_name = "HOST", requires = "hosts", value_parser = HostName::parse)]
    witness: Option<HostName>,
    /// Zone of each host in order, and then of the witness, separated by commas [default: none]
    #[arg(long, value_name = "ZONES", requires = "hosts", value_delimiter = ',')]
    zones: Vec<String>,
    /// Name of the cluster, which is part of every certificate.
    #[arg(id = "cluster", long = "name", value_name = "NAME", default_value = "prod")]
    #[arg(requires = "hosts")]
    name: String,
    /// Worker threads of each server. The number cannot be changed later.
    #[arg(long, value_name = "N", default_value_t = 2, requires = "hosts")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    workers: u16,
    /// Run a Redis sidecar on each host with a server, which applications reach with TLS and a
    /// namespace's password. Later runs keep these sidecars.
    #[arg(long)]
    sidecars: bool,
    /// Give the server and the metaserver of the host OLD to the host NEW [default: none]
    #[arg(long, value_name = "OLD=NEW", conflicts_with = "hosts", value_parser = replacement)]
    replace: Option<(HostName, HostName)>,
    /// Replace all certificates except that of the CA by new ones, which are valid for a year.
    #[arg(long, conflicts_with = "hosts")]
    renew: bool,
    /// Directory for cluster.toml, certs and bundles [default: that of --config]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

const EXAMPLES: &str = "\
Examples:
  tandem setup node-1 node-2 node-3 --sidecars --dir prod
  tandem setup --replace node-1=node-4 --dir prod
  tandem setup 10.0.0.1 10.0.0.2 --witness 10.0.0.3 --dir two-hosts";

#[derive(Debug)]
struct SetupTask {
    file: PathBuf,
    change: FileChange,
    adds_sidecars: bool,
    renew: bool,
}

/// What happens to `cluster.toml` before the bundles are written.
#[derive(Debug)]
enum FileChange {
    Create(NewCluster),
    ReplaceHost { old: HostName, new: HostName },
    Keep,
}

fn replacement(text: &str) -> Result<(HostName, HostName), String> {
    let (old, new) = text.split_once('=').ok_or("expected OLD=NEW, such as node-1=node-4")?;
    Ok((HostName::parse(old)?, HostName::parse(new)?))
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        let Args { hosts, witness, zones, name, workers, sidecars, replace, renew, dir } = self;
        // A list may be written as `a, b, c`.
        let is_given = |text: &&String| !text.trim().is_empty();
        let change = match replace {
            Some((old, new)) => FileChange::ReplaceHost { old, new },
            None if hosts.is_empty() => FileChange::Keep,
            None => {
                let hosts = hosts.iter().filter(is_given).map(|host| HostName::parse(host));
                let hosts = hosts.collect::<Result<_, _>>()?;
                let zones = zones.iter().map(|zone| zone.trim().to_owned()).collect();
                let cluster = NewCluster { name, hosts, witness, zones, workers };
                cluster.check()?;
                FileChange::Create(cluster)
            }
        };
        let file = dir.map_or_else(|| globals.config.clone(), |dir| dir.join("cluster.toml"));
        Ok(ValidatedTask::local(SetupTask { file, change, adds_sidecars: sidecars, renew }))
    }
}

impl LocalTask for SetupTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let (config, bundles) =
            self.write().map_err(|error| CommandError::usage(format!("{error:#}")))?;
        let connection = ConnectionDetails::of(&config);
        if globals.format == OutputFormat::Json {
            let describe = |Bundle { path, services, .. }: &Bundle| {
                let file = path.to_string_lossy();
                json!({ "file": file, "services": services })
            };
            let bundles = Vec::from_iter(bundles.iter().map(describe));
            let mut result = json!({ "config": self.file.to_string_lossy(), "bundles": bundles });
            if let Some(connection) = connection {
                result["sidecars"] = connection.json();
            }
            output::json(&result)?;
            return Ok(Exit::Success);
        }
        let paths = Vec::from_iter(bundles.iter().map(|it| it.path.display().to_string()));
        let width = paths.iter().map(String::len).max().unwrap_or(0);
        for (path, bundle) in paths.iter().zip(&bundles) {
            output::line(format_args!("{path:<width$}  {}", bundle.services.join(", ")))?;
        }
        output::line(format_args!(
            "\nCopy each bundle and the package to its host, and run `sh BUNDLE PACKAGE` there as \
             root.\nBundles contain private keys. Back up {} and {}, and copy ca.key to no host.",
            self.file.display(),
            config.certs().display()
        ))?;
        if !matches!(self.change, FileChange::Create(_)) {
            if self.adds_sidecars {
                output::line(format_args!(
                    "If the cluster is running, first admit the sidecars' client with `tandem \
                     admin config apply`."
                ))?;
            }
            output::line(format_args!(
                "Run the new bundle on every host, also on those that run already."
            ))?;
        }
        if let Some(connection) = connection {
            output::line(format_args!("\n{}", connection.text()))?;
        }
        Ok(Exit::Success)
    }
}

fn check_expiry(config: &ClusterConfig) -> Result<()> {
    let identities = config.identities().into_iter().map(|it| config.credential_files(&it));
    let redis = tandem_pki::redis::existing(config)?.into_iter().map(|leaf| leaf.files);
    for file in identities.chain(redis).map(|files| files.certificate) {
        let days = CertificateInfo::read(&read(&file)?)?.days_left(clock::wall_clock());
        let (file, remedy) = (file.display(), "run `tandem setup --renew`");
        ensure!(days >= 0, "{file} has expired; {remedy}");
        if days < CertificateValidity::DAYS_LEFT_MIN {
            print_stderr(format_args!("tandem: {file} expires soon; {remedy}"));
        }
    }
    Ok(())
}

impl SetupTask {
    /// Writes nothing unless the new file is valid.
    fn write(&self) -> Result<(ClusterConfig, Vec<Bundle>)> {
        let current = match fs::symlink_metadata(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            _ => Some(read_text(&self.file)?),
        };
        let text = self.new_text(current.as_deref())?;
        let config = ClusterConfig::parse(&text, &self.file)?;
        bundles::check(&config)?;
        // A new CA would lock the running cluster out.
        ensure!(
            matches!(self.change, FileChange::Create(_)) || config.ca_file().exists(),
            "{} is missing; restore the cluster's certificates. For a cluster that has never run, \
             create them with `tandem-certs init`",
            config.ca_file().display()
        );
        init(&config, IssueOptions { force: self.renew, ..IssueOptions::default() })?;
        node_sidecars::create_secrets(&config)?;
        check_expiry(&config)?;
        if current.as_ref() != Some(&text) {
            LockedDirectory::lock(persist::parent(&self.file))?.write_public(&self.file, &text)?;
        }
        let destination = self.file.with_file_name("bundles");
        let locked = LockedDirectory::lock(&destination)?;
        let bundles = bundles::all(&config, &text, &destination)?;
        for bundle in &bundles {
            locked.write_key(&bundle.path, &bundle.script)?;
        }
        if let FileChange::ReplaceHost { old, new } = &self.change
            && old != new
        {
            locked.remove(&bundles::host_path(&destination, old))?;
            node_sidecars::remove_certificate(&config, old)?;
        }
        Ok((config, bundles))
    }

    fn new_text(&self, current: Option<&str>) -> Result<String> {
        let text = self.text_with_hosts(current)?;
        let lacks_sidecars = !node_sidecars::are_enabled(&ClusterConfig::parse(&text, &self.file)?);
        Ok(if self.adds_sidecars && lacks_sidecars { node_sidecars::enable(&text) } else { text })
    }

    fn text_with_hosts(&self, current: Option<&str>) -> Result<String> {
        let file = self.file.display();
        match (&self.change, current) {
            (FileChange::Create(cluster), _) => {
                let text = cluster.text();
                let with_sidecars = node_sidecars::enable(&text);
                ensure!(
                    current.is_none_or(|current| current == text || current == with_sidecars),
                    "{file} exists already; for another cluster, give --dir a new directory. To \
                     add a host to this one, edit the file, and run `tandem setup` without hosts"
                );
                Ok(current.map_or(text, str::to_owned))
            }
            (_, None) => bail!(
                "{file} does not exist; for a new cluster, name its hosts, as in `tandem setup \
                 node-1 node-2 node-3`"
            ),
            (FileChange::Keep, Some(current)) => Ok(current.to_owned()),
            (FileChange::ReplaceHost { old, new }, Some(current)) => {
                cluster_file::replace_host(&self.file, current, old, new)
            }
        }
    }
}
