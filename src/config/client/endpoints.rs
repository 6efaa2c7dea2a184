//! Parses endpoints: metaserver addresses in which the port is optional.

use std::net::{IpAddr, SocketAddr};

use crate::Address;

/// The client port of a metaserver in the example configuration.
const DEFAULT_PORT: u16 = 4_701;

/// Parses endpoints that are separated by commas or spaces, and drops duplicates.
pub(super) fn parse_list(list: &str) -> Result<Vec<Address>, String> {
    let mut addresses = Vec::new();
    for text in list.split(|it: char| it == ',' || it.is_whitespace()).filter(|it| !it.is_empty()) {
        let invalid = |remedy| format!("invalid endpoint {text:?} in --endpoints; {remedy}");
        let address = parse(text).map_err(invalid)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    if addresses.is_empty() {
        return Err("--endpoints lists no address; use HOST[:PORT],...".to_owned());
    }
    Ok(addresses)
}

/// Parses one endpoint. The error is a remedy.
pub(super) fn parse(text: &str) -> Result<Address, String> {
    let text = text.trim();
    if let Some((_, rest)) = text.split_once("://") {
        let host = rest.split('/').next().and_then(|it| parse(it).ok());
        let example = host.map_or_else(|| "HOST:PORT".to_owned(), |it| it.to_string());
        return Err(format!(
            "Tandem uses QUIC over UDP, so an endpoint is not a URL: write {example}, with the \
             port of the metaserver's `client_listen` (default {DEFAULT_PORT})"
        ));
    }
    let host = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(text);
    let address = match host.parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, DEFAULT_PORT).into()),
        Err(_) if text.contains(':') => Address::parse(text),
        Err(_) => Address::parse(&format!("{text}:{DEFAULT_PORT}")),
    };
    let Some(address) = address else {
        return Err(format!(
            "use HOST or HOST:PORT, such as meta-1, 10.0.0.1:{DEFAULT_PORT} or \
             [fd00::1]:{DEFAULT_PORT}"
        ));
    };
    let is_unreachable = |it: SocketAddr| it.ip().is_unspecified() || it.ip().is_multicast();
    if address.port() == 0 || address.ip().is_some_and(is_unreachable) {
        return Err("use the address of a metaserver's machine, and a port above 0".to_owned());
    }
    Ok(address)
}
