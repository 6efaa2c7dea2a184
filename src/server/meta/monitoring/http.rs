//! The HTTP endpoint of a metaserver, which serves probes and metrics on a standby too.
//!
//! Metaservers on one machine may share a metrics address, which then belongs to the active one.
//! The active metaserver claims it by binding an abstract Unix socket that is named after the
//! address. Like a TCP port, that name is private to a network namespace and is released when the
//! process exits. A standby closes its listener while another process holds the claim.

use std::io;
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use tandem_config::ClusterConfig;

use crate::console;
use crate::https::TlsIdentity;
use crate::meta::monitoring::cluster_metrics::ClusterMetrics;
use crate::meta::monitoring::standbys::{StandbyTracker, may_stand_by};
use crate::metrics::{self, MetricsSnapshot, MetricsSource, catalog};
use crate::process_config;

/// The interval between checks of the claim, and between attempts to listen.
const INTERVAL: Duration = Duration::from_millis(250);

/// Answers as a standby until `activate`. A metaserver that steps down restarts, so there is no way
/// back. Clones share the state.
#[derive(Clone)]
pub struct MetaMetricsSource(Arc<OnceLock<ClusterMetrics>>, ClusterName, StandbyTracker);

type ClusterName = Arc<str>;

impl MetaMetricsSource {
    /// Starts to serve if this metaserver may have to stand by.
    pub fn start(
        config: &ClusterConfig,
        standbys: StandbyTracker,
    ) -> io::Result<MetaMetricsSource> {
        let probes = MetaMetricsSource(Arc::default(), config.name().into(), standbys);
        if let Some(address) = config.metrics().filter(|_| may_stand_by(config)) {
            let claim = net::SocketAddr::from_abstract_name(format!("tandem/metrics/{address}"))?;
            let (source, tls) = (probes.clone(), process_config::metrics_tls(config));
            let serve = move || source.share_address(address, &claim, tls.as_ref());
            thread::Builder::new().name("probes".to_owned()).spawn(serve)?;
        }
        Ok(probes)
    }

    /// Serves as the active metaserver.
    pub fn activate(self, config: &ClusterConfig, cluster: ClusterMetrics) {
        self.0.get_or_init(|| cluster);
        if let Some(address) = config.metrics().filter(|_| !may_stand_by(config)) {
            metrics::start(address, process_config::metrics_tls(config), self);
        }
    }

    /// Listens whenever this metaserver is entitled to the address, until the process exits.
    fn share_address(
        &self,
        address: SocketAddr,
        claim: &net::SocketAddr,
        tls: Option<&TlsIdentity>,
    ) {
        let (mut listener, mut own_claim, mut failures) = (None, None, 0_u32);
        loop {
            let is_active = self.0.get().is_some();
            if is_active && own_claim.is_none() {
                own_claim = UnixDatagram::bind_addr(claim).ok();
            }
            if !is_active && UnixDatagram::unbound().and_then(|it| it.connect_addr(claim)).is_ok() {
                if listener.take().is_some() {
                    tracing::info!(%address, "serving the active metaserver's metrics");
                }
            } else if listener.is_none() {
                let started = metrics::listen(address, tls.cloned(), self.clone());
                failures = if started.is_ok() { 0 } else { failures.saturating_add(1) };
                // A standby needs up to two intervals to release the address.
                if let (Err(error), 4) = (&started, failures) {
                    tracing::error!(
                        "metrics are unavailable: cannot listen on {address}: {error}; retrying"
                    );
                }
                listener = started.ok();
            }
            if listener.is_some() && own_claim.is_some() {
                thread::park();
            } else {
                thread::sleep(INTERVAL);
            }
        }
    }
}

impl MetricsSource for MetaMetricsSource {
    async fn snapshot(&self) -> MetricsSnapshot {
        let active = self.0.get();
        let mut sheet = match active {
            Some(cluster) => cluster.snapshot().await,
            None => MetricsSnapshot::new(&self.1),
        };
        sheet.gauge(catalog::METASERVER_ACTIVE, f64::from(u8::from(active.is_some())));
        sheet
    }

    async fn readiness(&self) -> Result<(), String> {
        self.0.get().ok_or("this metaserver is a standby")?.readiness().await
    }

    fn console_keys(&self, token: &str) -> Option<String> {
        self.0.get()?.console_keys(token)
    }

    async fn console(&self) -> Option<Bytes> {
        match self.0.get() {
            Some(cluster) => cluster.console().await,
            None => {
                let active = self.2.active_address();
                Some(console::json::standby(active.as_deref()).to_string().into())
            }
        }
    }

    async fn rollout_readiness(&self) -> Result<(), String> {
        match self.0.get() {
            Some(cluster) => cluster.rollout_readiness().await,
            None if self.2.is_standing_by() => Ok(()),
            None => Err("neither active nor ready to take over".to_owned()),
        }
    }

    async fn stop_safety(&self) -> Option<Result<(), String>> {
        self.0.get()?.stop_safety().await
    }

    fn history(&self) -> Option<String> {
        self.0.get()?.history()
    }

    const HAS_PAGE: bool = true;

    async fn overview(&self) -> Option<String> {
        match self.0.get() {
            Some(cluster) => cluster.overview().await,
            None => Some(r#"{"standby":true}"#.to_owned()),
        }
    }
}
