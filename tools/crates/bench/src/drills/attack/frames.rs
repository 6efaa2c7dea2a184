//! Truncated frames, and frames that claim 4 GiB, from a peer with a valid certificate.
//!
//! Each kind is sent once in place of the `Hello`, and once after a valid one.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{BufMut, BytesMut};
use indicatif::ProgressBar;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError};
use tandem_config::ClusterConfig;
use tandem_net::ALPN;
use tandem_protocol::identity::NODE_NAME;
use tandem_protocol::wire::{self, Limits};

use super::handshakes::{AttackKind, AttackTarget};
use super::{AttackResults, RefusedAttempt};
use crate::systems::certificates::{CertificateFiles, client_config};

/// Deadline for the other side to close the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends `count` invalid frames to `target`, each on a new connection.
///
/// # Errors
/// The credentials cannot be used, or a socket cannot be opened.
pub async fn attack(
    config: &ClusterConfig,
    kind: AttackKind,
    target: &AttackTarget,
    count: u64,
    bar: &ProgressBar,
) -> Result<AttackResults> {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut endpoint = quinn::Endpoint::client(any).context("no free UDP port")?;
    endpoint.set_default_client_config(good_tls(config, target)?);
    let bytes = bytes(kind, target)?;
    AttackResults::gather(count, bar, async || {
        let error = attempt(endpoint.connect(target.address, NODE_NAME)?, &bytes).await;
        anyhow::Ok(
            error.map(|error| RefusedAttempt { name: name(&error), message: error.to_string() }),
        )
    })
    .await
}

/// Sends `bytes` and finishes the stream; returns the error with which the peer closes, if it does.
async fn attempt(connecting: quinn::Connecting, bytes: &[u8]) -> Option<ConnectionError> {
    let connection: Connection = match connecting.await {
        Ok(connection) => connection,
        Err(error) => return Some(error),
    };
    let Ok((mut send, mut recv)) = connection.open_bi().await else {
        return connection.close_reason();
    };
    // An error here shows in the way the connection is closed.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let drain = async {
        while let Ok(Some(_)) = recv.read_chunk(usize::MAX, true).await {}
        connection.closed().await
    };
    tokio::time::timeout(CLOSE_TIMEOUT, drain).await.ok()
}

/// The bytes of this kind of attack.
fn bytes(kind: AttackKind, target: &AttackTarget) -> Result<BytesMut> {
    let mut bytes = BytesMut::new();
    let hello = target.good_hello();
    match kind {
        AttackKind::Truncated | AttackKind::Huge => {
            wire::encode_hello(&mut bytes, &Limits::default(), &hello)?;
        }
        AttackKind::TruncatedHello | AttackKind::HugeHello => {}
        AttackKind::ForeignAuthority
        | AttackKind::Expired
        | AttackKind::ClientAsServer
        | AttackKind::OtherName
        | AttackKind::OtherCluster => {
            anyhow::bail!("'{}' is not a known malformed frame", kind.name())
        }
    }
    let number = match kind {
        AttackKind::TruncatedHello | AttackKind::HugeHello => wire::Kind::Hello,
        _ if target.member.is_none() && target.good_hello().from.is_some() => wire::Kind::ToMeta,
        _ => wire::Kind::ClusterRequest,
    };
    let claimed =
        if matches!(kind, AttackKind::Huge | AttackKind::HugeHello) { u32::MAX } else { 200 };
    bytes.put_u32_le(claimed);
    bytes.put_u8(number as u8);
    bytes.put_bytes(0, 40);
    Ok(bytes)
}

/// The TLS configuration of a peer that `target` accepts.
fn good_tls(config: &ClusterConfig, target: &AttackTarget) -> Result<quinn::ClientConfig> {
    let files = config.credential_files(&target.good_party(config)?);
    let authority = config.ca_file();
    let files = CertificateFiles { authority, certificate: files.certificate, key: files.key };
    let tls = client_config(&files, &[ALPN])?;
    Ok(quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?)))
}

/// A short name for the class of a connection error.
fn name(error: &ConnectionError) -> String {
    let ConnectionError::ApplicationClosed(close) = error else { return error.to_string() };
    let text = String::from_utf8_lossy(&close.reason).into_owned();
    let named = [("frame truncated", "truncated"), ("4294967295 bytes", "too long")];
    named
        .iter()
        .find(|(part, _)| text.contains(part))
        .map_or(text.clone(), |(_, name)| (*name).to_owned())
}
