//! The cluster settings in the metaserver's durable state (rules 34 and 35).
//!
//! ```text
//!   edit of this metaserver's file --+
//!   `admin config apply`, `revoke` --+--> next version --> durable --> every server
//!   a server with a newer version ---+
//! ```
//!
//! The row also holds the *baseline*: the file as the active metaserver last read it. Only the
//! difference between the baseline and the same metaserver's file is an edit, so a stale file
//! undoes nothing.
//!
//! A new process may have an outdated state. It neither changes nor shows the settings until it has
//! *confirmed* its version: until every live server has reported its own, or has had time to
//! connect.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{
    CertificateId, ClusterAnswer, ClusterRefusal, Membership, Revocations, RevokedCertificate,
    SettingsReport, SettingsRequest, SettingsStatus, ToServer,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{Baseline, SettingsRow};
use tandem_protocol::settings::{
    ClusterSettings, Difference, SettingsError, SettingsFile, VersionedSettings,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, ServerId};

use super::MetaServer;
use super::clock::SURVIVOR_WAIT;
use crate::effect::{MetaEffect, MetaNote, SettingsCause};

/// How many earlier settings are remembered by their hash.
const HISTORY_MAX: usize = 64;

/// What this process knows beside the durable row.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct SettingsState {
    /// The file, as it was last valid.
    file: Option<Box<SettingsFile>>,
    /// Why the file on disk is not applied.
    file_error: Option<String>,
    /// The file may have an edit that has not been applied.
    is_edited: bool,
    /// The number of entries in which the file differs from the settings.
    file_differences: usize,
    is_confirmed: bool,
    /// The links that have reported a version. They are sent every later one.
    subscribers: BTreeMap<LinkId, ServerId>,
}

impl SettingsState {
    pub(super) fn on_link_down(&mut self, link: LinkId) {
        self.subscribers.remove(&link);
    }
}

impl MetaServer {
    /// The current settings, durable or not. None until the driver has supplied a file.
    #[must_use]
    pub fn cluster_settings(&self) -> Option<&VersionedSettings> {
        self.ledger.settings().map(|row| &row.current)
    }

    pub(super) fn on_settings_file(&mut self, file: Result<Box<SettingsFile>, String>) {
        let file = match file {
            Ok(file) => file,
            Err(error) => return self.reject_file(error),
        };
        let is_old_copy = self.is_old_copy(&file);
        let origin = file.origin;
        let is_first = self.settings_state.file.replace(file.clone()).is_none();
        self.settings_state.file_error = None;
        self.settings_state.is_edited = true;
        match self.ledger.settings() {
            None => self.import_settings(file.settings),
            Some(_) if is_first && planted(Mutant::StaleFileApplies) => {
                let current = self.cluster_settings().cloned().unwrap_or_default();
                let baseline = Some(Baseline { origin, settings: None });
                self.ledger.put_settings(SettingsRow { current, baseline, history: Vec::new() });
            }
            // An edit while this metaserver was down counts, unless another metaserver has been
            // active since, or an older copy of the file was put back.
            Some(row) if is_first => {
                let before = row.baseline.as_ref().map(|it| it.origin);
                let is_edit = before.is_some_and(|before| {
                    before.metaserver == origin.metaserver
                        && before.modified_ms <= origin.modified_ms
                });
                if !is_edit {
                    self.store_settings(row.current.clone());
                    self.note_ignored_file();
                }
            }
            Some(row) if is_old_copy => {
                self.store_settings(row.current.clone());
                self.note_ignored_file();
            }
            Some(_) => {}
        }
        self.use_settings();
    }

    fn reject_file(&mut self, error: String) {
        // Without a file of its own, this metaserver must still end its predecessor's baseline.
        if let Some(current) =
            self.cluster_settings().filter(|_| self.settings_state.file.is_none())
        {
            self.store_settings(current.clone());
        }
        self.note(MetaNote::SettingsRejected { error: error.clone() });
        self.settings_state.file_error = Some(error);
    }

    /// Whether the file was replaced by one that is older and has settings that were superseded.
    fn is_old_copy(&self, file: &SettingsFile) -> bool {
        let (Some(last), Some(row)) = (&self.settings_state.file, self.ledger.settings()) else {
            return false;
        };
        file.origin.modified_ms < last.origin.modified_ms
            && file.settings != last.settings
            && file.settings != row.current.settings
            && row.history.contains(&file.settings.fingerprint())
    }

    /// Warns that the file is not in effect, because an operator may be waiting for an edit in it.
    fn note_ignored_file(&mut self) {
        let (Some(file), Some(current)) = (&self.settings_state.file, self.cluster_settings())
        else {
            return;
        };
        let changes = current.settings.difference(&file.settings);
        if !changes.is_empty() {
            self.note(MetaNote::SettingsFileIgnored { changes });
        }
    }

    /// Takes the first settings from the file. Unless the cluster is new, they are provisional.
    fn import_settings(&mut self, settings: ClusterSettings) {
        self.settings_state.is_confirmed = self.fresh;
        let (cluster, version) = (self.cluster(), u64::from(self.fresh));
        let revocations = Revocations::default();
        self.store_settings(VersionedSettings { cluster, version, settings, revocations });
        self.publish_settings();
    }

    /// A server reports the settings that it has stored.
    pub(super) fn on_settings_report(&mut self, link: LinkId, held: Option<VersionedSettings>) {
        let Some(server) = self.links.get(&link).map(|it| it.member.server) else { return };
        let is_member = self.ledger.membership(server) != Membership::Forbidden;
        let held = held.filter(|it| is_member && it.cluster == self.cluster());
        if let Some(held) = held.filter(|it| it.validate().is_ok()) {
            self.reconcile_settings(server, held);
        }
        self.settings_state.subscribers.insert(link, server);
        if let Some(current) = self.cluster_settings() {
            self.send(link, ToServer::Settings(Box::new(current.clone())));
        }
    }

    /// Keeps the higher of two versions, and the revoked certificates of both.
    fn reconcile_settings(&mut self, server: ServerId, held: VersionedSettings) {
        let Some(current) = self.cluster_settings().cloned() else { return };
        let cause = SettingsCause::Server(server);
        if held.version > current.version && !planted(Mutant::SettingsNotRecovered) {
            let mut next = held;
            if next.revocations.merge(&current.revocations) {
                next.version = next.version.saturating_add(1);
            }
            // The baseline is as outdated as the version was, so the file holds no edit.
            self.store_settings(next);
            self.announce_settings(&current, cause);
            return self.note_ignored_file();
        }
        // Equal versions differ only if this state was rolled back while the server was away.
        let is_fork = held.version == current.version && held != current;
        let mut next = current;
        if next.revocations.merge(&held.revocations) || is_fork {
            self.advance_settings(next, cause);
        }
    }

    /// Whether a server may still report a newer version.
    fn awaits_settings(&self, now: Time) -> bool {
        let reported: BTreeSet<_> = self.settings_state.subscribers.values().collect();
        let live: Vec<_> = self.ledger.servers().filter(|row| !row.dead).collect();
        let mut missing = live.iter().filter(|row| !reported.contains(&row.entry.id));
        (live.is_empty() && now < self.settled_at())
            || missing.any(|row| {
                // A server that is heard and reports nothing runs an older version.
                let is_heard = self.is_heard(row.entry.member());
                now < self.settled_at() + if is_heard { Span::ZERO } else { SURVIVOR_WAIT }
            })
    }

    /// Confirms the version if that is due, and then applies the file's edit.
    pub(super) fn tend_settings(&mut self, now: Time) {
        let Some(version) = self.cluster_settings().map(|it| it.version) else { return };
        if !self.settings_state.is_confirmed {
            if self.awaits_settings(now) {
                return;
            }
            self.settings_state.is_confirmed = true;
            if let Some(provisional) = self.cluster_settings().filter(|_| version == 0) {
                self.advance_settings(provisional.clone(), SettingsCause::File);
            }
        }
        let Some(edited) = self.edited_settings() else { return };
        self.settings_state.is_edited = false;
        if let Err(error) = edited.validate() {
            self.reject_file(error.to_string());
            return self.use_settings();
        }
        let Some(current) = self.cluster_settings().cloned() else { return };
        let is_changed = current != edited;
        // The edit is consumed in the same transaction that applies it.
        self.store_settings(current);
        if is_changed {
            self.advance_settings(edited, SettingsCause::File);
        }
    }

    /// The settings with the file's pending edit, if it may have one.
    fn edited_settings(&self) -> Option<VersionedSettings> {
        let file = self.settings_state.file.as_ref().filter(|_| self.settings_state.is_edited)?;
        let row = self.ledger.settings()?;
        let merged = row.current.settings.with_edit(row.baseline_settings()?, &file.settings);
        Some(row.current.with_settings(merged))
    }

    pub(super) fn on_settings_request(
        &mut self,
        now: Time,
        request: SettingsRequest,
    ) -> ClusterAnswer {
        self.tend_settings(now);
        let is_ready = self.settings_state.is_confirmed;
        let Some(current) = self.cluster_settings().filter(|_| is_ready).cloned() else {
            return ClusterAnswer::Refused(ClusterRefusal::Busy);
        };
        let change = match request {
            SettingsRequest::Show => Ok((current.clone(), SettingsCause::Apply)),
            SettingsRequest::Apply { expected, settings } => {
                let next = current.with_settings(settings.normalized());
                if next != current && expected != current.version {
                    Err(SettingsError::Conflict { version: current.version })
                } else {
                    Ok((next, SettingsCause::Apply))
                }
            }
            SettingsRequest::Revoke { id, details } => {
                let wall_clock = (self.settings.wall_ahead_ms + now.0 / 1_000_000) / 1_000;
                let next = with_revoked(&current, id, details, wall_clock.cast_signed());
                next.map(|next| (next, SettingsCause::Revoke))
            }
        };
        match change.and_then(|(next, cause)| next.validate().map(|()| (next, cause))) {
            Err(error) => return ClusterAnswer::Refused(ClusterRefusal::Settings(error)),
            Ok((next, cause)) if next != current => self.advance_settings(next, cause),
            Ok(_) => {}
        }
        self.settings_report()
    }

    pub(super) fn settings_report(&self) -> ClusterAnswer {
        let current = self.cluster_settings().cloned().unwrap_or_default();
        let subscribed: BTreeSet<_> = self.settings_state.subscribers.values().collect();
        let live = self.ledger.servers().filter(|row| !row.dead).map(|row| row.entry.id);
        ClusterAnswer::Settings(Box::new(SettingsReport {
            unsubscribed: live.filter(|id| !subscribed.contains(id)).collect(),
            current,
            status: self.settings_status(),
        }))
    }

    /// None while the version may still turn out to be outdated.
    pub(super) fn confirmed_settings_status(&self, now: Time) -> Option<SettingsStatus> {
        let is_known = self.settings_state.is_confirmed || !self.awaits_settings(now);
        self.cluster_settings().filter(|_| is_known).map(|_| self.settings_status())
    }

    pub(super) fn settings_status(&self) -> SettingsStatus {
        SettingsStatus {
            version: self.cluster_settings().map_or(0, |it| it.version),
            file_differences: self.settings_state.file_differences as u64,
            file_error: self.settings_state.file_error.clone(),
        }
    }

    /// Makes `next` the next version, and keeps the baseline.
    fn advance_settings(&mut self, mut next: VersionedSettings, cause: SettingsCause) {
        let Some(row) = self.ledger.settings().cloned() else { return };
        next.version = row.current.version.saturating_add(1);
        let baseline = row.baseline.as_ref().map(|it| it.origin).zip(row.baseline_settings());
        self.put_settings_row(SettingsRow::new(next, baseline));
        self.announce_settings(&row.current, cause);
    }

    /// Stores `current`, with the file as the baseline.
    fn store_settings(&mut self, current: VersionedSettings) {
        let file = self.settings_state.file.as_ref();
        self.put_settings_row(SettingsRow::new(current, file.map(|it| (it.origin, &it.settings))));
        self.settings_state.is_edited = false;
    }

    /// Replaces the row, and adds what it replaces to the history.
    fn put_settings_row(&mut self, mut row: SettingsRow) {
        if let Some(old) = self.ledger.settings() {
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
        self.ledger.put_settings(row);
    }

    /// Logs the change from `before`, and puts it into effect.
    fn announce_settings(&mut self, before: &VersionedSettings, cause: SettingsCause) {
        let Some(current) = self.cluster_settings() else { return };
        let Difference { removed, mut added } = before.settings.difference(&current.settings);
        for (id, details) in &current.revocations.certificates {
            if !before.revocations.certificates.contains_key(id) {
                let holder = details.holder.as_deref().unwrap_or("unknown holder");
                added.push(format!("revoked certificate {id} ({})", holder.escape_debug()));
            }
        }
        let (version, changes) = (current.version, Difference { removed, added });
        self.note(MetaNote::SettingsChanged { version, cause, changes });
        self.publish_settings();
        self.use_settings();
    }

    /// Sends the settings to the driver and to the servers, once they are durable.
    fn publish_settings(&mut self) {
        let Some(current) = self.cluster_settings().cloned().map(Box::new) else { return };
        for link in self.settings_state.subscribers.keys().copied().collect::<Vec<_>>() {
            self.send(link, ToServer::Settings(current.clone()));
        }
        self.outbox.push(MetaEffect::SettingsChanged { settings: current });
    }

    /// Derives the server list, the zones and `[elastic]` from the settings.
    pub(super) fn use_settings(&mut self) {
        let Some(settings) = self.cluster_settings().map(|it| &it.settings) else { return };
        let mut servers: BTreeSet<ServerId> = settings.servers.keys().copied().collect();
        // A server that a pending edit lists again would exit if it were refused now.
        servers.extend(self.edited_settings().iter().flat_map(|it| it.settings.servers.keys()));
        let file = self.settings_state.file.as_ref();
        let spawns = |server| match file {
            Some(file) => file.spawn.contains(&server),
            None => self.in_file.contains(&(server, true)),
        };
        let listed = servers.into_iter().map(|server| (server, spawns(server))).collect();
        let differences = file.map_or(0, |it| settings.difference(&it.settings).len());
        (self.settings.zones, self.settings.elastic) = (settings.zones(), settings.elastic);
        self.settings_state.file_differences = differences;
        self.in_file = listed;
        self.list_servers();
        self.rest = None;
        self.agenda.add_all();
    }
}

/// `current` with one more revoked certificate. Expired certificates make room for it.
fn with_revoked(
    current: &VersionedSettings,
    id: CertificateId,
    mut details: RevokedCertificate,
    wall_clock: i64,
) -> Result<VersionedSettings, SettingsError> {
    let mut next = current.clone();
    let is_full = |it: &Revocations| {
        it.certificates.len() >= Revocations::CERTIFICATES_MAX && !it.certificates.contains_key(&id)
    };
    if is_full(&next.revocations) {
        next.revocations.forget_expired(wall_clock);
    }
    if is_full(&next.revocations) {
        return Err(SettingsError::TooManyRevocations);
    }
    details.holder.take_if(|it| it.len() > Revocations::HOLDER_BYTES_MAX);
    next.revocations.revoke(id, details);
    Ok(next)
}
