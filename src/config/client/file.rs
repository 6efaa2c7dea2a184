//! Reads the file of a client: a complete `cluster.toml`, or a file without `[[server]]` sections.
//!
//! A file without servers has the keys of `CLIENT_FILE`, or is a `cluster.toml` from which the
//! servers were deleted. The settings that concern only nodes are ignored in such a file.

use std::path::{Path, PathBuf};

use tandem_protocol::identity::IdentityRole;

use super::certificates::{CertificateDirectory, CertificateHolder};
use super::{ClusterLocation, CredentialSource, endpoints};
use crate::error::ConfigSource;
use crate::parse;
use crate::schema::{CLUSTER, META, ROOT, STANDBY};
use crate::section::TomlSection;
use crate::{Address, ClusterConfig, ConfigError, CredentialFiles, read_text};

/// The keys that only a client file has.
const CLIENT_FILE: [&str; 4] = ["endpoints", "cacert", "cert", "key"];

/// `CLIENT_FILE`, followed by the sections of `cluster.toml`.
const KEYS: [&str; CLIENT_FILE.len() + ROOT.len()] = {
    let mut keys = [""; CLIENT_FILE.len() + ROOT.len()];
    let (own, sections) = keys.split_at_mut(CLIENT_FILE.len());
    own.copy_from_slice(&CLIENT_FILE);
    sections.copy_from_slice(ROOT);
    keys
};

/// The parts of a file that a client uses.
pub(super) struct ClientFile {
    pub location: Option<ClusterLocation>,
    pub cluster_name: Option<String>,
    pub ca_file: PathBuf,
    pub credentials: CredentialSource,
}

impl ClientFile {
    pub fn load(path: &Path) -> Result<ClientFile, ConfigError> {
        let text = read_text(path)?;
        let source = ConfigSource { path, text: &text };
        let parsed = parse::document(source)?;
        // An empty file is more likely a truncated `cluster.toml`, and gets that file's error.
        if parsed.get_ref().contains_key("server") || parsed.get_ref().is_empty() {
            return parse::cluster(source).map(ClientFile::of_cluster);
        }
        ClientFile::parse(&TomlSection::new(source, "", &KEYS, parsed.get_ref(), 0..0)?)
    }

    fn of_cluster(config: ClusterConfig) -> ClientFile {
        let listed = holders(config.clients(), config.admins());
        let directory = CertificateDirectory { path: config.certs().to_owned(), listed };
        ClientFile {
            cluster_name: Some(config.name().to_owned()),
            ca_file: config.ca_file(),
            credentials: CredentialSource::Directory(directory),
            location: Some(ClusterLocation::Listed(Box::new(config))),
        }
    }

    fn parse(root: &TomlSection<'_>) -> Result<ClientFile, ConfigError> {
        let cluster_name = match root.table("cluster")? {
            Some((table, span)) => {
                let cluster = TomlSection::new(root.source, "cluster", CLUSTER, table, span)?;
                Some(cluster.identity_name("name")?.into_inner().to_owned())
            }
            None => None,
        };
        let names = |kind| -> Result<Vec<String>, ConfigError> {
            Ok(parse::names(root, kind)?.into_iter().map(|it| it.into_inner().into()).collect())
        };
        let path = parse::certs(root)?;
        let listed = holders(&names("client")?, &names("admin")?);
        let ca_file = root.file("cacert")?.unwrap_or_else(|| path.join("ca.pem"));
        let credentials = match root.both(["cert", "key"], root.file("cert")?, root.file("key")?)? {
            Some((certificate, key)) => {
                CredentialSource::Files(CredentialFiles { certificate, key })
            }
            None => CredentialSource::Directory(CertificateDirectory { path, listed }),
        };
        let addresses = Some(addresses(root)?).filter(|it| !it.is_empty());
        let location = addresses.map(ClusterLocation::Endpoints);
        Ok(ClientFile { location, cluster_name, ca_file, credentials })
    }
}

fn holders(clients: &[String], admins: &[String]) -> Vec<CertificateHolder> {
    let holder = |role| move |name: &String| CertificateHolder { role, id: name.clone() };
    let admins = admins.iter().map(holder(IdentityRole::Admin));
    clients.iter().map(holder(IdentityRole::Client)).chain(admins).collect()
}

/// The addresses in `endpoints`, or else the client addresses in `[meta]` and `[[standby]]`.
fn addresses(root: &TomlSection<'_>) -> Result<Vec<Address>, ConfigError> {
    if let Some(texts) = root.texts("endpoints")? {
        let parsed = texts.get_ref().iter().map(|text| {
            endpoints::parse(text.get_ref())
                .map_err(|remedy| root.error("endpoints", &text.span(), "invalid endpoint", remedy))
        });
        return parsed.collect();
    }
    let meta = root.table("meta")?.into_iter().map(|it| ("meta", META, it));
    let standbys = root.tables("standby")?.into_iter().map(|it| ("standby", STANDBY, it));
    let advertised = meta.chain(standbys).map(|(name, known, (table, span))| {
        let section = TomlSection::new(root.source, name, known, table, span)?;
        let advertise = section.address("client_advertise")?;
        let listen = section.address("client_listen")?.or_else(|| advertise.clone());
        let listen = section.required("client_listen", listen)?;
        parse::advertised_address(&section, "client_listen", &listen, "client_advertise", advertise)
            .map(toml::Spanned::into_inner)
    });
    advertised.collect()
}
