//! Why connections end, and why handshakes fail.

use std::fmt;

use quinn::{ConnectionError, VarInt};
use tandem_protocol::wire::{HelloRefusal, WireError};

use crate::tls::certificate::{CertificateRefusal, Fault, Moment, PeerCertificate};

/// Longest text that is kept of the other side's reason for closing, in characters.
const TEXT_CHARS_MAX: usize = 300;

/// The close code for a revoked certificate or a removed identity. Older versions show the text
/// that comes with it, as for any other code.
const CODE_REVOKED: u32 = 9;

/// Why a connection ended.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CloseReason {
    /// This side does not need the connection.
    Done,
    /// This process stops.
    Shutdown,
    /// The other side broke the protocol.
    Misbehaved(&'static str),
    /// The other side sent bytes that are not a valid message.
    Wire(WireError),
    /// The other side does not read, and too much is queued for it.
    SlowPeer { queued_bytes: usize },
    /// This side refused the `Hello`.
    Refused(HelloRefusal),
    /// This side refused the certificate after the TLS handshake.
    Party(Box<CertificateRefusal>),
    /// The other side ended a stream that has to last as long as the connection.
    StreamEnded,
    /// The other side closed the connection with this text.
    ByPeer { code: u64, text: String },
    /// The other side was silent for the idle timeout.
    TimedOut,
    /// The other side restarted and does not know the connection.
    Restarted,
    /// QUIC failed, with its library's message.
    Transport(String),
}

impl CloseReason {
    /// Whether the process on either side is stopping gracefully.
    #[must_use]
    pub fn is_shutdown(&self) -> bool {
        match self {
            CloseReason::ByPeer { code, .. } => *code == CloseReason::Shutdown.code().into_inner(),
            reason => matches!(reason, CloseReason::Shutdown),
        }
    }

    /// The code that is sent when the connection is closed.
    pub(crate) fn code(&self) -> VarInt {
        VarInt::from_u32(match self {
            CloseReason::Done => 0,
            CloseReason::Shutdown => 1,
            CloseReason::Misbehaved(_) => 2,
            CloseReason::Wire(_) => 3,
            CloseReason::SlowPeer { .. } => 4,
            CloseReason::Refused(_) => 5,
            CloseReason::Party(it) if matches!(it.fault, Fault::Revoked | Fault::Removed) => {
                CODE_REVOKED
            }
            CloseReason::Party(_) => 6,
            CloseReason::StreamEnded => 7,
            // These come from the other side or from QUIC. This side does not close connections
            // with them.
            CloseReason::ByPeer { .. }
            | CloseReason::TimedOut
            | CloseReason::Restarted
            | CloseReason::Transport(_) => 8,
        })
    }

    /// The text that is sent with the code.
    pub(crate) fn text(&self) -> String {
        if let CloseReason::Party(refusal) = self
            && let Some(text) = refusal.for_holder()
        {
            return text;
        }
        self.to_string()
    }
}

impl From<ConnectionError> for CloseReason {
    fn from(error: ConnectionError) -> CloseReason {
        match error {
            ConnectionError::ApplicationClosed(close) => CloseReason::ByPeer {
                code: close.error_code.into_inner(),
                text: String::from_utf8_lossy(&close.reason).chars().take(TEXT_CHARS_MAX).collect(),
            },
            ConnectionError::TimedOut => CloseReason::TimedOut,
            ConnectionError::Reset => CloseReason::Restarted,
            ConnectionError::LocallyClosed => CloseReason::Done,
            ConnectionError::VersionMismatch
            | ConnectionError::TransportError(_)
            | ConnectionError::ConnectionClosed(_)
            | ConnectionError::CidsExhausted => CloseReason::Transport(error.to_string()),
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CloseReason::Done => f.write_str("the connection is no longer needed"),
            CloseReason::Shutdown => f.write_str("the process is shutting down"),
            CloseReason::Misbehaved(reason) => write!(f, "protocol violation: {reason}"),
            CloseReason::Wire(error) => write!(f, "received {error}"),
            CloseReason::SlowPeer { queued_bytes } => {
                write!(f, "the peer is reading too slowly: {queued_bytes} bytes are queued for it")
            }
            CloseReason::Refused(refusal) => write!(f, "refused: {refusal}"),
            CloseReason::Party(refusal) => fmt::Display::fmt(refusal, f),
            CloseReason::StreamEnded => f.write_str("the peer closed a stream unexpectedly"),
            CloseReason::ByPeer { code, text } => {
                write!(f, "closed by the peer (code {code}): {text:?}")
            }
            CloseReason::TimedOut => f.write_str("the connection timed out"),
            CloseReason::Restarted => f.write_str("the peer restarted"),
            CloseReason::Transport(words) => write!(f, "QUIC error: {words}"),
        }
    }
}

impl std::error::Error for CloseReason {}

/// Why a handshake failed, on either side.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum HandshakeError {
    /// This side refused the other's certificate.
    Certificate(Box<CertificateRefusal>),
    /// The other side refused our certificate: its alert, our certificate, our clock.
    OwnCertificate { alert: u8, own: PeerCertificate, clock: i64 },
    /// The accepting side refused the `Hello`.
    Refused(HelloRefusal),
    /// The bytes received are neither a `Hello` nor an answer to one.
    Wire(WireError),
    /// The handshake was not done in time.
    TimedOut,
    /// The other side has no capacity for another handshake or connection.
    TurnedAway,
    /// The connection ended before the handshake did.
    Ended(CloseReason),
    /// The handshake could not begin: the address or the configuration is unusable.
    NotStarted(String),
}

impl HandshakeError {
    /// The other side's explanation, if it refused this side's certificate as revoked or this
    /// side's identity as removed. A retry with the same certificate is pointless.
    #[must_use]
    pub fn revocation(&self) -> Option<String> {
        let HandshakeError::Ended(CloseReason::ByPeer { code, text }) = self else { return None };
        (*code == u64::from(CODE_REVOKED)).then(|| text.escape_debug().to_string())
    }
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandshakeError::Certificate(refusal) => fmt::Display::fmt(refusal, f),
            HandshakeError::OwnCertificate { alert, own, clock } => write!(
                f,
                "the peer rejected this process's certificate ({own}): {}; the local time is {}; \
                 see the peer's log for details",
                alert_words(*alert),
                Moment(*clock)
            ),
            HandshakeError::Refused(refusal) => write!(f, "refused: {refusal}"),
            HandshakeError::Wire(error) => write!(f, "received {error}"),
            HandshakeError::TimedOut => f.write_str(
                "the handshake timed out; check the address, that the peer is running, and that \
                 UDP is not blocked",
            ),
            HandshakeError::TurnedAway => f.write_str(
                "the peer is not accepting connections: it is starting, shutting down or \
                 overloaded",
            ),
            HandshakeError::Ended(reason) => fmt::Display::fmt(reason, f),
            HandshakeError::NotStarted(words) => write!(f, "cannot connect: {words}"),
        }
    }
}

impl std::error::Error for HandshakeError {}

/// Explains a TLS alert (RFC 8446, section 6) as advice about the certificate that caused it.
fn alert_words(alert: u8) -> String {
    match alert {
        // The same alert stands for both (RFC 8446, section 6.2).
        45 => "the certificate has expired or is not valid yet according to the peer's clock; \
               check the clocks of both machines, and renew an expired certificate with \
               `tandem-certs issue`"
            .to_owned(),
        44 => "the certificate is revoked".to_owned(),
        48 | 51 => "the peer trusts a different CA; use certificates from the same cluster".into(),
        116 => "no certificate was presented".to_owned(),
        _ => format!("TLS alert {alert}; reissue the certificate with `tandem-certs issue`"),
    }
}
