//! Handshakes that a server or metaserver must refuse.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use indicatif::ProgressBar;
use tandem_certs::{Authority, Pem, Validity, issue_leaf, make_ca};
use tandem_config::ClusterConfig;
use tandem_local::{CLIENT, Cluster};
use tandem_net::{CloseReason, EndpointOptions, HandshakeError, QuicEndpoint, TlsCredentials};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, LinkPurpose};
use tandem_protocol::status::Status;
use tandem_protocol::types::{ClusterId, Incarnation, Member, ServerId};
use tandem_protocol::wire::{self, HelloRefusal};

use super::{AttackResults, RefusedAttempt};

/// The identity in the attacker's server certificates.
const ATTACKER: Member = Member { server: ServerId(2), incarnation: Incarnation(1_000) };

/// The kinds of invalid connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AttackKind {
    ForeignAuthority,
    Expired,
    ClientAsServer,
    /// A leaf from the cluster's own CA that names another cluster.
    OtherName,
    /// An earlier cluster with the same name.
    OtherCluster,
    TruncatedHello,
    Truncated,
    HugeHello,
    Huge,
}

impl AttackKind {
    pub const ALL: [AttackKind; super::KINDS as usize] = [
        AttackKind::ForeignAuthority,
        AttackKind::Expired,
        AttackKind::ClientAsServer,
        AttackKind::OtherName,
        AttackKind::OtherCluster,
        AttackKind::TruncatedHello,
        AttackKind::Truncated,
        AttackKind::HugeHello,
        AttackKind::Huge,
    ];

    pub fn name(self) -> &'static str {
        match self {
            AttackKind::ForeignAuthority => "foreign authority",
            AttackKind::Expired => "expired leaf",
            AttackKind::ClientAsServer => "client dialling as a server",
            AttackKind::OtherName => "wrong cluster name",
            AttackKind::OtherCluster => "another cluster's number",
            AttackKind::TruncatedHello => "truncated Hello",
            AttackKind::Truncated => "truncated frame",
            AttackKind::HugeHello => "Hello that claims 4 GiB",
            AttackKind::Huge => "frame that claims 4 GiB",
        }
    }

    /// Whether `target` refuses this kind at the handshake. The metaserver checks a server's
    /// cluster only at its registration.
    pub fn applies_to(self, target: &AttackTarget) -> bool {
        self != AttackKind::OtherCluster || target.purpose != LinkPurpose::Control
    }

    /// Whether `name` is the expected error.
    pub fn is_refused_by(self, name: &str) -> bool {
        match self {
            AttackKind::ForeignAuthority => ["alert 48", "alert 51"].contains(&name),
            AttackKind::Expired => name == "alert 45",
            AttackKind::ClientAsServer => name == "role",
            AttackKind::OtherName => name == "wrong party",
            AttackKind::OtherCluster => name == "other cluster",
            AttackKind::TruncatedHello | AttackKind::Truncated => name == "truncated",
            AttackKind::HugeHello | AttackKind::Huge => name == "too long",
        }
    }
}

/// The process under attack.
#[derive(Clone, Debug)]
pub struct AttackTarget {
    pub name: &'static str,
    pub address: SocketAddr,
    pub identity: Identity,
    /// Its incarnation, if it is a server.
    pub member: Option<Member>,
    /// The purpose of a server's connection to it.
    purpose: LinkPurpose,
}

impl AttackTarget {
    /// A server, and the metaserver's port for clients.
    ///
    /// # Errors
    /// The cluster has no servers.
    pub fn all(cluster: &Cluster, status: &Status) -> Result<Vec<AttackTarget>> {
        let config = cluster.config();
        let server = config.servers().first().context("a cluster has servers")?;
        let known = status.servers.iter().find(|it| it.id == server.id);
        let member = known.map(|it| Member { server: it.id, incarnation: it.incarnation });
        Ok(vec![
            AttackTarget {
                name: "server",
                address: server.advertise[0],
                identity: config.server_identity(server.id),
                member,
                purpose: LinkPurpose::Replication,
            },
            AttackTarget {
                name: "metaserver",
                address: config.meta().client_advertise,
                identity: config.meta_identity(),
                member: None,
                purpose: LinkPurpose::Client,
            },
            AttackTarget {
                name: "metaserver's port for servers",
                address: config.meta().advertise,
                identity: config.meta_identity(),
                member: None,
                purpose: LinkPurpose::Control,
            },
        ])
    }

    /// A peer that the target accepts: a client, or a server where only servers are accepted.
    ///
    /// # Errors
    /// The cluster lists no client.
    pub fn good_party(&self, config: &ClusterConfig) -> Result<Identity> {
        if self.purpose == LinkPurpose::Control {
            return Ok(config.server_identity(ATTACKER.server));
        }
        config.client_or_admin(CLIENT).context("every plan lists this client")
    }

    /// The `Hello` of that peer.
    pub fn good_hello(&self) -> Hello {
        let hello = Hello { to: self.member, ..wire::client_hello(None) };
        if self.purpose == LinkPurpose::Control {
            return Hello { purpose: self.purpose, from: Some(ATTACKER), ..hello };
        }
        hello
    }
}

/// Connects to `target` in an invalid way, `count` times.
///
/// # Errors
/// The certificates cannot be made, or a socket cannot be opened.
pub async fn attack(
    config: &ClusterConfig,
    kind: AttackKind,
    target: &AttackTarget,
    count: u64,
    bar: &ProgressBar,
) -> Result<AttackResults> {
    let credentials = Arc::new(credentials(config, kind, target)?);
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let endpoint = QuicEndpoint::bind(any, credentials, EndpointOptions::default())?;
    let hello = hello(kind, target);
    let attempt = async || match endpoint
        .dial(target.address, &target.identity, hello.clone())
        .await
    {
        Ok(connection) => {
            connection.close(CloseReason::Done);
            anyhow::Ok(None)
        }
        Err(error) => Ok(Some(RefusedAttempt { name: name(&error), message: error.to_string() })),
    };
    AttackResults::gather(count, bar, attempt).await
}

fn hello(kind: AttackKind, target: &AttackTarget) -> Hello {
    let server = Hello {
        purpose: target.purpose,
        from: Some(ATTACKER),
        to: target.member,
        ..wire::client_hello(None)
    };
    match kind {
        AttackKind::ClientAsServer => Hello {
            // On the port for clients, the invalid connection is a client that claims to be a
            // server.
            purpose: if target.purpose == LinkPurpose::Client {
                LinkPurpose::Control
            } else {
                target.purpose
            },
            from: None,
            ..server
        },
        AttackKind::OtherCluster if target.purpose == LinkPurpose::Client => {
            Hello { cluster: ClusterId([0xee; 16]), from: None, ..server }
        }
        AttackKind::OtherCluster => Hello { cluster: ClusterId([0xee; 16]), ..server },
        AttackKind::ForeignAuthority
        | AttackKind::Expired
        | AttackKind::OtherName
        | AttackKind::TruncatedHello
        | AttackKind::Truncated
        | AttackKind::HugeHello
        | AttackKind::Huge => server,
    }
}

/// The attacker's credentials. Like all peers, the attacker trusts the cluster's CA.
fn credentials(
    config: &ClusterConfig,
    kind: AttackKind,
    target: &AttackTarget,
) -> Result<TlsCredentials> {
    let server = config.server_identity(ATTACKER.server);
    let client = config.client_or_admin(CLIENT).context("every plan lists this client")?;
    let own = |identity| crate::systems::certificates::credentials(config, identity);
    let pem = match kind {
        AttackKind::ForeignAuthority => {
            let day = Validity::from_now(Duration::from_secs(86_400))?;
            issue_leaf(&make_ca(config.name(), day)?, &server, day)?
        }
        AttackKind::Expired => {
            let now = clock::wall_clock();
            let validity = Validity { not_before: now - DAY * 20, not_after: now - DAY };
            issue_leaf(&Authority::from_pem(ca(config)?)?, &server, validity)?
        }
        AttackKind::OtherName => misnamed(config)?,
        AttackKind::OtherCluster if target.purpose != LinkPurpose::Client => return own(&server),
        AttackKind::OtherCluster
        | AttackKind::ClientAsServer
        | AttackKind::TruncatedHello
        | AttackKind::Truncated
        | AttackKind::HugeHello
        | AttackKind::Huge => return own(&client),
    };
    let directory = config.certs().join("attack");
    std::fs::create_dir_all(&directory).context("creating a directory for invalid certificates")?;
    let (certificate, key) = (directory.join("leaf.pem"), directory.join("leaf.key"));
    std::fs::write(&certificate, pem.certificate).context("writing an invalid certificate")?;
    std::fs::write(&key, pem.key).context("writing an invalid certificate's key")?;
    Ok(TlsCredentials::load(&config.ca_file(), &certificate, &key)?)
}

const DAY: time::Duration = time::Duration::DAY;

/// The cluster's own CA.
fn ca(config: &ClusterConfig) -> Result<Pem> {
    let certificate = config.ca_file();
    let key = config.ca_key_file();
    let read = |path: &Path| {
        std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
    };
    Ok(Pem { certificate: read(&certificate)?, key: read(&key)? })
}

/// A leaf that `tandem-certs` refuses to issue: it names another cluster.
fn misnamed(config: &ClusterConfig) -> Result<Pem> {
    use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};
    let pem = ca(config)?;
    let issuer = Issuer::from_ca_cert_pem(&pem.certificate, KeyPair::from_pem(&pem.key)?)?;
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    let uri = "tandem://other/server/2".try_into()?;
    let node = tandem_protocol::identity::NODE_NAME.try_into()?;
    params.subject_alt_names = vec![SanType::URI(uri), SanType::DnsName(node)];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.signed_by(&key, &issuer)?.pem();
    Ok(Pem { certificate, key: key.serialize_pem() })
}

/// A short name for the class of a handshake error.
fn name(error: &HandshakeError) -> String {
    match error {
        HandshakeError::Certificate(refusal) => format!("certificate: {:?}", refusal.fault),
        HandshakeError::OwnCertificate { alert, .. } => format!("alert {alert}"),
        HandshakeError::Refused(HelloRefusal::Role { .. }) => "role".to_owned(),
        HandshakeError::Refused(HelloRefusal::OtherCluster { .. }) => "other cluster".to_owned(),
        HandshakeError::Refused(refusal) => format!("refused: {refusal:?}"),
        HandshakeError::Ended(reason) => closed(reason),
        HandshakeError::Wire(error) => format!("wire: {error}"),
        HandshakeError::TimedOut => "timed out".to_owned(),
        HandshakeError::Abandoned => "abandoned".to_owned(),
        HandshakeError::Rejected => "turned away".to_owned(),
        HandshakeError::NotStarted(text) => format!("not started: {text}"),
    }
}

/// A short name for a close reason; the codes are those of `CloseReason`.
fn closed(reason: &CloseReason) -> String {
    match reason {
        CloseReason::ByPeer { code: 6, .. } => "wrong party".to_owned(),
        CloseReason::ByPeer { code, text } => format!("closed ({code}): {text}"),
        CloseReason::Done
        | CloseReason::Shutdown
        | CloseReason::ProtocolViolation(_)
        | CloseReason::Wire(_)
        | CloseReason::SlowPeer { .. }
        | CloseReason::Refused(_)
        | CloseReason::Certificate(_)
        | CloseReason::StreamEnded
        | CloseReason::TimedOut
        | CloseReason::Restarted
        | CloseReason::Transport(_) => format!("ended: {reason}"),
    }
}
