//! QUIC's settings for a local network, and the socket under them.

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

use crate::admission::dial_mode::Patience;
use crate::endpoint::EndpointOptions;

/// The default silence after which a connection counts as dead.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Interval of keep-alive packets on a quiet connection between servers, or with the metaserver.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The same between a client and a server. With thousands of clients, frequent ones would be most
/// of what servers receive. Servers of version 0.1.0 send their own, every second.
const KEEP_ALIVE_CLIENT: Duration = Duration::from_secs(20);

/// How many times the silence of others a client's connection survives. A client that waits for an
/// answer gives up sooner by itself.
const CLIENT_SILENCES: u32 = 10;

/// Assumed until a path is measured. On a local network, a lost handshake packet costs three of
/// these.
const INITIAL_RTT: Duration = Duration::from_millis(10);

/// As `INITIAL_RTT`, where many dial. Packets that are only late would be repeated otherwise, and
/// each costs both sides time.
const INITIAL_RTT_PATIENT: Duration = Duration::from_millis(300);

/// How long an acknowledgement may wait. QUIC's default of 25 ms would delay every retransmission.
const ACK_DELAY_MAX: Duration = Duration::from_millis(2);

/// This many packets are acknowledged together, if none was lost. An acknowledgement that waits a
/// little is sent with the answers to the packets, instead of in a packet of its own.
const ACK_EVERY: VarInt = VarInt::from_u32(10);

/// The same two for a client. It sends to each server only now and then, so a short delay would
/// cost a third packet for each request. A lost packet is repeated that much later. Large values do
/// not wait for the delay while the congestion window has room for `ACK_EVERY_CLIENT` and one more.
const ACK_DELAY_MAX_CLIENT: Duration = Duration::from_millis(25);
const ACK_EVERY_CLIENT: VarInt = VarInt::from_u32(3);
const FIRST_WINDOW_BYTES_CLIENT: u64 = 6 * PACKET_BYTES_MAX as u64;

/// Flow control window of a stream: above the product of delay and bandwidth. If every second one
/// of the smallest packets is missing, a window has `STREAM_SPANS_MAX` separate spans.
/// `quinn-proto` ends the connection at more than that.
const STREAM_WINDOW_BYTES: u32 = 2 * STREAM_SPANS_MAX * 1_200;
const STREAM_SPANS_MAX: u32 = 1_024;

/// Flow control window for all streams of a connection together.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Bytes that may be sent and not acknowledged on a connection.
const SEND_WINDOW_BYTES: u64 = 8 << 20;

/// Stale heartbeats and beacons are dropped rather than queued.
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;

/// Paths are probed for packets up to this size, which jumbo frames and the loopback allow. One
/// call sends ten of them, and the system would drop them all if they had more than 65,507 bytes
/// together.
pub(crate) const PACKET_BYTES_MAX: u16 = 6_500;

/// As `PACKET_BYTES_MAX`, for clients across a network. They send little at a time, and every byte
/// of a probe costs time on both sides. With many clients, probes would be most of the work.
const CLIENT_PACKET_BYTES_MAX: u16 = 1_452;

/// The least gain for which another probe is sent. It is so large that the first probe, of the
/// largest size, is the only one.
const ONE_PROBE_NEAR: u16 = 3_000;
const ONE_PROBE_FAR: u16 = 200;

/// Packets that `quinn` passes to the system in one call, and the limit of one call.
const PACKETS_SENT_MAX: usize = 10;
const _: () = assert!(PACKETS_SENT_MAX * PACKET_BYTES_MAX as usize <= 65_507);

/// Interval between stateless resets. It is zero, so that all peers learn of a restart at once.
/// Resets cannot be used for amplification or an endless exchange: each is smaller than the packet
/// that caused it, and only connection ids made with this endpoint's key cause one.
const RESET_INTERVAL: Duration = Duration::ZERO;

/// With the system's default, hundreds of packets a second are lost under load.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Smaller buffers cause a warning.
const SOCKET_BUFFER_BYTES_MIN: usize = 1 << 20;

/// What is known of a connection before it exists.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    pub(crate) remote: SocketAddr,
    /// One side is a client, or may be one.
    pub(crate) client: bool,
    pub(crate) patience: Patience,
    /// Streams that the other side may open at first.
    pub(crate) streams: u32,
    /// This side keeps the connection alive while nothing is sent.
    pub(crate) lasting: bool,
}

impl Path {
    /// The settings of the connection.
    pub(crate) fn settings(self, options: &EndpointOptions) -> Arc<TransportConfig> {
        let mut packets = MtuDiscoveryConfig::default();
        // A connection that is made in a crowd keeps the smallest packets, and sends no probe.
        let is_calm = self.patience == Patience::Brief;
        let packet_bytes_max = match (self.client, self.remote.ip().is_loopback()) {
            (false, _) => options.packet_bytes_max,
            (true, true) => {
                packets.minimum_change(ONE_PROBE_NEAR);
                options.packet_bytes_max
            }
            (true, false) => {
                packets.minimum_change(ONE_PROBE_FAR);
                options.packet_bytes_max.min(CLIENT_PACKET_BYTES_MAX)
            }
        };
        packets.upper_bound(packet_bytes_max);
        let (keep_alive, silence_max) = match self.client {
            true => (KEEP_ALIVE_CLIENT, options.silence_max * CLIENT_SILENCES),
            false => (KEEP_ALIVE, options.silence_max),
        };
        let initial_rtt = match self.patience {
            Patience::Brief => INITIAL_RTT,
            Patience::Long { .. } => INITIAL_RTT_PATIENT,
        };
        let mut acks = AckFrequencyConfig::default();
        let mut config = TransportConfig::default();
        if self.client {
            acks.max_ack_delay(Some(ACK_DELAY_MAX_CLIENT));
            acks.ack_eliciting_threshold(ACK_EVERY_CLIENT);
            let mut congestion = CubicConfig::default();
            congestion.initial_window(FIRST_WINDOW_BYTES_CLIENT);
            config.congestion_controller_factory(Arc::new(congestion));
        } else {
            acks.max_ack_delay(Some(ACK_DELAY_MAX)).ack_eliciting_threshold(ACK_EVERY);
        }
        config
            .max_concurrent_bidi_streams(VarInt::from_u32(self.streams))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .max_idle_timeout(IdleTimeout::try_from(silence_max).ok())
            .keep_alive_interval(self.lasting.then_some(keep_alive))
            .initial_rtt(initial_rtt)
            .ack_frequency_config(Some(acks))
            .initial_mtu(options.mtu)
            .mtu_discovery_config(is_calm.then_some(packets))
            .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
            .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
            .send_window(SEND_WINDOW_BYTES)
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
            .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES);
        Arc::new(config)
    }
}

/// The settings of the endpoint at `address`. With a `reset_seed` that is stored beside the state,
/// a restarted process recognises the connections of its predecessor, and tells their other sides
/// at once.
pub(crate) fn endpoint(
    provider: &CryptoProvider,
    options: &EndpointOptions,
    address: SocketAddr,
) -> EndpointConfig {
    let mut config = match (options.reset_seed, reset_hkdf(provider)) {
        (Some(seed), Some(hkdf)) => {
            let key = ResetKey { hkdf, seed }.of(address);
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

/// The HMAC with SHA-384, whatever suite connections prefer: a process must be able to check what
/// its predecessor signed.
fn reset_hkdf(provider: &CryptoProvider) -> Option<&'static dyn Hkdf> {
    let suite = CipherSuite::TLS13_AES_256_GCM_SHA384;
    let found = provider.cipher_suites.iter().find(|it| it.suite() == suite);
    found.and_then(|it| it.tls13()).map(|it| it.hkdf_provider)
}

/// Signs stateless resets with the TLS library's HMAC.
struct ResetKey {
    hkdf: &'static dyn Hkdf,
    seed: [u8; 32],
}

impl ResetKey {
    /// The key of one endpoint of the process. With a shared key, a token of one endpoint would end
    /// connections of another (RFC 9000, section 10.3.2).
    fn of(&self, address: SocketAddr) -> ResetKey {
        let mut seed = [0; 32];
        self.sign(format!("endpoint {address}").as_bytes(), &mut seed);
        ResetKey { hkdf: self.hkdf, seed }
    }
}

impl HmacKey for ResetKey {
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
        // All bytes are compared, so that the time taken reveals nothing.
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
    // The system reduces these sizes without an error, so the actual sizes are read back.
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
    //! Goal: each endpoint of a process has its own reset key, which is the same after a restart;
    //! the size of a socket's buffers is reported as it was requested.
    //! Method: tokens of the same connection id, by keys that were made separately; a socket with
    //! small buffers.

    use super::*;

    #[test]
    fn buffer_sizes_are_reported_as_requested() {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).expect("a socket");
        socket.set_recv_buffer_size(50_000).expect("a size");
        socket.set_send_buffer_size(40_000).expect("a size");
        assert_eq!(buffer_bytes(&socket).expect("a size"), 40_000);
    }

    #[test]
    fn every_endpoint_has_a_reset_key_of_its_own() {
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let hkdf = reset_hkdf(&provider).expect("TLS 1.3");
        let token = |seed, port| {
            let key = ResetKey { hkdf, seed: [seed; 32] };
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
