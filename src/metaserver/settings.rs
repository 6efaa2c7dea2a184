//! The versioned cluster settings (rules 34, 35, 50 and 84).
//!
//! ```text
//!   edit of this metaserver's file --+
//!   `admin config apply`, `revoke` --+--> next version --> durable --> every server
//!   `tandem namespace` --------------+
//!   a higher format version ---------+
//!   a server with a newer version ---+
//! ```
//!
//! The durable row also holds the *baseline*: the file as the active metaserver last read it. Only
//! the difference between the baseline and the same metaserver's file is an edit, so a stale file
//! reverts nothing.
//!
//! Invariant: a new process, whose state may be outdated, neither changes nor shows the settings
//! until it has *confirmed* its version: until every live server has reported its own version, or
//! has had time to connect.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{
    CertificateId, ClusterAnswer, ClusterRefusal, Membership, Revocations, RevokedCertificate,
    SettingsReport, SettingsRequest, SettingsStatus, ToServer,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{SettingsBaseline, SettingsRow};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::{
    ClusterSettings, ElasticSettings, NamespaceChange, NamespaceError, SettingsDiff, SettingsError,
    SettingsFile, VersionedSettings,
};
use tandem_protocol::types::{LinkId, Member, ServerId};

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::{MetaEffect, MetaEvent, SettingsChangeSource};
use crate::placement::Placement;
use crate::state::Ledger;

/// How many earlier settings are remembered by their hash.
const HISTORY_MAX: usize = 64;

/// Keeps the ledger's settings row, `cluster.toml` and the servers' copies in sync.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct SettingsSync {
    /// The last valid content of the file.
    file: Option<Box<SettingsFile>>,
    /// Why the file on disk is not applied.
    file_error: Option<String>,
    /// The file may contain an edit that has not been applied.
    is_edited: bool,
    /// The number of entries in which the file differs from the settings.
    file_differences: usize,
    is_confirmed: bool,
    /// The links that have reported a version. They receive every later one.
    subscribers: BTreeMap<LinkId, ServerId>,
    /// The other components have not seen the current `TopologySettings` yet.
    is_topology_changed: bool,
}

/// The part of the cluster settings that configures the registry and placement.
pub(crate) struct TopologySettings {
    /// Each server, with whether the metaserver spawns it.
    pub(crate) servers: Vec<(ServerId, bool)>,
    pub(crate) zones: BTreeMap<ServerId, u16>,
    pub(crate) elastic: ElasticSettings,
}

/// Inputs.
impl SettingsSync {
    /// The driver has read `cluster.toml`.
    pub(crate) fn on_file(
        &mut self,
        cx: &mut MetaContext,
        file: Result<Box<SettingsFile>, String>,
    ) {
        let file = match file {
            Ok(file) => file,
            Err(error) => return self.reject_file(cx, error),
        };
        let is_outdated_file = self.is_outdated_file(cx.ledger, &file);
        let origin = file.origin;
        let is_first = self.file.replace(file.clone()).is_none();
        self.file_error = None;
        self.is_edited = true;
        match cx.ledger.settings().cloned() {
            None => self.import(cx, file.settings),
            Some(SettingsRow { current, .. }) if is_first && planted(Mutant::StaleFileApplies) => {
                let baseline = Some(SettingsBaseline { origin, settings: None });
                cx.ledger.put_settings(SettingsRow { current, baseline, history: Vec::new() });
            }
            Some(row) => {
                // An edit made while this metaserver was down counts, unless another metaserver has
                // been active since, or an older copy of the file was restored.
                let follows_baseline = row.baseline.is_some_and(|it| {
                    it.origin.metaserver == origin.metaserver
                        && it.origin.modified_ms <= origin.modified_ms
                });
                let is_stale = if is_first { !follows_baseline } else { is_outdated_file };
                if is_stale {
                    self.store(cx.ledger, row.current);
                    self.log_ignored_file(cx);
                }
            }
        }
        self.mark_changed(cx.ledger);
    }

    /// A server reports the settings that it has stored, and subscribes to later versions.
    pub(crate) fn on_report(
        &mut self,
        cx: &mut MetaContext,
        link: LinkId,
        held: Option<VersionedSettings>,
    ) {
        let Some(server) = cx.registry.peer(link).map(|it| it.member.server) else { return };
        let is_member = cx.ledger.membership(server) != Membership::Forbidden;
        let held = held.filter(|it| is_member && it.cluster == cx.ledger.cluster().cluster);
        if let Some(held) = held.filter(|it| it.validate().is_ok()) {
            self.reconcile(cx, server, held);
        }
        self.subscribers.insert(link, server);
        if let Some(current) = cx.ledger.current_settings() {
            cx.outbox.send(link, ToServer::Settings(Box::new(current.clone())));
        }
    }

    pub(crate) fn on_link_down(&mut self, link: LinkId) {
        self.subscribers.remove(&link);
    }

    pub(crate) fn on_request(
        &mut self,
        cx: &mut MetaContext,
        request: SettingsRequest,
        placement: &Placement,
    ) -> ClusterAnswer {
        self.apply_file_edit(cx);
        let Some(current) = cx.ledger.current_settings().filter(|_| self.is_confirmed).cloned()
        else {
            return ClusterAnswer::Refused(ClusterRefusal::Busy);
        };
        let change = match request {
            SettingsRequest::Show => Ok((current.clone(), SettingsChangeSource::Apply)),
            SettingsRequest::Apply { expected, settings } => {
                let next = current.with_settings(settings.normalized());
                if next != current && expected != current.version {
                    Err(SettingsError::Conflict { version: current.version })
                } else {
                    Ok((next, SettingsChangeSource::Apply))
                }
            }
            SettingsRequest::Revoke { id, details } => {
                let unix_seconds = cx.options.unix_ms(cx.now) / 1_000;
                let next = with_revoked(&current, id, details, unix_seconds.cast_signed());
                next.map(|next| (next, SettingsChangeSource::Revoke))
            }
            SettingsRequest::Namespace(_) if current.format < FormatVersion::V3 => {
                return ClusterAnswer::Refused(ClusterRefusal::FormatNotFinalized);
            }
            SettingsRequest::Namespace(change) => {
                let mut next = current.clone();
                // The driver has checked the versions of the connected servers.
                // TTLs of fields exist already, so an absent server must not delay their record.
                let is_record = change == NamespaceChange::NoteFieldTtls;
                let unknown = self.unsubscribed(cx.ledger).next().filter(|_| !is_record);
                let applied = match unknown.filter(|_| current.namespaces.is_unused()) {
                    Some(member) => Err(NamespaceError::ServerUnreachable(member.server)),
                    None => next.namespaces.apply(change, cx.options.unix_ms(cx.now), |all| {
                        placement.place_namespace(cx.ledger, all)
                    }),
                };
                applied
                    .map(|()| (next, SettingsChangeSource::Namespace))
                    .map_err(SettingsError::Namespace)
            }
        };
        match change.and_then(|(next, cause)| next.validate().map(|()| (next, cause))) {
            Err(error) => return ClusterAnswer::Refused(ClusterRefusal::Settings(error)),
            Ok((next, cause)) if next != current => self.commit(cx, next, cause),
            Ok(_) => {}
        }
        self.report(cx.ledger)
    }

    /// Whether a server is connected, and every running server has had the time to connect. Without
    /// the former, only this metaserver may have been upgraded.
    pub(crate) fn may_raise_format(&self) -> bool {
        self.is_confirmed && !self.subscribers.is_empty()
    }

    /// Raises the format to the latest one, if it is lower. The caller knows that no server has a
    /// newer version of the settings.
    pub(crate) fn raise_format(&mut self, cx: &mut MetaContext, cause: SettingsChangeSource) {
        let format = FormatVersion::LATEST;
        if let Some(current) = cx.ledger.current_settings().filter(|it| it.format < format) {
            let next = VersionedSettings { format, ..current.clone() };
            self.commit(cx, next, cause);
            // The file's edit was rejected only because it needs this format.
            let needs_format = SettingsError::CachesNeedFormat3.to_string();
            self.is_edited |= self.file_error.take_if(|error| *error == needs_format).is_some();
        }
    }

    /// Confirms the version as soon as possible, and from then on applies the file's pending edit.
    pub(crate) fn apply_file_edit(&mut self, cx: &mut MetaContext) {
        let Some(current) = cx.ledger.current_settings() else { return };
        if !self.is_confirmed {
            if self.awaits_reports(cx.state()) {
                return;
            }
            self.is_confirmed = true;
            if current.version == 0 {
                let provisional = current.clone();
                self.commit(cx, provisional, SettingsChangeSource::File);
            }
        }
        let Some(edited) = self.edited_settings(cx.ledger) else { return };
        self.is_edited = false;
        if let Err(error) = edited.validate() {
            self.reject_file(cx, error.to_string());
            return self.mark_changed(cx.ledger);
        }
        let Some(current) = cx.ledger.current_settings().cloned() else { return };
        let is_changed = current != edited;
        // The edit is consumed in the same transaction that applies it.
        self.store(cx.ledger, current);
        if is_changed {
            self.commit(cx, edited, SettingsChangeSource::File);
        }
    }

    /// Returns whether the topology may have changed since the last call.
    pub(crate) fn take_topology_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_topology_changed)
    }
}

/// Queries.
impl SettingsSync {
    /// The topology in the stored settings, if there are any. Until the file has been read,
    /// `configured` determines which servers are spawned.
    pub(crate) fn topology(
        &self,
        ledger: &Ledger,
        configured: &[(ServerId, bool)],
    ) -> Option<TopologySettings> {
        let settings = &ledger.current_settings()?.settings;
        let mut servers: BTreeSet<ServerId> = settings.servers.keys().copied().collect();
        // A server that a pending edit adds would exit if it were refused now.
        servers
            .extend(self.edited_settings(ledger).iter().flat_map(|it| it.settings.servers.keys()));
        let is_spawned = |server| match &self.file {
            Some(file) => file.spawn.contains(&server),
            None => configured.contains(&(server, true)),
        };
        let servers = servers.into_iter().map(|server| (server, is_spawned(server))).collect();
        Some(TopologySettings { servers, zones: settings.zones(), elastic: settings.elastic })
    }

    pub(crate) fn report(&self, ledger: &Ledger) -> ClusterAnswer {
        ClusterAnswer::Settings(Box::new(SettingsReport {
            unsubscribed: self.unsubscribed(ledger).map(|it| it.server).collect(),
            current: ledger.current_settings().cloned().unwrap_or_default(),
            status: self.status(ledger),
        }))
    }

    /// `None` while the version may still turn out to be outdated.
    pub(crate) fn confirmed_status(&self, state: ClusterStateRef) -> Option<SettingsStatus> {
        let is_known = self.is_confirmed || !self.awaits_reports(state);
        state.ledger.settings().filter(|_| is_known).map(|_| self.status(state.ledger))
    }

    pub(crate) fn status(&self, ledger: &Ledger) -> SettingsStatus {
        SettingsStatus {
            version: ledger.current_settings().map_or(0, |it| it.version),
            file_differences: self.file_differences as u64,
            file_error: self.file_error.clone(),
        }
    }

    /// The live servers that have not reported their version.
    fn unsubscribed(&self, ledger: &Ledger) -> impl Iterator<Item = Member> {
        let subscribed: BTreeSet<_> = self.subscribers.values().copied().collect();
        let live = ledger.live_servers().map(|row| row.entry.member());
        live.filter(move |it| !subscribed.contains(&it.server))
    }

    /// Whether a server may still report a newer version.
    fn awaits_reports(&self, state: ClusterStateRef) -> bool {
        let ClusterStateRef { now, ledger, detector, .. } = state;
        (ledger.live_servers().next().is_none() && state.in_grace_period())
            || self.unsubscribed(ledger).any(|it| now < detector.first_report_deadline(ledger, it))
    }

    /// Whether `file` is older than the file that it replaces, and has superseded settings.
    fn is_outdated_file(&self, ledger: &Ledger, file: &SettingsFile) -> bool {
        let (Some(last), Some(row)) = (&self.file, ledger.settings()) else { return false };
        file.origin.modified_ms < last.origin.modified_ms
            && file.settings != last.settings
            && file.settings != row.current.settings
            && row.history.contains(&file.settings.fingerprint())
    }

    /// The settings with the file's pending edit applied, if there may be one.
    fn edited_settings(&self, ledger: &Ledger) -> Option<VersionedSettings> {
        let file = self.file.as_ref().filter(|_| self.is_edited)?;
        let row = ledger.settings()?;
        let merged = row.current.settings.with_edit(row.baseline_settings()?, &file.settings);
        Some(row.current.with_settings(merged))
    }
}

/// Changes to the row.
impl SettingsSync {
    /// Takes the first settings from the file. Unless the cluster is new, they are provisional.
    fn import(&mut self, cx: &mut MetaContext, settings: ClusterSettings) {
        self.is_confirmed = cx.ledger.started_empty();
        let cluster = cx.ledger.cluster().cluster;
        let version = u64::from(self.is_confirmed);
        let first = VersionedSettings { cluster, version, settings, ..Default::default() };
        self.store(cx.ledger, first);
        self.publish(cx);
    }

    fn reject_file(&mut self, cx: &mut MetaContext, error: String) {
        // Even without a valid file, this metaserver must discard its predecessor's baseline.
        if let Some(current) = cx.ledger.current_settings().filter(|_| self.file.is_none()).cloned()
        {
            self.store(cx.ledger, current);
        }
        cx.outbox.log(MetaEvent::SettingsRejected { error: error.clone() });
        self.file_error = Some(error);
    }

    /// Warns that the file is not in effect, because an operator may be waiting for an edit in it.
    fn log_ignored_file(&self, cx: &mut MetaContext) {
        let (Some(file), Some(current)) = (&self.file, cx.ledger.current_settings()) else {
            return;
        };
        let changes = current.settings.difference(&file.settings);
        if !changes.is_empty() {
            cx.outbox.log(MetaEvent::SettingsFileIgnored { changes });
        }
    }

    /// Keeps the higher of two versions, with the revoked certificates and the formats of both.
    fn reconcile(&mut self, cx: &mut MetaContext, server: ServerId, held: VersionedSettings) {
        let Some(current) = cx.ledger.current_settings().cloned() else { return };
        let cause = SettingsChangeSource::Server(server);
        if held.version > current.version && !planted(Mutant::SettingsNotRecovered) {
            let mut next = held;
            if next.absorb(&current) {
                next.version = next.version.saturating_add(1);
            }
            // The baseline is as outdated as the version was, so the file contains no edit.
            self.store(cx.ledger, next);
            self.announce_change(cx, &current, cause);
            return self.log_ignored_file(cx);
        }
        // Equal versions differ only if this state was rolled back while the server was down.
        let is_fork = held.version == current.version && held != current;
        let mut next = current;
        if next.absorb(&held) || is_fork {
            self.commit(cx, next, cause);
        }
    }

    /// Makes `next` the next version, and keeps the baseline.
    fn commit(
        &mut self,
        cx: &mut MetaContext,
        mut next: VersionedSettings,
        cause: SettingsChangeSource,
    ) {
        let Some(row) = cx.ledger.settings().cloned() else { return };
        next.version = row.current.version.saturating_add(1);
        let baseline = row.baseline.as_ref().map(|it| it.origin).zip(row.baseline_settings());
        replace_row(cx.ledger, SettingsRow::new(next, baseline));
        self.announce_change(cx, &row.current, cause);
    }

    /// Stores `current`, with the file as the baseline.
    fn store(&mut self, ledger: &mut Ledger, current: VersionedSettings) {
        let baseline = self.file.as_ref().map(|it| (it.origin, &it.settings));
        replace_row(ledger, SettingsRow::new(current, baseline));
        self.is_edited = false;
    }

    /// Logs the change from `before`, and puts it into effect.
    fn announce_change(
        &mut self,
        cx: &mut MetaContext,
        before: &VersionedSettings,
        cause: SettingsChangeSource,
    ) {
        let Some(current) = cx.ledger.current_settings() else { return };
        let SettingsDiff { removed, mut added } = before.settings.difference(&current.settings);
        for (id, details) in &current.revocations.certificates {
            if !before.revocations.certificates.contains_key(id) {
                let holder = details.holder.as_deref().unwrap_or("unknown holder");
                added.push(format!("revoked certificate {id} ({})", holder.escape_debug()));
            }
        }
        added.extend(before.namespaces.describe_changes(&current.namespaces));
        if before.format != current.format {
            added.push(format!("format = {}", current.format));
        }
        let version = current.version;
        let changes = SettingsDiff { removed, added };
        cx.outbox.log(MetaEvent::SettingsChanged { version, cause, changes });
        self.publish(cx);
        self.mark_changed(cx.ledger);
    }

    /// Sends the settings to the servers and to the driver, once they are durable.
    fn publish(&self, cx: &mut MetaContext) {
        let Some(current) = cx.ledger.current_settings().cloned().map(Box::new) else { return };
        for &link in self.subscribers.keys() {
            cx.outbox.send(link, ToServer::Settings(current.clone()));
        }
        cx.outbox.push(MetaEffect::SettingsChanged { settings: current });
    }

    /// Updates everything that is derived from the settings and the file.
    fn mark_changed(&mut self, ledger: &Ledger) {
        let Some(current) = ledger.current_settings() else { return };
        let file = self.file.as_ref();
        self.file_differences =
            file.map_or(0, |it| current.settings.difference(&it.settings).len());
        self.is_topology_changed = true;
    }
}

/// Replaces the settings row, and adds the replaced settings to its history.
fn replace_row(ledger: &mut Ledger, mut row: SettingsRow) {
    if let Some(old) = ledger.settings() {
        row.history.clone_from(&old.history);
        for replaced in old.baseline_settings().into_iter().chain([&old.current.settings]) {
            let is_kept =
                *replaced == row.current.settings || row.baseline_settings() == Some(replaced);
            if !is_kept && !row.history.contains(&replaced.fingerprint()) {
                row.history.push(replaced.fingerprint());
            }
        }
        row.history.drain(..row.history.len().saturating_sub(HISTORY_MAX));
    }
    ledger.put_settings(row);
}

/// `current` with one more revoked certificate. Expired certificates are dropped to make room.
fn with_revoked(
    current: &VersionedSettings,
    id: CertificateId,
    mut details: RevokedCertificate,
    unix_seconds: i64,
) -> Result<VersionedSettings, SettingsError> {
    let mut next = current.clone();
    let is_full = |it: &Revocations| {
        it.certificates.len() >= Revocations::CERTIFICATES_MAX && !it.certificates.contains_key(&id)
    };
    if is_full(&next.revocations) {
        next.revocations.forget_expired(unix_seconds);
    }
    if is_full(&next.revocations) {
        return Err(SettingsError::TooManyRevocations);
    }
    details.holder.take_if(|it| it.len() > Revocations::HOLDER_BYTES_MAX);
    next.revocations.revoke(id, details);
    Ok(next)
}
