//! The options of the Sentinel port.

use anyhow::Context as _;
use tandem_config::Address;
use tandem_redis::{ListenAddress, SentinelOptions};
use tokio::net::TcpListener;

use super::{HEADING, listen_address};

const SERVICES_MAX: usize = 32;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Answer the clients of Redis Sentinel on PORT (loopback) or HOST:PORT. They need no password
    /// there, and learn only this sidecar's address [default: off]
    #[arg(long = "resp-sentinel", value_name = "ADDRESS", help_heading = HEADING)]
    #[arg(id = "sentinel", env = "TANDEM_RESP_SENTINEL")]
    address: Option<String>,

    /// HOST or HOST:PORT that Sentinel clients are sent to. With TLS, the certificate must have
    /// this name [default: the address that they have reached]
    #[arg(long = "resp-announce", value_name = "ADDRESS", help_heading = HEADING)]
    #[arg(id = "announce", env = "TANDEM_RESP_ANNOUNCE")]
    announced: Option<String>,

    /// Service names in SENTINEL MASTERS, separated by commas. Most clients may use any name.
    #[arg(long = "resp-services", value_name = "LIST", help_heading = HEADING)]
    #[arg(env = "TANDEM_RESP_SERVICES", default_value = "mymaster", value_delimiter = ',')]
    services: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct SentinelPlan {
    /// `HOST:PORT`.
    address: String,
    options: SentinelOptions,
}

impl Args {
    /// Returns none without `--resp-sentinel`.
    pub fn validate(&self, sidecar: &ListenAddress) -> Result<Option<SentinelPlan>, String> {
        let Some(given) = self.address.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let Ok(ListenAddress::Tcp(address)) = listen_address(given) else {
            return Err(format!("--resp-sentinel expects PORT or HOST:PORT, not {given}"));
        };
        if matches!(sidecar, ListenAddress::Unix(_)) {
            return Err("--resp-sentinel needs a TCP address in --resp".to_owned());
        }
        let services = Vec::from_iter(self.services.iter().map(|name| name.trim().to_owned()));
        let is_word =
            |name: &String| !name.is_empty() && name.chars().all(|it| it.is_ascii_graphic());
        if services.len() > SERVICES_MAX || !services.iter().all(is_word) {
            return Err(format!(
                "--resp-services expects up to {SERVICES_MAX} names without spaces"
            ));
        }
        let announced = self.announced.as_deref().map(str::trim).filter(|text| !text.is_empty());
        let (announced_host, announced_port) = announced.map(host_and_port).transpose()?.unzip();
        let options =
            SentinelOptions { services, announced_host, announced_port: announced_port.flatten() };
        Ok(Some(SentinelPlan { address, options }))
    }
}

/// Sentinel writes an IPv6 address without brackets.
fn host_and_port(text: &str) -> Result<(String, Option<u16>), String> {
    let forms = [text.to_owned(), format!("{text}:0"), format!("[{text}]:0")];
    let address = forms.iter().find_map(|form| Address::parse(form)).map(|it| it.to_string());
    let (host, port) = address
        .as_deref()
        .and_then(|address| address.rsplit_once(':'))
        .ok_or_else(|| format!("--resp-announce expects HOST or HOST:PORT, not {text}"))?;
    Ok((host.trim_matches(['[', ']']).to_owned(), port.parse().ok().filter(|port| *port > 0)))
}

impl SentinelPlan {
    pub async fn listen(&self) -> anyhow::Result<(TcpListener, SentinelOptions)> {
        let socket = TcpListener::bind(&self.address).await;
        let socket = socket.with_context(|| format!("cannot listen on {}", self.address))?;
        tracing::info!(at = %socket.local_addr()?, "listening for Sentinel clients");
        Ok((socket, self.options.clone()))
    }
}
