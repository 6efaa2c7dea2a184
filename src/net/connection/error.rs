//! The reasons for a closed connection and for a failed handshake.

use std::fmt;

use quinn::{ConnectionError, VarInt};
use tandem_protocol::wire::{HelloRefusal, WireError};

use crate::tls::certificate::{CertificateFault, CertificateRefusal, PeerCertificate, UtcTime};

/// The peer's close reason is truncated to this many characters.
const TEXT_CHARS_MAX: usize = 300;

/// The close code for a revoked certificate or a removed identity. Older versions show the text
/// that comes with it, as for any other code.
const CODE_REVOKED: u32 = 9;

/// The reason why a connection was closed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CloseReason {
    /// This side no longer needs the connection.
    Done,
    /// This process is shutting down.
    Shutdown,
    /// The peer violated the protocol.
    ProtocolViolation(&'static str),
    /// The peer sent a malformed message.
    Wire(WireError),
    /// The peer reads too slowly, and the send queue has exceeded its limit.
    SlowPeer { queued_bytes: usize },
    /// This side refused the `Hello`.
    Refused(HelloRefusal),
    /// This side refused the certificate after the TLS handshake.
    Certificate(Box<CertificateRefusal>),
    /// The peer closed a stream that must stay open as long as the connection.
    StreamEnded,
    /// The peer closed the connection with this code and reason.
    ByPeer { code: u64, text: String },
    /// The idle timeout expired.
    TimedOut,
    /// The peer has restarted, and sent a stateless reset.
    Restarted,
    /// A QUIC error, with quinn's message.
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
            CloseReason::ProtocolViolation(_) => 2,
            CloseReason::Wire(_) => 3,
            CloseReason::SlowPeer { .. } => 4,
            CloseReason::Refused(_) => 5,
            CloseReason::Certificate(it)
                if matches!(it.fault, CertificateFault::Revoked | CertificateFault::Removed) =>
            {
                CODE_REVOKED
            }
            CloseReason::Certificate(_) => 6,
            CloseReason::StreamEnded => 7,
            // These reasons originate at the peer or in QUIC, and are never sent.
            CloseReason::ByPeer { .. }
            | CloseReason::TimedOut
            | CloseReason::Restarted
            | CloseReason::Transport(_) => 8,
        })
    }

    /// The text that is sent with the code.
    pub(crate) fn text(&self) -> String {
        if let CloseReason::Certificate(refusal) = self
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
            CloseReason::ProtocolViolation(reason) => write!(f, "protocol violation: {reason}"),
            CloseReason::Wire(error) => write!(f, "received {error}"),
            CloseReason::SlowPeer { queued_bytes } => {
                write!(f, "the peer is reading too slowly: {queued_bytes} bytes are queued for it")
            }
            CloseReason::Refused(refusal) => write!(f, "refused: {refusal}"),
            CloseReason::Certificate(refusal) => fmt::Display::fmt(refusal, f),
            CloseReason::StreamEnded => f.write_str("the peer closed a stream unexpectedly"),
            CloseReason::ByPeer { code, text } => {
                write!(f, "closed by the peer (code {code}): {text:?}")
            }
            CloseReason::TimedOut => f.write_str("the connection timed out"),
            CloseReason::Restarted => f.write_str("the peer restarted"),
            CloseReason::Transport(message) => write!(f, "QUIC error: {message}"),
        }
    }
}

impl std::error::Error for CloseReason {}

/// Why a handshake failed, on either side.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum HandshakeError {
    /// This side rejected the peer's certificate.
    Certificate(Box<CertificateRefusal>),
    /// The peer rejected this side's certificate with a TLS alert. `clock` is the local time.
    OwnCertificate { alert: u8, own: PeerCertificate, clock: i64 },
    /// The accepting side refused the `Hello`.
    Refused(HelloRefusal),
    /// The peer sent neither a `Hello` nor a reply to one.
    Wire(WireError),
    /// The handshake timed out.
    TimedOut,
    /// The peer's admission control rejected the attempt (QUIC's `CONNECTION_REFUSED`).
    Rejected,
    /// The peer gave up before TLS was complete, usually because its own timeout expired.
    Abandoned,
    /// The connection was closed during the handshake.
    Ended(CloseReason),
    /// The handshake could not start, because of the address or the configuration.
    NotStarted(String),
}

impl HandshakeError {
    /// The peer's explanation, if this side's certificate is revoked or its identity was removed.
    /// Retrying with the same certificate is pointless.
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
                explain_alert(*alert),
                UtcTime(*clock)
            ),
            HandshakeError::Refused(refusal) => write!(f, "refused: {refusal}"),
            HandshakeError::Wire(error) => write!(f, "received {error}"),
            HandshakeError::TimedOut => f.write_str(
                "the handshake timed out; check the address, that the peer is running, and that \
                 UDP is not blocked",
            ),
            HandshakeError::Rejected => f.write_str(
                "the peer is not accepting connections: it is starting, shutting down or \
                 overloaded",
            ),
            HandshakeError::Abandoned => f.write_str("the peer gave up; see its log for the cause"),
            HandshakeError::Ended(reason) => fmt::Display::fmt(reason, f),
            HandshakeError::NotStarted(message) => write!(f, "cannot connect: {message}"),
        }
    }
}

impl std::error::Error for HandshakeError {}

/// Explains a TLS alert (RFC 8446, section 6) as advice about the certificate that caused it.
fn explain_alert(alert: u8) -> String {
    match alert {
        // One alert covers both cases (RFC 8446, section 6.2).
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
