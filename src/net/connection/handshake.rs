//! The connection handshake: TLS, a check of the peer's identity, then `Hello` and `HelloAck`.
//!
//! In TLS 1.3 the client completes its handshake before the server has verified the client's
//! certificate. The dialler must therefore assume nothing until `HelloAck` arrives.

use std::sync::Arc;

use bytes::BytesMut;
use quinn::{ConnectionError, ReadError, TransportErrorCode};
use rustls::pki_types::{CertificateDer, UnixTime};
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck, LinkPurpose};
use tandem_protocol::overload::OVERLOAD;
use tandem_protocol::time::Span;
use tandem_protocol::wire::{self, FrameDecoder, HelloRefusal, Kind, WireError, check_identity};
use tokio::time::{sleep, timeout};

use super::lanes::{FirstFrameError, read_first_frame};
use crate::admission::dial_mode::DialMode;
use crate::connection::error::{CloseReason, HandshakeError};
use crate::connection::handle::{HandshakeResult, LaneStream, QuicConnection};
use crate::endpoint::{ConnectionHandler, EndpointOptions};
use crate::tls::certificate::{CertificateFault, PeerCertificate};
use crate::tls::credentials::TlsCredentials;
use crate::tls::reload::LiveCredentials;
use crate::tls::trust::PeerTrust;
use crate::tls::verifier::{self as verify, CertificateRefusalSlot};

/// QUIC's transport errors from this number on carry TLS alerts (RFC 9001, section 4.8).
const CRYPTO_ERROR_FIRST: u64 = 0x100;

/// TLS alerts that are about a certificate (RFC 8446, section 6.2), or a signature under one.
const CERTIFICATE_ALERTS: [u8; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];

/// A peer whose certificate has been accepted.
struct VerifiedPeer {
    identity: Identity,
    trust: PeerTrust,
}

/// One handshake, for either side.
pub(crate) struct Handshake<'a> {
    pub(crate) live: &'a LiveCredentials,
    /// The value of `live` when the handshake began.
    pub(crate) credentials: &'a Arc<TlsCredentials>,
    pub(crate) options: &'a EndpointOptions,
    pub(crate) rejections: CertificateRefusalSlot,
}

impl Handshake<'_> {
    /// The dialler's side: sends `hello` to `expected`, and waits for the reply. The timeout of
    /// `mode` covers the first response, including the time in the peer's admission queue. The rest
    /// of the handshake has its own timeout.
    pub(crate) async fn dial(
        &self,
        mut connecting: quinn::Connecting,
        mode: DialMode,
        expected: &Identity,
        hello: Hello,
    ) -> Result<QuicConnection, HandshakeError> {
        // A failure counts as a response here, and is reported below.
        if timeout(mode.response_timeout(), connecting.handshake_data()).await.is_err() {
            return Err(HandshakeError::TimedOut);
        }
        let mut time_max = self.options.handshake_timeout;
        // Between cluster members, the idle timeout detects a dead peer sooner.
        if hello.purpose == LinkPurpose::Client {
            time_max = time_max.min(OVERLOAD.dial.handshake_timeout.into());
        }
        let rest = self.exchange_hello(connecting, expected, hello);
        timeout(time_max, rest).await.unwrap_or(Err(HandshakeError::TimedOut))
    }

    async fn exchange_hello(
        &self,
        connecting: quinn::Connecting,
        expected: &Identity,
        hello: Hello,
    ) -> Result<QuicConnection, HandshakeError> {
        let quinn = connecting.await.map_err(|error| self.failure(error))?;
        let peer =
            self.identify(&quinn, |party| party == expected, CertificateFault::WrongIdentity)?;
        if Span::from(quinn.rtt()) > OVERLOAD.dial.hello_delay_rtt {
            sleep(OVERLOAD.dial.hello_delay.into()).await;
        }
        let (mut send, mut recv) = quinn.open_bi().await.map_err(|error| self.failure(error))?;
        let mut frame = BytesMut::new();
        wire::encode_hello(&mut frame, &self.options.limits, &hello)
            .map_err(HandshakeError::Wire)?;
        // If this write fails, the read below fails too and has the reason.
        let _ = send.write_chunk(frame.freeze()).await;
        let mut received = BytesMut::new();
        let kinds = [Kind::HelloAck, Kind::HelloRefused];
        let decoder = FrameDecoder::new(self.options.limits);
        let answer = read_first_frame(&mut recv, &mut received, &decoder, &kinds)
            .await
            .map_err(|error| self.first_failure(&quinn, error))?;
        if answer.kind == Kind::HelloRefused {
            let refusal =
                wire::decode_hello_refused(&answer).map_err(|e| close_malformed(&quinn, e))?;
            quinn.close(CloseReason::Done.code(), b"");
            return Err(HandshakeError::Refused(refusal));
        }
        let ack =
            wire::decode_hello_ack(&answer).map_err(|error| close_malformed(&quinn, error))?;
        let control = LaneStream { send, recv, received };
        Ok(self.established(quinn, peer, hello, ack, true, control))
    }

    /// The acceptor's side: waits for the `Hello`, and replies with the decision of `acceptor`.
    pub(crate) async fn accept(
        &self,
        connecting: quinn::Connecting,
        acceptor: &impl ConnectionHandler,
    ) -> Result<QuicConnection, HandshakeError> {
        let quinn = connecting.await.map_err(|error| self.failure(error))?;
        let cluster = &self.credentials.identity().cluster;
        let is_of_cluster = |party: &Identity| party.cluster == *cluster;
        let identify = || self.identify(&quinn, is_of_cluster, CertificateFault::NoIdentity);
        let may_redirect = acceptor.is_standing_by()
            && certificate_of(&quinn)
                .is_some_and(|it| it.identity().is_some_and(|party| is_of_cluster(&party)));
        let verified = if may_redirect { None } else { Some(identify()?) };
        let (mut send, mut recv) = quinn.accept_bi().await.map_err(|error| self.failure(error))?;
        let mut received = BytesMut::new();
        let decoder = FrameDecoder::new(self.options.limits);
        let frame = read_first_frame(&mut recv, &mut received, &decoder, &[Kind::Hello])
            .await
            .map_err(|error| self.first_failure(&quinn, error))?;
        let hello = wire::decode_hello(&frame).map_err(|error| close_malformed(&quinn, error))?;
        if may_redirect {
            let redirect = tokio::select! {
                biased;
                _ = quinn.closed() => return Err(HandshakeError::Abandoned),
                redirect = acceptor.redirect(&hello) => redirect,
            };
            if let Some(refusal) = redirect {
                return Err(self.send_refusal(&quinn, send, refusal).await);
            }
        }
        let peer = verified.map_or_else(identify, Ok)?;
        let own_role = self.credentials.identity().role;
        let checked = match wire::is_status_link(&peer.identity, own_role, &hello) {
            true => Ok(()),
            false => check_identity(&peer.identity, &hello),
        };
        let decision = checked.and_then(|()| acceptor.authorize(&peer.identity, &hello));
        let ack = match decision {
            Ok(ack) => ack,
            Err(refusal) => return Err(self.send_refusal(&quinn, send, refusal).await),
        };
        let mut answer = BytesMut::new();
        wire::encode_hello_ack(&mut answer, &self.options.limits, &ack)
            .map_err(|error| close_malformed(&quinn, error))?;
        let written = send.write_chunk(answer.freeze()).await;
        written.map_err(|error| ended(CloseReason::Transport(error.to_string())))?;
        quinn.set_max_concurrent_bi_streams(self.options.streams_max(hello.purpose));
        let control = LaneStream { send, recv, received };
        Ok(self.established(quinn, peer, hello, ack, false, control))
    }

    async fn send_refusal(
        &self,
        quinn: &quinn::Connection,
        mut send: quinn::SendStream,
        refusal: HelloRefusal,
    ) -> HandshakeError {
        if refusal.is_unknown_to_dialler() {
            let reason = CloseReason::Refused(refusal.clone());
            quinn.close(reason.code(), reason.to_string().as_bytes());
            return HandshakeError::Refused(refusal);
        }
        let mut answer = BytesMut::new();
        if let Err(error) = wire::encode_hello_refused(&mut answer, &self.options.limits, &refusal)
        {
            return close_malformed(quinn, error);
        }
        // Closing now could drop the reply. The peer closes the connection when it has the reply,
        // and the handshake timeout bounds the wait.
        let _ = send.write_chunk(answer.freeze()).await;
        let _ = send.finish();
        quinn.closed().await;
        HandshakeError::Refused(refusal)
    }

    /// Checks the identity and the revocation status of the certificate that TLS has verified. An
    /// identity that is not `wanted` is rejected with the fault `unwanted`.
    fn identify(
        &self,
        quinn: &quinn::Connection,
        wanted: impl FnOnce(&Identity) -> bool,
        unwanted: CertificateFault,
    ) -> Result<VerifiedPeer, HandshakeError> {
        let certificate = certificate_of(quinn);
        let peer = match certificate.as_ref().and_then(|it| Some((it.id, it.identity()?))) {
            Some((id, party)) if wanted(&party) => {
                PeerTrust::grant(self.live, self.credentials, id, &party)
                    .map(|trust| VerifiedPeer { identity: party, trust })
            }
            Some(_) => Err(unwanted),
            None => Err(CertificateFault::NoIdentity),
        };
        peer.map_err(|fault| self.refuse(quinn, certificate, fault))
    }

    fn established(
        &self,
        quinn: quinn::Connection,
        VerifiedPeer { identity: party, trust }: VerifiedPeer,
        hello: Hello,
        ack: HelloAck,
        dialled: bool,
        control: LaneStream,
    ) -> QuicConnection {
        let (limits, queue_bytes_max) = (self.options.limits, self.options.queue_bytes_max);
        let established = HandshakeResult {
            quinn,
            identity: party,
            trust,
            hello,
            ack,
            dialled,
            limits,
            queue_bytes_max,
            control,
        };
        QuicConnection::new(established)
    }

    /// Closes a connection because of its certificate.
    fn refuse(
        &self,
        quinn: &quinn::Connection,
        certificate: Option<PeerCertificate>,
        fault: CertificateFault,
    ) -> HandshakeError {
        let refusal = Box::new(self.rejections.refuse(certificate, fault));
        let reason = CloseReason::Certificate(refusal.clone());
        quinn.close(reason.code(), reason.text().as_bytes());
        HandshakeError::Certificate(refusal)
    }

    /// Explains a failed handshake, including a rejected certificate of either side.
    fn failure(&self, error: ConnectionError) -> HandshakeError {
        if let Some(refusal) = self.rejections.take() {
            return HandshakeError::Certificate(Box::new(refusal));
        }
        let alert = match &error {
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                return HandshakeError::Rejected;
            }
            // QUIC replaces the application's code and reason until the handshake is complete.
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::APPLICATION_ERROR =>
            {
                return HandshakeError::Abandoned;
            }
            ConnectionError::ConnectionClosed(close) => {
                u64::from(close.error_code).checked_sub(CRYPTO_ERROR_FIRST)
            }
            ConnectionError::VersionMismatch
            | ConnectionError::TransportError(_)
            | ConnectionError::ApplicationClosed(_)
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => None,
        };
        match alert.and_then(|alert| u8::try_from(alert).ok()) {
            Some(alert) if CERTIFICATE_ALERTS.contains(&alert) => HandshakeError::OwnCertificate {
                alert,
                own: self.credentials.certificate().clone(),
                clock: verify::clock(UnixTime::now()),
            },
            Some(_) | None => HandshakeError::Ended(CloseReason::from(error)),
        }
    }

    fn first_failure(&self, quinn: &quinn::Connection, error: FirstFrameError) -> HandshakeError {
        match error {
            FirstFrameError::Wire(error) => close_malformed(quinn, error),
            FirstFrameError::Read(ReadError::ConnectionLost(error)) => self.failure(error),
            FirstFrameError::Read(error) => ended(CloseReason::Transport(error.to_string())),
        }
    }
}

impl EndpointOptions {
    /// The number of streams that the dialler may open.
    fn streams_max(&self, purpose: LinkPurpose) -> quinn::VarInt {
        quinn::VarInt::from_u32(match purpose {
            LinkPurpose::Replication | LinkPurpose::Bulk => self.lanes_max.saturating_add(1),
            LinkPurpose::Control
            | LinkPurpose::FencedControl(_)
            | LinkPurpose::Voters
            | LinkPurpose::Client
            | LinkPurpose::Calls => 1,
        })
    }
}

/// Closes a connection whose first frame is not part of a handshake.
fn close_malformed(quinn: &quinn::Connection, error: WireError) -> HandshakeError {
    let reason = CloseReason::Wire(error);
    quinn.close(reason.code(), reason.to_string().as_bytes());
    HandshakeError::Wire(error)
}

fn ended(reason: CloseReason) -> HandshakeError {
    HandshakeError::Ended(reason)
}

/// The peer's leaf certificate.
pub(crate) fn certificate_of(quinn: &quinn::Connection) -> Option<PeerCertificate> {
    PeerCertificate::parse(chain_of(quinn)?.first()?)
}

/// The peer's certificate chain, starting with the leaf.
pub(crate) fn chain_of(quinn: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    quinn.peer_identity()?.downcast().ok().map(|chain| *chain)
}
