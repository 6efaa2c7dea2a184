//! QUIC transport parameters for a data center network, stateless reset keys, and UDP socket
//! options.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::crypto::HmacKey;
use quinn::{
    AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
};
use quinn_proto::HashedConnectionIdGenerator;
use quinn_proto::crypto::CryptoError;
use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;
use rustls::crypto::tls13::{Hkdf, OkmBlock};
use socket2::{Domain, Protocol, Socket, Type};
use tandem_protocol::overload::OVERLOAD;

use crate::admission::dial_mode::DialMode;
use crate::connection::probing::ProbingCubic;
use crate::endpoint::EndpointOptions;

/// The default idle timeout.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The keepalive interval between servers, and between a server and the metaserver.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The keepalive interval between a client and a server. With thousands of clients, frequent
/// keepalives would be most of a server's traffic. Servers of version 0.1.0 send their own every
/// second.
const KEEP_ALIVE_CLIENT: Duration = Duration::from_secs(20);

/// A client connection's idle timeout is this multiple of the normal one. A client that awaits a
/// response detects a dead peer sooner, with pings.
const CLIENT_IDLE_TIMEOUT_FACTOR: u32 = 10;

/// The RTT estimate before the first sample. A lost handshake packet is retransmitted after three
/// times this estimate.
const INITIAL_RTT: Duration = Duration::from_millis(10);

/// The maximum ACK delay. QUIC's default of 25 ms would delay every retransmission.
const ACK_DELAY_MAX: Duration = Duration::from_millis(2);

/// Without packet loss, one ACK covers this many packets. A delayed ACK is piggybacked on the
/// responses instead of needing its own packet.
const ACK_EVERY: VarInt = VarInt::from_u32(10);

/// The same two parameters for clients. A client sends to each server infrequently, so a short
/// delay would cost a third packet per request; the price is a later retransmission. Large values
/// do not stall on the delay as long as the initial congestion window exceeds `ACK_EVERY_CLIENT`
/// packets.
const ACK_DELAY_MAX_CLIENT: Duration = Duration::from_millis(25);
const ACK_EVERY_CLIENT: VarInt = VarInt::from_u32(3);
const INITIAL_WINDOW_BYTES_CLIENT: u64 = 6 * PACKET_BYTES_MAX as u64;

/// The flow control window of a stream, which exceeds the bandwidth-delay product. If every second
/// minimum-size packet is lost, a window has `STREAM_SPANS_MAX` separate ranges. `quinn-proto`
/// closes the connection beyond that number.
const STREAM_WINDOW_BYTES: u32 = 2 * STREAM_SPANS_MAX * 1_200;
const STREAM_SPANS_MAX: u32 = 1_024;

/// The flow control window of a whole connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The limit of unacknowledged bytes on a connection.
const SEND_WINDOW_BYTES: u64 = 8 << 20;

/// Stale heartbeats and beacons are dropped rather than queued.
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;

/// The upper bound of path MTU discovery, which jumbo frames and loopback allow. One segmentation
/// offload (GSO) call sends ten packets, and the kernel drops the call if it exceeds 65,507 bytes.
pub(crate) const PACKET_BYTES_MAX: u16 = 6_500;

/// The upper bound for remote clients. They send little data, and with many clients the MTU probes
/// would be most of the work.
const CLIENT_PACKET_BYTES_MAX: u16 = 1_452;

/// The minimum gain for which another MTU probe is sent, on loopback and on a network. It is so
/// large that only the upper bound is probed.
const MTU_STEP_LOOPBACK: u16 = 3_000;
const MTU_STEP_NETWORK: u16 = 200;

/// The number of packets that quinn passes to the kernel in one call.
const PACKETS_SENT_MAX: usize = 10;
const _: () = assert!(PACKETS_SENT_MAX * PACKET_BYTES_MAX as usize <= 65_507);

/// Stateless resets are not rate limited, so that all peers learn of a restart immediately. They
/// cannot be used for amplification or cause a loop: a reset is smaller than the packet that
/// triggered it, and only connection IDs made with this endpoint's key trigger one.
const RESET_INTERVAL: Duration = Duration::ZERO;

/// With the kernel's default size, hundreds of packets per second are lost under load.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Smaller buffers cause a warning.
const SOCKET_BUFFER_BYTES_MIN: usize = 1 << 20;

/// The properties of a connection that determine its transport parameters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionProfile {
    pub(crate) remote: SocketAddr,
    /// One side is a client, or may be one.
    pub(crate) client: bool,
    pub(crate) mode: DialMode,
    /// The number of streams that the peer may open initially.
    pub(crate) streams: u32,
    /// This side sends keepalives.
    pub(crate) keep_alive: bool,
}

impl ConnectionProfile {
    /// The transport parameters.
    pub(crate) fn settings(self, options: &EndpointOptions) -> Arc<TransportConfig> {
        let mut packets = MtuDiscoveryConfig::default();
        let packet_bytes_max = match (self.client, self.remote.ip().is_loopback()) {
            (false, _) => options.packet_bytes_max,
            (true, true) => {
                packets.minimum_change(MTU_STEP_LOOPBACK);
                options.packet_bytes_max
            }
            (true, false) => {
                packets.minimum_change(MTU_STEP_NETWORK);
                options.packet_bytes_max.min(CLIENT_PACKET_BYTES_MAX)
            }
        };
        packets.upper_bound(packet_bytes_max);
        let (keep_alive, silence_max) = match self.client {
            true => (KEEP_ALIVE_CLIENT, options.idle_timeout * CLIENT_IDLE_TIMEOUT_FACTOR),
            false => (KEEP_ALIVE, options.idle_timeout),
        };
        let initial_rtt = match self.mode {
            DialMode::Quick => INITIAL_RTT,
            DialMode::Queued { .. } => OVERLOAD.dial.queued_initial_rtt.into(),
        };
        let mut acks = AckFrequencyConfig::default();
        let mut config = TransportConfig::default();
        if self.client {
            acks.max_ack_delay(Some(ACK_DELAY_MAX_CLIENT));
            acks.ack_eliciting_threshold(ACK_EVERY_CLIENT);
            let mut congestion = CubicConfig::default();
            congestion.initial_window(INITIAL_WINDOW_BYTES_CLIENT);
            config.congestion_controller_factory(Arc::new(ProbingCubic(Arc::new(congestion))));
        } else {
            acks.max_ack_delay(Some(ACK_DELAY_MAX)).ack_eliciting_threshold(ACK_EVERY);
        }
        config
            .max_concurrent_bidi_streams(VarInt::from_u32(self.streams))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .max_idle_timeout(IdleTimeout::try_from(silence_max).ok())
            .keep_alive_interval(self.keep_alive.then_some(keep_alive))
            .initial_rtt(initial_rtt)
            .ack_frequency_config(Some(acks))
            .initial_mtu(options.mtu)
            .mtu_discovery_config(Some(packets))
            .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
            .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
            .send_window(SEND_WINDOW_BYTES)
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
            .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES);
        Arc::new(config)
    }
}

/// The configuration of the endpoint at `address`. With a persistent `reset_seed`, a restarted
/// process recognizes its predecessor's connection IDs, and sends stateless resets to their peers.
pub(crate) fn endpoint(
    provider: &CryptoProvider,
    options: &EndpointOptions,
    address: SocketAddr,
) -> EndpointConfig {
    let mut config = match (options.reset_seed, reset_hkdf(provider)) {
        (Some(seed), Some(hkdf)) => {
            let key = StatelessResetKey { hkdf, seed }.of(address);
            let mut number = [0; 8];
            key.sign(b"connection ids", &mut number);
            let number = u64::from_le_bytes(number);
            let mut config = EndpointConfig::new(Arc::new(key));
            config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(number)));
            config
        }
        (None, _) | (_, None) => EndpointConfig::default(),
    };
    config
        .min_reset_interval(RESET_INTERVAL)
        .max_udp_payload_size(options.packet_bytes_max)
        .expect("a packet may be larger than QUIC's smallest");
    config
}

/// HMAC-SHA-384, independent of the preferred cipher suite: a process must be able to verify the
/// tokens of a predecessor of any version.
fn reset_hkdf(provider: &CryptoProvider) -> Option<&'static dyn Hkdf> {
    let suite = CipherSuite::TLS13_AES_256_GCM_SHA384;
    let found = provider.cipher_suites.iter().find(|it| it.suite() == suite);
    found.and_then(|it| it.tls13()).map(|it| it.hkdf_provider)
}

/// Signs stateless resets with the TLS library's HMAC.
struct StatelessResetKey {
    hkdf: &'static dyn Hkdf,
    seed: [u8; 32],
}

impl StatelessResetKey {
    /// Derives the key of one endpoint. With a shared key, a token from one endpoint could reset
    /// the connections of another (RFC 9000, section 10.3.2).
    fn of(&self, address: SocketAddr) -> StatelessResetKey {
        let mut seed = [0; 32];
        self.sign(format!("endpoint {address}").as_bytes(), &mut seed);
        StatelessResetKey { hkdf: self.hkdf, seed }
    }
}

impl HmacKey for StatelessResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        let tag = self.hkdf.hmac_sign(&OkmBlock::new(&self.seed), data);
        let bytes = tag.as_ref().iter().chain(std::iter::repeat(&0));
        signature_out.iter_mut().zip(bytes).for_each(|(out, byte)| *out = *byte);
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let mut expected = [0; 32];
        self.sign(data, &mut expected);
        // Constant-time comparison.
        let differ = expected.iter().zip(signature).fold(0, |sum, (a, b)| sum | (a ^ b));
        if differ == 0 && signature.len() == expected.len() { Ok(()) } else { Err(CryptoError) }
    }
}

/// Binds a UDP socket with large buffers.
///
/// # Errors
/// The address cannot be bound.
pub(crate) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        // `[::]` is dual-stack, whatever the default in net.ipv6.bindv6only is.
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    // The kernel silently clamps these sizes, so they are read back.
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    let bytes = buffer_bytes(&socket)?;
    if bytes < SOCKET_BUFFER_BYTES_MIN {
        tracing::warn!(
            bytes,
            "the kernel limits the size of UDP socket buffers, which can cause packet loss; \
             raise net.core.rmem_max and net.core.wmem_max to {SOCKET_BUFFER_BYTES}"
        );
    }
    Ok(socket.into())
}

/// The smaller of a socket's two buffers, in the unit in which sizes are requested. Linux doubles
/// the requested size for its own bookkeeping, and reports the double (socket(7), `SO_RCVBUF`).
fn buffer_bytes(socket: &Socket) -> io::Result<usize> {
    Ok(socket.recv_buffer_size()?.min(socket.send_buffer_size()?) / 2)
}

#[cfg(test)]
mod tests {
    //! Goal: each endpoint has its own reset key, which survives a restart; socket buffer sizes are
    //! reported in the requested unit.
    //! Method: tokens for one connection ID from separately derived keys; a socket with small
    //! buffers.

    use super::*;

    #[test]
    fn buffer_sizes_are_reported_as_requested() {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).expect("a socket");
        socket.set_recv_buffer_size(50_000).expect("a size");
        socket.set_send_buffer_size(40_000).expect("a size");
        assert_eq!(buffer_bytes(&socket).expect("a size"), 40_000);
    }

    #[test]
    fn every_endpoint_has_its_own_reset_key() {
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let hkdf = reset_hkdf(&provider).expect("TLS 1.3");
        let token = |seed, port| {
            let key = StatelessResetKey { hkdf, seed: [seed; 32] };
            let mut token = [0; 32];
            key.of(SocketAddr::from(([127, 0, 0, 1], port))).sign(b"id", &mut token);
            token
        };
        assert_eq!(token(1, 4702), token(1, 4702));
        assert_ne!(token(1, 4702), token(1, 4703), "another worker");
        assert_ne!(token(1, 4702), token(2, 4702), "another server");
        assert_eq!(token(1, 4702)[..8], [93, 238, 197, 236, 99, 190, 101, 44], "in every version");
    }
}
