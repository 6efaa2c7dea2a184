//! `[etcd]` and `[[standby]]`: metaserver failover.

use std::collections::BTreeMap;
use std::path::PathBuf;

use toml::Spanned;

use super::error::ConfigError;
use super::parse::{metaserver, zone};
use super::schema::{ETCD, STANDBY};
use super::section::TomlSection;
use super::{CredentialFiles, MetaAddresses, MetaConfig};
use crate::conflicts::ProcessResources;

/// The default prefix of Tandem's keys in etcd.
const PREFIX: &str = "/tandem/";

/// The maximum number of metaservers.
const METASERVERS_MAX: u64 = 9;

/// The `[etcd]` section: the etcd cluster that stores the metaserver's state.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Etcd {
    /// The client URLs of the etcd members.
    pub endpoints: Vec<String>,
    /// The prefix of all keys that Tandem stores in etcd.
    pub prefix: String,
    /// The etcd user name and the path of its password file.
    pub user: Option<(String, PathBuf)>,
    /// The CA certificate for verifying etcd. `None` selects the Tandem cluster's CA.
    pub ca: Option<PathBuf>,
    /// The client certificate that the metaserver presents to etcd, if any.
    pub credentials: Option<CredentialFiles>,
}

/// A standby metaserver, which can take over when the active metaserver fails.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Standby {
    /// The metaserver's ID, starting at 2. The metaserver in `[meta]` has ID 1.
    pub id: u16,
    pub config: MetaConfig,
    pub addresses: MetaAddresses,
    /// With `store = "majority"`: the metaserver votes, but never becomes active.
    pub is_witness: bool,
}

/// `store` in `[meta]`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum MetaStoreKind {
    #[default]
    File,
    Etcd,
    Majority,
}

/// The metaserver's store, and its standbys.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct MetaFailoverConfig {
    pub store: MetaStoreKind,
    pub etcd: Option<Etcd>,
    pub standbys: Vec<Standby>,
    /// The zone of each metaserver that has one, by ID.
    pub zones: BTreeMap<u16, String>,
}

pub(super) fn metaservers(
    root: &TomlSection<'_>,
    meta: &TomlSection<'_>,
    processes: &mut Vec<ProcessResources>,
) -> Result<MetaFailoverConfig, ConfigError> {
    let etcd = etcd(root)?;
    let store = match meta.text("store")?.map(Spanned::into_inner) {
        None | Some("file") => MetaStoreKind::File,
        Some("etcd") => MetaStoreKind::Etcd,
        Some("majority") => MetaStoreKind::Majority,
        Some(other) => {
            let remedy = "use \"majority\" (on several metaservers), \"file\" (on one) or \"etcd\"";
            return Err(meta.error_at("store", format!("unknown store {other:?}"), remedy));
        }
    };
    if store == MetaStoreKind::Etcd && etcd.is_none() {
        let remedy = "add an [etcd] section with `endpoints`";
        return Err(meta.error_at("store", "the [etcd] section is missing", remedy));
    }
    let mut zones = BTreeMap::from_iter(zone(meta)?.map(|zone| (1, zone)));
    let mut standbys: Vec<Standby> = Vec::new();
    for (table, span) in root.tables("standby")? {
        let section = TomlSection::new(root.source, "standby", STANDBY, table, span)?;
        let standby = standby(&section, processes)?;
        if store == MetaStoreKind::File {
            let problem = "standby metaservers cannot share a state file";
            let remedy = "set store = \"majority\" in [meta], or remove this section";
            return Err(section.error_at("id", problem, remedy));
        }
        if standby.is_witness && store != MetaStoreKind::Majority {
            let problem = "a witness requires store = \"majority\"";
            return Err(section.error_at("witness", problem, "remove this key"));
        }
        if standbys.iter().any(|it| it.id == standby.id) {
            let problem = format!("metaserver {} is defined twice", standby.id);
            return Err(section.error_at("id", problem, "give each metaserver a unique id"));
        }
        zones.extend(zone(&section)?.map(|zone| (standby.id, zone)));
        standbys.push(standby);
    }
    if store == MetaStoreKind::Majority {
        check_voters(meta, &standbys)?;
    }
    Ok(MetaFailoverConfig { store, etcd, standbys, zones })
}

fn check_voters(meta: &TomlSection<'_>, standbys: &[Standby]) -> Result<(), ConfigError> {
    let count = standbys.len() + 1;
    let (problem, remedy) = if count.is_multiple_of(2) {
        (
            format!("{count} metaservers survive no more failures than {}", count - 1),
            "list an odd number; with two hosts, add a [[standby]] with witness = true on a third \
             machine, which can be small",
        )
    } else if 2 * standbys.iter().filter(|standby| standby.is_witness).count() > count {
        (
            "the witnesses are a majority of the metaservers".to_owned(),
            "remove `witness` from some [[standby]] sections",
        )
    } else {
        return Ok(());
    };
    Err(meta.error_at("store", problem, remedy))
}

fn standby(
    section: &TomlSection<'_>,
    processes: &mut Vec<ProcessResources>,
) -> Result<Standby, ConfigError> {
    let id = section.required("id", section.number("id", 2, METASERVERS_MAX)?)?;
    let id = u16::try_from(*id.get_ref()).expect("it was checked");
    let (config, addresses) = metaserver(section, id, processes)?;
    let is_witness = section.flag("witness")?.unwrap_or(false);
    Ok(Standby { id, config, addresses, is_witness })
}

fn etcd(root: &TomlSection<'_>) -> Result<Option<Etcd>, ConfigError> {
    let Some((table, span)) = root.table("etcd")? else { return Ok(None) };
    let section = TomlSection::new(root.source, "etcd", ETCD, table, span)?;
    let endpoints = section.required("endpoints", section.texts("endpoints")?)?;
    if endpoints.get_ref().is_empty() {
        let remedy = "list the client URLs of the etcd members";
        return Err(section.error("endpoints", &endpoints.span(), "the list is empty", remedy));
    }
    let urls = endpoints.into_inner().into_iter();
    let endpoints = urls.map(|it| endpoint(&section, &it)).collect::<Result<_, _>>()?;
    let prefix = section.text("prefix")?.map_or(PREFIX, Spanned::into_inner);
    let ca = section.file("ca")?;
    let credentials = section.credentials()?;
    let user = section.text("user")?.map(|user| user.into_inner().to_owned());
    let user = section.both(["user", "password_file"], user, section.file("password_file")?)?;
    let prefix = format!("{}/", prefix.trim_end_matches('/'));
    Ok(Some(Etcd { endpoints, prefix, user, ca, credentials }))
}

/// Normalizes an etcd URL. The default scheme is `http`, and the default port is 2379.
fn endpoint(section: &TomlSection<'_>, text: &Spanned<&str>) -> Result<String, ConfigError> {
    let url = text.get_ref().trim().trim_end_matches('/');
    let (scheme, authority) = url.split_once("://").unwrap_or(("http", url));
    let scheme = scheme.to_ascii_lowercase();
    let is_authority = !authority.is_empty() && !authority.contains(['/', ' ', '@', '?', '#']);
    if !is_authority || !matches!(scheme.as_str(), "http" | "https") {
        let remedy = "use a URL such as \"https://10.0.0.5:2379\"";
        return Err(section.error("endpoints", &text.span(), "invalid etcd URL", remedy));
    }
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let default_port = if has_port { "" } else { ":2379" };
    Ok(format!("{scheme}://{authority}{default_port}"))
}

#[cfg(test)]
mod tests {
    //! Goal: etcd and standby settings are parsed and normalized, and errors are specific.
    //! Method: a minimal file with different sections.

    use crate::tests::parse_minimal as parse;

    const ETCD: &str =
        "[etcd]\nendpoints = [\"10.0.0.5\", \"HTTPS://b.example:79/\"]\nca = \"e.pem\"\n";
    const STANDBY: &str =
        "[[standby]]\nid = 2\nlisten = \"10.0.0.2:4\"\nclient_listen = \"10.0.0.2:5\"\n";

    const MAJORITY: &str = "store = \"majority\"";
    const WITNESS: &str = "[[standby]]\nid = 3\nlisten = \"10.0.0.3:4\"\n\
                           client_listen = \"10.0.0.3:5\"\nwitness = true\n";

    #[test]
    fn two_metaservers_and_a_witness_are_read() {
        let config = parse(MAJORITY, &format!("{STANDBY}{WITNESS}")).expect("the file is valid");
        assert!(config.is_meta_by_majority() && !config.is_meta_in_etcd());
        assert_eq!(Vec::from_iter(config.standbys().iter().map(|it| it.is_witness)), [false, true]);
    }

    #[test]
    fn several_metaservers_are_read() {
        let config =
            parse("store = \"etcd\"", &format!("{ETCD}{STANDBY}")).expect("the file is valid");
        let etcd = config.etcd().expect("one exists");
        assert_eq!(etcd.endpoints, ["http://10.0.0.5:2379", "https://b.example:79"]);
        assert_eq!(etcd.prefix, "/tandem/");
        assert_eq!(etcd.ca.as_deref(), Some("/etc/tandem/e.pem".as_ref()));
        assert!(config.is_meta_in_etcd() && etcd.credentials.is_none());
        let [standby] = config.standbys() else { panic!("{:?}", config.standbys()) };
        assert_eq!((standby.id, standby.config.listen.to_string()), (2, "10.0.0.2:4".to_owned()));
        assert_eq!(standby.config.state, std::path::Path::new("/etc/tandem/state/meta-2"));
        // `[etcd]` is allowed while the state is still in a file.
        assert!(!parse("", ETCD).expect("the file is valid").is_meta_in_etcd());
    }

    #[test]
    fn invalid_settings_are_reported() {
        let wrong = |meta, rest: String| parse(meta, &rest).expect_err("the file is invalid");
        let cases = [
            (wrong("store = \"etcd\"", String::new()), "[etcd]"),
            (wrong("store = \"redis\"", String::new()), "unknown store \"redis\""),
            (wrong("", format!("{ETCD}{STANDBY}")), "store = \"majority\""),
            (wrong(MAJORITY, STANDBY.to_owned()), "2 metaservers survive no more failures than 1"),
            (wrong(MAJORITY, format!("{STANDBY}witness = true\n{WITNESS}")), "the witnesses are a"),
            (wrong("store = \"etcd\"", format!("{ETCD}{WITNESS}")), "a witness requires"),
            (
                wrong("store = \"etcd\"", format!("{ETCD}{STANDBY}{STANDBY}")),
                "metaserver 2 is defined twice",
            ),
            (wrong("", "[etcd]\nendpoints = []".to_owned()), "the list is empty"),
            (wrong("", "[etcd]\nendpoints = [\"ftp://a\"]".to_owned()), "invalid etcd URL"),
            (wrong("", format!("{ETCD}key = \"k.pem\"")), "requires `certificate`"),
            (wrong("", format!("{ETCD}user = \"a\"")), "requires `password_file`"),
        ];
        for (error, expected) in cases {
            assert!(error.contains(expected), "{error}");
        }
    }
}
