//! Watches the active metaserver's `cluster.toml`, and hands its cluster settings to the state
//! machine, which decides which differences are edits (rule 34).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tandem_config::{ClusterConfig, FileFingerprint, ReloadableConfig};
use tandem_metaserver::effect::{MetaInput, SettingsChangeSource};
use tandem_protocol::settings::{SettingsDiff, SettingsFile, SettingsFileOrigin};
use tandem_protocol::types::ServerId;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64;

use super::open_writer::UnfinishedWriteDetector;
use crate::meta::control::MetaDriver;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A changed file is read once it has been stable for this long. A half-written file can be valid
/// and lack `[access]`.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// While its writer keeps it open, the file has to be stable for this many `DEBOUNCE` periods.
const DEBOUNCES_MAX: u32 = 100;

/// The most entries of one change that are logged.
const LOGGED_MAX: usize = 50;

/// Clones share their state.
#[derive(Clone)]
pub struct ConfigFileWatcher {
    driver: MetaDriver,
    metaserver: u64,
    file: Rc<RefCell<ReloadableConfig>>,
    /// The spawner gets a new file first, because the machine may ask it for a new server
    /// immediately.
    spawner: mpsc::UnboundedSender<ClusterConfig>,
}

impl ConfigFileWatcher {
    /// Hands the file to the machine. It is read again, because a standby may have waited for long.
    pub fn start(
        driver: MetaDriver,
        config: &ClusterConfig,
        reset_seed: &[u8],
        spawner: mpsc::UnboundedSender<ClusterConfig>,
    ) -> ConfigFileWatcher {
        // A state directory that is moved to another machine finds a different file there.
        let machine = std::fs::read("/etc/machine-id").unwrap_or_default();
        let metaserver = xxh3_64(&[reset_seed, &machine].concat());
        let file = Rc::new(RefCell::new(ReloadableConfig::new(config)));
        let watcher = ConfigFileWatcher { driver, metaserver, file, spawner };
        let loaded = watcher.load();
        // The content from the start of the process is outdated. It must not become the baseline,
        // and serves only where there are no settings yet.
        if loaded.is_ok() || watcher.driver.with(|machine, _| machine.cluster_settings().is_none())
        {
            watcher.driver.input(watcher.input());
        }
        if let Err(error) = loaded {
            watcher.driver.input(MetaInput::SettingsFile(Err(error)));
        }
        watcher
    }

    /// Polls the file until the process exits.
    pub async fn watch(self) {
        let path = self.file.borrow().config().path().to_owned();
        let mut writer = UnfinishedWriteDetector::watch(&path);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            writer.poll(&path);
            let stamp = self.stamp();
            if !self.file.borrow().has_changed() {
                continue;
            }
            for _ in 0..DEBOUNCES_MAX {
                tokio::time::sleep(DEBOUNCE).await;
                if !writer.poll(&path) || stamp != self.stamp() {
                    break;
                }
            }
            if stamp == self.stamp() {
                self.reload();
            }
        }
    }

    /// Handles a server's connection. If the server was just added to the file, the state machine
    /// must learn that first.
    pub fn on_connect(&self, server: ServerId) {
        let is_listed = || self.file.borrow().config().server(server).is_some();
        if !is_listed() && self.file.borrow().has_changed() {
            self.reload();
        }
        if !is_listed() {
            tracing::warn!(%server, "server is not listed in cluster.toml; if it is permanent, add \
                it before any rebuild");
        }
    }

    fn stamp(&self) -> Option<FileFingerprint> {
        FileFingerprint::of(self.file.borrow().config().path())
    }

    fn reload(&self) {
        let input = match self.load() {
            Ok(()) => self.input(),
            Err(error) => MetaInput::SettingsFile(Err(error)),
        };
        self.driver.submit(input);
    }

    /// Reads the file. One that is invalid, missing or of another cluster changes nothing.
    fn load(&self) -> Result<(), String> {
        self.file.borrow_mut().reload()?;
        // The supervisor's task runs until the process exits.
        let _ = self.spawner.send(self.file.borrow().config().clone());
        Ok(())
    }

    fn input(&self) -> MetaInput {
        let file = self.file.borrow();
        let config = file.config();
        let modified_ms = file.modified_ms();
        MetaInput::SettingsFile(Ok(Box::new(SettingsFile {
            origin: SettingsFileOrigin { metaserver: self.metaserver, modified_ms },
            settings: config.cluster_settings(),
            spawn: config.servers().iter().filter(|it| it.spawn).map(|it| it.id).collect(),
        })))
    }
}

/// Logs a new version of the cluster settings.
pub fn log_change(version: u64, cause: SettingsChangeSource, changes: &SettingsDiff) {
    let source = match cause {
        SettingsChangeSource::File => "cluster.toml".to_owned(),
        SettingsChangeSource::Apply => "admin config apply".to_owned(),
        SettingsChangeSource::Revoke => "admin revoke".to_owned(),
        SettingsChangeSource::Namespace => "tandem namespace".to_owned(),
        SettingsChangeSource::Creation => "the creation of the cluster".to_owned(),
        SettingsChangeSource::Finalize => "an upgrade".to_owned(),
        SettingsChangeSource::Server(server) => format!("recovered from server {}", server.0),
    };
    if changes.added.iter().any(|it| it.starts_with("access = off")) {
        tracing::warn!(version, "[access] was removed: every client can read and write every key");
    }
    tracing::info!(version, source, "cluster settings changed: {}", listed(changes));
}

pub fn log_ignored(changes: &SettingsDiff) {
    tracing::warn!(
        "cluster.toml differs from the cluster settings, which remain in effect: {}. If the file \
         is out of date, update it; otherwise run `tandem admin config apply`",
        listed(changes)
    );
}

fn listed(changes: &SettingsDiff) -> String {
    let mut lines: Vec<String> = changes.lines().take(LOGGED_MAX).collect();
    if changes.len() > LOGGED_MAX {
        lines.push(format!("and {} more", changes.len() - LOGGED_MAX));
    }
    if lines.is_empty() { "no differences".to_owned() } else { lines.join("; ") }
}
