//! Enforces revocations and CA removals, in the handshake and on open connections.
//!
//! A peer loses trust when its certificate is revoked, its identity is removed, or its CA is
//! removed from the CA file. Each connection subscribes to those changes, so nothing is checked per
//! frame. The expiry of a certificate does not close its connections, because the holder may have
//! renewed the certificate.

use std::sync::Arc;

use rustls::pki_types::UnixTime;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{CertificateId, Revocations};

use super::certificate::CertificateFault;
use crate::connection::handshake::chain_of;
use crate::tls::credentials::{TlsCredentials, TlsRole};
use crate::tls::reload::LiveCredentials;

/// The facts from a handshake that are needed to re-evaluate trust in the peer.
pub(crate) struct PeerTrust {
    live: LiveCredentials,
    /// The credentials that verified the peer's chain in the handshake.
    verified_with: Arc<TlsCredentials>,
    verified_at: UnixTime,
    certificate: CertificateId,
    holder: String,
}

impl PeerTrust {
    /// Accepts a peer whose chain `verified_with` has just verified.
    ///
    /// # Errors
    /// Its certificate is revoked, or its identity was removed.
    pub(crate) fn grant(
        live: &LiveCredentials,
        verified_with: &Arc<TlsCredentials>,
        certificate: CertificateId,
        party: &Identity,
    ) -> Result<PeerTrust, CertificateFault> {
        let trust = PeerTrust {
            live: live.clone(),
            verified_with: verified_with.clone(),
            verified_at: UnixTime::now(),
            certificate,
            holder: party.holder(),
        };
        trust.check(&live.revocations().borrow())?;
        Ok(trust)
    }

    fn check(&self, revocations: &Revocations) -> Result<(), CertificateFault> {
        if revocations.certificates.contains_key(&self.certificate) {
            Err(CertificateFault::Revoked)
        } else if revocations.removed.contains(&self.holder) {
            Err(CertificateFault::Removed)
        } else {
            Ok(())
        }
    }

    /// Waits until the peer of `quinn`, which is on `side`, is no longer trusted. Changes since the
    /// start of the handshake count.
    pub(crate) async fn until_lost(
        &self,
        quinn: &quinn::Connection,
        side: TlsRole,
    ) -> CertificateFault {
        let (mut revocations, mut renewals) = (self.live.revocations(), self.live.renewals());
        let mut verified_with = self.verified_with.clone();
        loop {
            if let Err(fault) = self.check(&revocations.borrow_and_update()) {
                return fault;
            }
            let current = renewals.borrow_and_update().clone();
            // Signatures are verified again only after a CA was removed.
            if !current.trusts_all_of(&verified_with) {
                let chain = chain_of(quinn).unwrap_or_default();
                if !current.accepts(&chain, side, self.verified_at) {
                    return CertificateFault::RetiredAuthority;
                }
                verified_with = current;
            }
            // Neither call fails, because `self.live` holds both senders.
            tokio::select! {
                biased;
                _ = revocations.changed() => {}
                _ = renewals.changed() => {}
            }
        }
    }
}
