//! The handshake after TLS: checks whose certificate it is, then exchanges `Hello` and its answer.
//!
//! With QUIC, TLS is done on the dialling side before the accepting side has judged its
//! certificate. So the dialling side may rely on nothing before the accepting side's answer has
//! arrived.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use quinn::{ConnectionError, ReadError, TransportErrorCode};
use rustls::pki_types::{CertificateDer, UnixTime};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck, Purpose};
use tandem_protocol::time::Span;
use tandem_protocol::wire::{self, Decoder, HelloRefusal, Kind, WireError, check_party};
use tokio::time::{sleep, timeout};

use super::lanes::{FirstFrameError, read_first_frame};
use crate::admission::dial_mode::Patience;
use crate::connection::error::{CloseReason, HandshakeError};
use crate::connection::handle::{Connection, HandshakeResult, LaneStream};
use crate::endpoint::EndpointOptions;
use crate::tls::certificate::{Fault, PeerCertificate};
use crate::tls::credentials::Credentials;
use crate::tls::reload::LiveCredentials;
use crate::tls::trust::PeerTrust;
use crate::tls::verifier::{self as verify, RejectionRecorder};

/// QUIC takes a wait in the other side's line for a round trip, and repeats lost packets that much
/// later. The other side drops a `Hello` that overtakes the last packet of the TLS handshake. So
/// after such a wait, the `Hello` follows that packet only after a pause.
const WAITED_IN_LINE: Duration = Duration::from_millis(100);
const HELLO_PAUSE: Duration = Duration::from_millis(2);

/// QUIC's transport errors from this number on carry TLS alerts (RFC 9001, section 4.8).
const CRYPTO_ERROR_FIRST: u64 = 0x100;

/// TLS alerts that are about a certificate (RFC 8446, section 6.2), or a signature under one.
const CERTIFICATE_ALERTS: [u8; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];

/// A thread that wakes up this much too late may have received the answer without reading it.
const LATE: Span = Span::from_millis(20);

/// The other side, after its certificate was accepted.
struct VerifiedPeer {
    party: Identity,
    trust: PeerTrust,
}

/// One handshake, for either side.
pub(crate) struct Handshake<'a> {
    pub(crate) live: &'a LiveCredentials,
    /// The value of `live` when the handshake began.
    pub(crate) credentials: &'a Arc<Credentials>,
    pub(crate) options: &'a EndpointOptions,
    pub(crate) rejections: RejectionRecorder,
}

impl Handshake<'_> {
    /// Dials: sends `hello` and waits for the answer of `expected`. After its first packet, the
    /// handshake may use its whole time limit.
    pub(crate) async fn dial(
        &self,
        mut connecting: quinn::Connecting,
        patience: Patience,
        expected: &Identity,
        hello: Hello,
    ) -> Result<Connection, HandshakeError> {
        if !has_answer(&mut connecting, patience.answer_max()).await {
            return Err(HandshakeError::TimedOut);
        }
        // The other side gives up after the same time, however long the wait in its line was.
        let rest = self.greet(connecting, expected, hello);
        timeout(self.options.handshake_time_max, rest)
            .await
            .unwrap_or(Err(HandshakeError::TimedOut))
    }

    async fn greet(
        &self,
        connecting: quinn::Connecting,
        expected: &Identity,
        hello: Hello,
    ) -> Result<Connection, HandshakeError> {
        let quinn = connecting.await.map_err(|error| self.failure(error))?;
        let peer = self.identify(&quinn, |party| party == expected, Fault::WrongParty)?;
        if quinn.rtt() > WAITED_IN_LINE {
            sleep(HELLO_PAUSE).await;
        }
        let (mut send, mut recv) = quinn.open_bi().await.map_err(|error| self.failure(error))?;
        let mut frame = BytesMut::new();
        wire::encode_hello(&mut frame, &self.options.limits, &hello)
            .map_err(HandshakeError::Wire)?;
        // If this write fails, the read below fails too and has the reason.
        let _ = send.write_chunk(frame.freeze()).await;
        let mut received = BytesMut::new();
        let kinds = [Kind::HelloAck, Kind::HelloRefused];
        let decoder = Decoder::new(self.options.limits);
        let answer = read_first_frame(&mut recv, &mut received, &decoder, &kinds)
            .await
            .map_err(|error| self.first_failure(&quinn, error))?;
        if answer.kind == Kind::HelloRefused {
            let refusal = wire::decode_hello_refused(&answer).map_err(|e| wrong(&quinn, e))?;
            quinn.close(CloseReason::Done.code(), b"");
            return Err(HandshakeError::Refused(refusal));
        }
        let ack = wire::decode_hello_ack(&answer).map_err(|error| wrong(&quinn, error))?;
        let control = LaneStream { send, recv, received };
        Ok(self.established(quinn, peer, hello, ack, true, control))
    }

    /// Accepts: waits for the `Hello`, lets `judge` decide, and answers.
    pub(crate) async fn accept(
        &self,
        connecting: quinn::Connecting,
        judge: impl FnOnce(&Identity, &Hello) -> Result<HelloAck, HelloRefusal>,
    ) -> Result<Connection, HandshakeError> {
        let quinn = connecting.await.map_err(|error| self.failure(error))?;
        let cluster = &self.credentials.identity().cluster;
        let peer = self.identify(&quinn, |party| party.cluster == *cluster, Fault::NoParty)?;
        let (mut send, mut recv) = quinn.accept_bi().await.map_err(|error| self.failure(error))?;
        let mut received = BytesMut::new();
        let decoder = Decoder::new(self.options.limits);
        let frame = read_first_frame(&mut recv, &mut received, &decoder, &[Kind::Hello])
            .await
            .map_err(|error| self.first_failure(&quinn, error))?;
        let hello = wire::decode_hello(&frame).map_err(|error| wrong(&quinn, error))?;
        let judged = check_party(&peer.party, &hello).and_then(|()| judge(&peer.party, &hello));
        let mut answer = BytesMut::new();
        let encoded = match &judged {
            Ok(ack) => wire::encode_hello_ack(&mut answer, &self.options.limits, ack),
            Err(refusal) => wire::encode_hello_refused(&mut answer, &self.options.limits, refusal),
        };
        encoded.map_err(|error| wrong(&quinn, error))?;
        let written = send.write_chunk(answer.freeze()).await;
        match judged {
            Ok(ack) => {
                written.map_err(|error| ended(CloseReason::Transport(error.to_string())))?;
                quinn.set_max_concurrent_bi_streams(self.options.streams_of(hello.purpose));
                let control = LaneStream { send, recv, received };
                Ok(self.established(quinn, peer, hello, ack, false, control))
            }
            Err(refusal) => {
                // An immediate close could drop the answer. The other side closes the connection
                // once it has the answer, and the handshake's time limit ends the wait.
                let _ = send.finish();
                quinn.closed().await;
                Err(HandshakeError::Refused(refusal))
            }
        }
    }

    /// Checks the holder of the certificate that TLS has verified. A holder that is not `wanted` is
    /// refused with the fault `unwanted`.
    fn identify(
        &self,
        quinn: &quinn::Connection,
        wanted: impl FnOnce(&Identity) -> bool,
        unwanted: Fault,
    ) -> Result<VerifiedPeer, HandshakeError> {
        let certificate = certificate_of(quinn);
        let peer = match certificate.as_ref().and_then(|it| Some((it.id, it.identity()?))) {
            Some((id, party)) if wanted(&party) => {
                PeerTrust::grant(self.live, self.credentials, id, &party)
                    .map(|trust| VerifiedPeer { party, trust })
            }
            Some(_) => Err(unwanted),
            None => Err(Fault::NoParty),
        };
        peer.map_err(|fault| self.refuse(quinn, certificate, fault))
    }

    fn established(
        &self,
        quinn: quinn::Connection,
        VerifiedPeer { party, trust }: VerifiedPeer,
        hello: Hello,
        ack: HelloAck,
        dialled: bool,
        control: LaneStream,
    ) -> Connection {
        let (limits, queue_bytes_max) = (self.options.limits, self.options.queue_bytes_max);
        let established = HandshakeResult {
            quinn,
            party,
            trust,
            hello,
            ack,
            dialled,
            limits,
            queue_bytes_max,
            control,
        };
        Connection::new(established)
    }

    /// Closes a connection because of its certificate.
    fn refuse(
        &self,
        quinn: &quinn::Connection,
        certificate: Option<PeerCertificate>,
        fault: Fault,
    ) -> HandshakeError {
        let refusal = Box::new(self.rejections.refuse(certificate, fault));
        let reason = CloseReason::Party(refusal.clone());
        quinn.close(reason.code(), reason.text().as_bytes());
        HandshakeError::Certificate(refusal)
    }

    /// Explains why a connection failed: what this side refused, or what the other side did.
    fn failure(&self, error: ConnectionError) -> HandshakeError {
        if let Some(refusal) = self.rejections.take() {
            return HandshakeError::Certificate(Box::new(refusal));
        }
        let alert = match &error {
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                return HandshakeError::TurnedAway;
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
            FirstFrameError::Wire(error) => wrong(quinn, error),
            FirstFrameError::Read(ReadError::ConnectionLost(error)) => self.failure(error),
            FirstFrameError::Read(error) => ended(CloseReason::Transport(error.to_string())),
        }
    }
}

/// Waits for the other side's first packet; false = there was none in time.
async fn has_answer(connecting: &mut quinn::Connecting, mut patience: Duration) -> bool {
    // `quinn` allows only one call of this.
    let mut answer = pin!(connecting.handshake_data());
    loop {
        let begun = clock::now();
        // An attempt that failed counts as an answer: the handshake itself reports the failure.
        if timeout(patience, &mut answer).await.is_ok() {
            return true;
        }
        let late = clock::now().since(begun + Span::from(patience));
        if late < LATE {
            return false;
        }
        patience = late.scaled(2, 1).into();
    }
}

impl EndpointOptions {
    /// How many streams the dialling side may open, by the purpose of the connection.
    fn streams_of(&self, purpose: Purpose) -> quinn::VarInt {
        quinn::VarInt::from_u32(match purpose {
            Purpose::Replication | Purpose::Bulk => self.lanes_max.saturating_add(1),
            Purpose::Control | Purpose::Client => 1,
        })
    }
}

/// Closes a connection whose first frame is not part of a handshake.
fn wrong(quinn: &quinn::Connection, error: WireError) -> HandshakeError {
    let reason = CloseReason::Wire(error);
    quinn.close(reason.code(), reason.to_string().as_bytes());
    HandshakeError::Wire(error)
}

fn ended(reason: CloseReason) -> HandshakeError {
    HandshakeError::Ended(reason)
}

/// The certificate that the other side showed.
pub(crate) fn certificate_of(quinn: &quinn::Connection) -> Option<PeerCertificate> {
    PeerCertificate::parse(chain_of(quinn)?.first()?)
}

/// The chain that the other side showed, its own certificate first.
pub(crate) fn chain_of(quinn: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    quinn.peer_identity()?.downcast().ok().map(|chain| *chain)
}
