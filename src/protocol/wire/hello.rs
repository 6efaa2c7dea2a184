//! The handshake: version negotiation, and the validation of a `Hello`.
//!
//! A link is up only after two checks. `check_identity` compares the `Hello` with the identity in
//! the dialler's certificate, and `admit` compares it with the accepting side. A typed refusal is
//! sent to the dialler.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::{Identity, IdentityRole};
use crate::message::{FEATURES, FEATURES_OF_0_2_0, Hello, HelloAck, LinkPurpose};
use crate::row::FormatVersion;
use crate::types::{ClusterId, Member, ServerId, WorkerId};

/// The oldest minor protocol version that this build supports.
pub const VERSION_MIN: u16 = 1;

/// The newest minor protocol version that this build supports.
pub const VERSION_MAX: u16 = 1;

/// A client's `Hello` to the server `to`, or to any server. A client does not know the cluster's id
/// yet, and its certificate identifies it.
#[must_use]
pub fn client_hello(to: Option<Member>) -> Hello {
    Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        features: FEATURES,
        cluster: ClusterId::default(),
        purpose: LinkPurpose::Client,
        from: None,
        from_worker: WorkerId(0),
        to,
    }
}

/// Why a `Hello` is refused. Append-only, because it is sent to other versions.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum HelloRefusal {
    /// There is no common version; `min` and `max` are those of the accepting side.
    Version { min: u16, max: u16 },
    /// The dialler belongs to another cluster than the accepting side.
    OtherCluster { ours: ClusterId },
    /// The dialler's certificate, which has this role, does not allow this purpose.
    Role { role: String, purpose: LinkPurpose },
    /// The `Hello` names another server than the certificate.
    WrongSender { certificate: String, claimed: Option<Member> },
    /// The dialler wants to reach another node. `ours` is the accepting side, if it is a server.
    WrongDestination { ours: Option<Member>, meant: Option<Member> },
    /// The accepting side does not accept connections with this purpose.
    WrongPurpose { purpose: LinkPurpose },
    /// The dialler's incarnation has a successor or is proven dead.
    Superseded { member: Member },
    /// The limit for connections of this kind is reached. Retry later.
    Full,
    /// The accepting side is starting or stopping. Retry later, or elsewhere.
    NotReady,
    /// The dialler is a server that does not support the cluster's format (rule 35).
    OlderServer { format: FormatVersion },
    /// The dialler is a server that has seen later voters than this metaserver (rule 67).
    OutdatedVoters,
    /// This metaserver is a standby, and hears the active one from this address.
    ActiveAt(std::net::SocketAddr),
    /// This metaserver is a standby, and knows these client addresses of the metaservers (rule 82).
    /// Requires `FEATURE_DISCOVERY`.
    Standby { metaservers: Vec<String> },
}

impl HelloRefusal {
    /// A standby's redirect, with as many of `metaservers` as its frame can hold.
    #[must_use]
    pub fn standby(mut metaservers: Vec<String>) -> HelloRefusal {
        // The variant, the count and each length take at most two bytes.
        let mut bytes = 4;
        metaservers.retain(|address| {
            bytes += 2 + address.len();
            bytes <= super::Limits::default().body_bytes_max(super::Kind::HelloRefused)
        });
        HelloRefusal::Standby { metaservers }
    }

    /// Whether the dialler cannot decode this refusal. The accepting side then sends its text as
    /// the reason for closing the connection, which every version shows.
    #[must_use]
    pub fn is_unknown_to_dialler(&self) -> bool {
        matches!(self, HelloRefusal::OlderServer { .. })
    }
}

impl fmt::Display for HelloRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HelloRefusal::Version { min, max } => write!(
                f,
                "no common protocol version: the listener supports {min} to {max}; \
                 upgrade the older process"
            ),
            HelloRefusal::OtherCluster { ours } => write!(
                f,
                "cluster ID mismatch: the listener belongs to cluster {ours}; check the \
                 configuration and state directory of the connecting process"
            ),
            HelloRefusal::Role { role, purpose } => write!(
                f,
                "a certificate with the role {role} cannot open {purpose:?} connections; use a \
                 certificate with the required role"
            ),
            HelloRefusal::WrongSender { certificate, claimed } => write!(
                f,
                "the certificate was issued to {certificate}, but the connecting process \
                 identifies as {}",
                MemberDisplay(*claimed)
            ),
            HelloRefusal::WrongDestination { ours, meant } => write!(
                f,
                "the connection was meant for {}, but reached {}; the connecting process has an \
                 outdated view of the cluster",
                MemberDisplay(*meant),
                MemberDisplay(*ours)
            ),
            HelloRefusal::WrongPurpose { purpose: LinkPurpose::Client } => f.write_str(
                "this is the metaserver's port for servers; clients use the port of \
                 `client_listen`, 4701 by default",
            ),
            HelloRefusal::WrongPurpose { purpose: LinkPurpose::Voters } => {
                f.write_str("the metaserver at this address does not run with store = \"majority\"")
            }
            HelloRefusal::WrongPurpose { purpose } => {
                write!(f, "this port does not accept {purpose:?} connections; check the address")
            }
            HelloRefusal::Superseded { member } => {
                write!(
                    f,
                    "{member} was replaced by a newer process or confirmed dead; restart the \
                     server"
                )
            }
            HelloRefusal::Full => f.write_str("too many connections; retry later"),
            HelloRefusal::NotReady => {
                f.write_str("the process is not ready or is shutting down; retry later")
            }
            HelloRefusal::ActiveAt(address) => {
                write!(f, "this metaserver is a standby, and the active one is at {address}")
            }
            HelloRefusal::Standby { metaservers } => write!(
                f,
                "this metaserver is a standby, and no active one has responded at {}; check that \
                 enough metaservers run, and that UDP is not blocked",
                metaservers.join(", ")
            ),
            HelloRefusal::OutdatedVoters => f.write_str(
                "the server has followed a later majority of metaservers than this metaserver \
                 knows; set store = \"majority\" for this metaserver and empty its state \
                 directory, or stop it",
            ),
            HelloRefusal::OlderServer { format } => write!(
                f,
                "the cluster needs format {format}, which this version of the server does not \
                 support; upgrade the server"
            ),
        }
    }
}

impl std::error::Error for HelloRefusal {}

/// Displays a member in messages. `None` stands for the metaserver or a client.
struct MemberDisplay(Option<Member>);

impl fmt::Display for MemberDisplay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(member) => fmt::Display::fmt(&member, f),
            None => f.write_str("a process that is not a server"),
        }
    }
}

/// Compares a `Hello` with the identity in the dialler's certificate.
///
/// # Errors
/// The identity may not open connections with this purpose, or differs from the one in the `Hello`.
pub fn check_identity(party: &Identity, hello: &Hello) -> Result<(), HelloRefusal> {
    let allowed = match hello.purpose {
        LinkPurpose::Replication
        | LinkPurpose::Bulk
        | LinkPurpose::Control
        | LinkPurpose::FencedControl(_)
        | LinkPurpose::Calls => {
            matches!(party.role, IdentityRole::Server)
        }
        LinkPurpose::Voters => matches!(party.role, IdentityRole::Meta),
        LinkPurpose::Client => matches!(party.role, IdentityRole::Client | IdentityRole::Admin),
    };
    if !allowed {
        let role = party.role.name().to_owned();
        return Err(HelloRefusal::Role { role, purpose: hello.purpose });
    }
    let claimed: Option<ServerId> = hello.from.map(|member| member.server);
    if claimed != party.server_id() {
        let certificate = party.to_string();
        return Err(HelloRefusal::WrongSender { certificate, claimed: hello.from });
    }
    Ok(())
}

/// Whether `party` is a node that asks a metaserver for the status, as `tandem status` does on the
/// node's machine. Such a link is exempt from `check_identity`. A metaserver has no data, and
/// accepts changes only from admins.
#[must_use]
pub fn is_status_link(party: &Identity, acceptor: IdentityRole, hello: &Hello) -> bool {
    acceptor == IdentityRole::Meta
        && matches!(party.role, IdentityRole::Server | IdentityRole::Meta)
        && hello.purpose == LinkPurpose::Client
        && hello.from.is_none()
}

/// Checks that a server or metaserver with these features may be part of the cluster (rule 35).
///
/// # Errors
/// The process is older than version 0.2.0.
pub fn check_version(features: u64) -> Result<(), HelloRefusal> {
    if features & FEATURES_OF_0_2_0 == FEATURES_OF_0_2_0 {
        Ok(())
    } else {
        Err(HelloRefusal::OlderServer { format: FormatVersion::LATEST })
    }
}

/// The side that accepts a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AcceptingNode {
    /// Zero if it is not known yet.
    pub cluster: ClusterId,
    /// None at the metaserver.
    pub member: Option<Member>,
}

impl AcceptingNode {
    /// Validates a `Hello` against this side, and returns the response, without `bases`.
    ///
    /// # Errors
    /// There is no common version, or the `Hello` is for another cluster or another node.
    pub fn admit(&self, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        let version = VERSION_MAX.min(hello.version_max);
        if version < VERSION_MIN || version < hello.version_min {
            return Err(HelloRefusal::Version { min: VERSION_MIN, max: VERSION_MAX });
        }
        let unknown = ClusterId::default();
        let differ = self.cluster != hello.cluster;
        if differ && self.cluster != unknown && hello.cluster != unknown {
            return Err(HelloRefusal::OtherCluster { ours: self.cluster });
        }
        let fits = match hello.purpose {
            LinkPurpose::Replication | LinkPurpose::Bulk | LinkPurpose::Calls => {
                self.member.is_some()
            }
            LinkPurpose::Control | LinkPurpose::FencedControl(_) | LinkPurpose::Voters => {
                self.member.is_none()
            }
            LinkPurpose::Client => true,
        };
        if !fits {
            return Err(HelloRefusal::WrongPurpose { purpose: hello.purpose });
        }
        // A client without a view names no server. Servers always name the one that they want to
        // reach.
        let anyone = hello.purpose == LinkPurpose::Client && hello.to.is_none();
        if !anyone && hello.to != self.member {
            return Err(HelloRefusal::WrongDestination { ours: self.member, meant: hello.to });
        }
        Ok(HelloAck {
            version,
            features: hello.features & FEATURES,
            cluster: self.cluster,
            from: self.member,
            bases: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a redirect always fits into its frame.
    //! Method: nine metaservers with the longest host names.

    use bytes::BytesMut;

    use super::*;
    use crate::wire::{Limits, encode_hello_refused};

    #[test]
    fn a_redirect_omits_the_addresses_that_do_not_fit() {
        let address = format!("{}:4701", "a".repeat(253));
        let refusal = HelloRefusal::standby(vec![address.clone(); 9]);
        assert_eq!(refusal, HelloRefusal::Standby { metaservers: vec![address; 3] });
        assert_eq!(
            encode_hello_refused(&mut BytesMut::new(), &Limits::default(), &refusal),
            Ok(())
        );
    }
}
