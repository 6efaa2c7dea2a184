//! Datagrams that are not QUIC, or only resemble it.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context, Result};
use indicatif::ProgressBar;
use tandem_local::throughput::SplitMix;

use super::handshakes::AttackTarget;

/// Datagrams per burst; the kernel would drop larger bursts.
const BURST: u64 = 64;

/// The longest datagram on a path with an MTU of 1500 bytes.
const LENGTH_MAX: u64 = 1_452;

/// Sends `count` datagrams to `target`; returns their number.
///
/// # Errors
/// A socket cannot be opened.
pub async fn attack(target: &AttackTarget, count: u64, bar: &ProgressBar) -> Result<u64> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).context("no free UDP port")?;
    let mut random = SplitMix(0x5eed ^ u64::from(target.address.port()));
    for number in 0..count {
        let datagram = garbage(&mut random, number);
        socket.send_to(&datagram, target.address).context("sending garbage")?;
        if number % BURST == BURST - 1 {
            bar.inc(BURST);
            // The attacked processes share this machine's processors.
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    }
    Ok(count)
}

/// Random bytes, or random bytes behind the header of an Initial packet.
fn garbage(random: &mut SplitMix, number: u64) -> Vec<u8> {
    let length = 1 + random.below(LENGTH_MAX) as usize;
    let mut bytes = random.bytes(length);
    if number.is_multiple_of(2) {
        return bytes;
    }
    // Long header, fixed bit, Initial; version 1, or an unknown one (RFC 9000, 17.2).
    bytes.resize(length.max(1_200), 0);
    let version = if number % 4 == 1 { 1_u32 } else { 0x0a1a_2a3a };
    bytes[0] = 0xc0 | (bytes[0] & 0x0f);
    bytes[1..5].copy_from_slice(&version.to_be_bytes());
    // Two connection ids of eight bytes, no token, and the length of the payload.
    bytes[5] = 8;
    bytes[14] = 8;
    bytes[23] = 0;
    let rest = (bytes.len() - 26) as u16;
    bytes[24..26].copy_from_slice(&(0x4000 | rest).to_be_bytes());
    bytes
}
