//! The side-car: the role client as a server for programs that speak Redis's protocol.

use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_client::{Client, ClientOptions};
use tandem_config::ClusterConfig;
use tandem_net as net;
use tandem_redis::{Listen, Options, Port, Socket};
use tandem_server::process::{inherited, notify, open_files};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_local;

/// What the arguments say of Redis's protocol.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Resp {
    pub listen: Listen,
    pub password_file: Option<PathBuf>,
    pub may_flush: bool,
    pub may_split: bool,
    pub is_unordered: bool,
    pub reply_bytes_max: usize,
    pub clients_max: usize,
}

/// Serves until a signal asks to stop.
///
/// # Errors
/// The port cannot be opened, or may not be open to others, or the cluster was re-created.
pub fn serve_resp(
    config: &ClusterConfig,
    name: Option<&str>,
    timeout: Option<Duration>,
    resp: &Resp,
) -> Result<()> {
    open_files::raise();
    let known = config.clients().first().map(String::as_str);
    let mut options = ClientOptions::from_config(config, name.or(known).unwrap_or("(any client)"))?;
    options.timeout = timeout.unwrap_or(options.timeout);
    let password = resp.password_file.as_deref().map(password).transpose()?;
    if password.is_none() {
        only_this_machine(&resp.listen)?;
    }
    let serving = Options {
        password,
        may_flush: resp.may_flush,
        may_split: resp.may_split,
        is_unordered: resp.is_unordered,
        reply_bytes_max: resp.reply_bytes_max,
        key_bytes_max: options.limits.key_bytes_max as usize,
        clients_max: resp.clients_max,
        timeout: options.timeout,
        value_bytes_max: options.limits.value_bytes_max as usize,
    };
    let listen = resp.listen.clone();
    inherited::leave_signals_to_role();
    net::run_on_thread(async move {
        let (client, running) = Client::connect_local(options)?;
        spawn_local(running);
        let mut ends = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
        let socket = Socket::open(&listen)
            .await
            .with_context(|| format!("cannot listen on {}", place(&listen)))?;
        tracing::info!(at = socket.place(), "listening for Redis clients");
        notify::ready();
        let port = Port::new(client.clone(), serving);
        let [terminate, interrupt] = &mut ends;
        let failure = tokio::select! {
            () = port.accept(socket) => None,
            _ = terminate.recv() => None,
            _ = interrupt.recv() => None,
            reason = client.stopped() => Some(reason),
        };
        notify::stopping();
        client.close().await;
        failure.map_or(Ok(()), |reason| bail!(reason))
    })?
}

fn place(listen: &Listen) -> String {
    match listen {
        Listen::Tcp(address) => address.clone(),
        Listen::Unix(path) => format!("unix:{}", path.display()),
    }
}

fn password(path: &Path) -> Result<Vec<u8>> {
    let file = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let password = file.trim_ascii();
    if password.is_empty() {
        bail!("the password file {} is empty", path.display());
    }
    Ok(password.to_vec())
}

/// Anybody who reaches the port may do all that this client may.
fn only_this_machine(listen: &Listen) -> Result<()> {
    let Listen::Tcp(address) = listen else { return Ok(()) };
    let mut found =
        address.to_socket_addrs().with_context(|| format!("cannot resolve {address}"))?;
    if found.all(|it| it.ip().is_loopback()) {
        return Ok(());
    }
    bail!(
        "{address} is reachable from other machines; listen on 127.0.0.1, or set a password with \
         --resp-password-file. Redis connections are not encrypted, even with a password"
    )
}
