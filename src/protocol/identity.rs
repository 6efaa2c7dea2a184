//! The identity of a node or client, as its certificate states it:
//! `tandem://<cluster>/<role>/<id>`.
//!
//! The identity is the only URI among a certificate's subject alternative names. The certificate
//! also has the constant DNS name `NODE_NAME`, because TLS libraries compare only DNS names and
//! addresses. That name does not identify a peer. Every identity has one canonical spelling, so
//! identities can be compared as strings.

use std::fmt;
use std::str::FromStr;

use crate::message::Revocations;
use crate::types::ServerId;

/// The DNS name in every certificate of a cluster, which diallers use as the TLS server name.
pub const NODE_NAME: &str = "tandem-node";

/// The ID in the certificate that all metaservers share.
pub const META_ID: &str = "1";

/// The maximum length of a cluster, client or admin name, in bytes.
pub const NAME_BYTES_MAX: usize = 48;

/// The URI scheme of identities.
const SCHEME: &str = "tandem://";

/// The role in an identity.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum IdentityRole {
    /// The metaserver.
    Meta,
    /// Holds replicas of key sets.
    Server,
    /// Reads and writes keys.
    Client,
    /// A client that may also change the cluster.
    Admin,
}

impl IdentityRole {
    /// All roles, in display order.
    pub const ALL: [IdentityRole; 4] =
        [IdentityRole::Meta, IdentityRole::Server, IdentityRole::Client, IdentityRole::Admin];

    /// The role as identities and file names spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            IdentityRole::Meta => "meta",
            IdentityRole::Server => "server",
            IdentityRole::Client => "client",
            IdentityRole::Admin => "admin",
        }
    }
}

impl fmt::Display for IdentityRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for IdentityRole {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<IdentityRole, IdentityError> {
        IdentityRole::ALL
            .into_iter()
            .find(|role| role.name() == text)
            .ok_or_else(|| IdentityError::Role { found: text.to_owned() })
    }
}

/// The identity of a node or client. `new` and parsing accept only the canonical spelling.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Identity {
    /// The cluster's name in `cluster.toml`.
    pub cluster: String,
    pub role: IdentityRole,
    /// `META_ID`, a server's number, or the name of a client or an admin.
    pub id: String,
}

impl Identity {
    /// Creates an identity.
    ///
    /// # Errors
    /// A name contains invalid characters, or the ID is not valid for the role.
    pub fn new(cluster: &str, role: IdentityRole, id: &str) -> Result<Identity, IdentityError> {
        check_name(cluster)?;
        match role {
            IdentityRole::Meta if id != META_ID => {
                return Err(IdentityError::MetaId { found: id.to_owned() });
            }
            IdentityRole::Server if server_number(id).is_none() => {
                return Err(IdentityError::ServerId { found: id.to_owned() });
            }
            IdentityRole::Client | IdentityRole::Admin => check_name(id)?,
            IdentityRole::Meta | IdentityRole::Server => {}
        }
        Ok(Identity { cluster: cluster.to_owned(), role, id: id.to_owned() })
    }

    /// The server's number, if this is a server.
    #[must_use]
    pub fn server_id(&self) -> Option<ServerId> {
        match self.role {
            IdentityRole::Server => server_number(&self.id),
            IdentityRole::Meta | IdentityRole::Client | IdentityRole::Admin => None,
        }
    }

    /// The role and the name as `Revocations` spells them, such as `client/app`.
    #[must_use]
    pub fn holder(&self) -> String {
        Revocations::holder(self.role.name(), &self.id)
    }

    /// The stem of this identity's certificate and key files: `meta`, `server-1`, `client-app`,
    /// `admin-ops`.
    #[must_use]
    pub fn file_stem(&self) -> String {
        match self.role {
            IdentityRole::Meta => self.role.name().to_owned(),
            IdentityRole::Server | IdentityRole::Client | IdentityRole::Admin => {
                format!("{}-{}", self.role, self.id)
            }
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.role, self.id)
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Identity, IdentityError> {
        let shape = || IdentityError::Shape { found: text.to_owned() };
        let mut parts = text.strip_prefix(SCHEME).ok_or_else(shape)?.split('/');
        let (Some(cluster), Some(role), Some(id), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(shape());
        };
        Identity::new(cluster, role.parse()?, id)
    }
}

/// Checks that `name` may name a cluster, a client or an admin.
///
/// # Errors
/// The name is empty, too long, or has a character that URIs or file names would have to escape.
pub fn check_name(name: &str) -> Result<(), IdentityError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.chars().all(plain) && name.len() <= NAME_BYTES_MAX {
        Ok(())
    } else {
        Err(IdentityError::Name { found: name.to_owned() })
    }
}

/// Parses a server ID from 1 to 65535, without a sign or leading zeros.
fn server_number(id: &str) -> Option<ServerId> {
    let number = id.parse::<u16>().ok()?;
    (number >= 1 && number.to_string() == id).then_some(ServerId(number))
}

/// The reason that a string is not a valid identity.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum IdentityError {
    /// Not of the form `tandem://<cluster>/<role>/<id>`.
    Shape { found: String },
    /// Not one of the four roles.
    Role { found: String },
    /// Not the name of a cluster, a client or an admin.
    Name { found: String },
    /// Not the id of the metaserver.
    MetaId { found: String },
    /// Not the number of a server.
    ServerId { found: String },
}

impl fmt::Display for IdentityError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IdentityError::Shape { found } => {
                write!(f, "invalid identity {found:?}; expected {SCHEME}<cluster>/<role>/<id>")
            }
            IdentityError::Role { found } => {
                write!(
                    f,
                    "invalid role {found:?} in a certificate's identity; expected meta, server, \
                     client or admin"
                )
            }
            IdentityError::Name { found } => write!(
                f,
                "invalid name {found:?}; use 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or \
                 '.', starting with a letter or digit"
            ),
            IdentityError::MetaId { found } => {
                write!(
                    f,
                    "invalid metaserver ID {found:?}; all metaservers use the certificate ID \
                     {META_ID:?}"
                )
            }
            IdentityError::ServerId { found } => {
                write!(f, "invalid server ID {found:?}; use a number from 1 to 65535")
            }
        }
    }
}

impl std::error::Error for IdentityError {}

#[cfg(test)]
mod tests {
    //! Goal: an identity has one spelling, and nothing else parses.
    //! Method: round trips of each role, and texts that are each wrong in one way.

    use super::*;

    #[test]
    fn each_role_survives_a_round_trip() {
        for (role, id) in [
            (IdentityRole::Meta, "1"),
            (IdentityRole::Server, "65535"),
            (IdentityRole::Client, "app-1.eu_x"),
            (IdentityRole::Admin, "ops"),
        ] {
            let identity = Identity::new("demo", role, id).expect("a good identity");
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
    }

    #[test]
    fn a_server_knows_its_number_and_its_files() {
        let identity: Identity = "tandem://demo/server/7".parse().expect("a good identity");
        assert_eq!(identity.server_id(), Some(ServerId(7)));
        assert_eq!(identity.file_stem(), "server-7");
        let meta = Identity::new("demo", IdentityRole::Meta, META_ID).expect("a good identity");
        assert_eq!((meta.server_id(), meta.file_stem().as_str()), (None, "meta"));
    }

    #[test]
    fn every_other_spelling_is_refused() {
        let long = format!("tandem://{}/client/a", "c".repeat(NAME_BYTES_MAX + 1));
        for text in [
            "",
            "demo/server/1",
            "http://demo/server/1",
            "TANDEM://demo/server/1",
            "tandem://demo/server",
            "tandem://demo/server/1/",
            "tandem:///server/1",
            "tandem://demo/Server/1",
            "tandem://demo/boss/1",
            "tandem://demo/server/0",
            "tandem://demo/server/01",
            "tandem://demo/server/+1",
            "tandem://demo/server/65536",
            "tandem://demo/meta/2",
            "tandem://demo/client/",
            "tandem://demo/client/..",
            "tandem://demo/client/a b",
            "tandem://demo/client/ä",
            "tandem://de%6do/client/a",
            "tandem://demo@x/client/a",
            &long,
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn a_refusal_suggests_an_alternative() {
        let error = Identity::new("demo", IdentityRole::Server, "x").expect_err("no number");
        assert_eq!(error.to_string(), "invalid server ID \"x\"; use a number from 1 to 65535");
    }
}
