//! Cluster settings in a world (rule 34): a file for each metaserver, a cache on each server, and
//! the operator's changes.

use std::collections::BTreeMap;

use tandem_metaserver::effect::MetaInput;
use tandem_metaserver::rebuild::RebuiltState;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::message::{CertificateId, ClusterRequest, SettingsRequest};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::Scaling;
use tandem_protocol::settings::{
    ClusterSettings, SettingsCache, SettingsFile, SettingsFileOrigin, VersionedSettings,
};
use tandem_protocol::types::ServerId;

use crate::Node;
use crate::invariants::settings_kept::{self, SettingsKept};
use crate::network::{Channel, Payload};
use crate::stats::counts::Count;
use crate::world::World;

/// The number of metaserver machines, each with its own file.
pub const FILES: u8 = 3;

/// A change by the operator. Each listed client has a number that is used once.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SettingsEdit {
    /// Adds a client to the file of a metaserver, which may be a standby or down.
    AddToFile {
        file: u8,
        client: u32,
    },
    /// Removes the first client from such a file.
    RemoveFromFile {
        file: u8,
    },
    /// Adds a client with `admin config apply`.
    Add {
        client: u32,
    },
    /// Removes the first client with `admin config apply`.
    Remove,
    Revoke {
        certificate: u32,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct SettingsWorld {
    files: Vec<SettingsFile>,
    /// The index of the active metaserver's file.
    active: usize,
    caches: BTreeMap<ServerId, SettingsCache>,
    /// None after a rebuild without a server that has a newer version. Rule 34 promises nothing
    /// about the changes between that rebuild and the server's return.
    check: Option<SettingsKept>,
}

impl World {
    /// Gives every metaserver a file. Call it before the first one starts.
    pub fn use_cluster_settings(&mut self) {
        let servers = || self.servers.keys().copied();
        let file = |metaserver: u8| SettingsFile {
            origin: SettingsFileOrigin { metaserver: metaserver.into(), modified_ms: 0 },
            settings: ClusterSettings {
                servers: servers().map(|id| (id, None)).collect(),
                ..ClusterSettings::default()
            },
            spawn: servers().filter(|_| self.settings.spawn).collect(),
        };
        let (files, check) = ((0..FILES).map(file).collect(), Some(SettingsKept::default()));
        let caches = servers().map(|id| (id, SettingsCache::default())).collect();
        self.cluster_settings = Some(SettingsWorld { files, active: 0, caches, check });
    }

    pub(crate) fn read_settings_file(&mut self) {
        let Some(it) = &self.cluster_settings else { return };
        self.deliver_to_meta(MetaInput::SettingsFile(Ok(Box::new(it.files[it.active].clone()))));
    }

    /// The next metaserver process runs on another machine.
    pub(crate) fn switch_settings_file(&mut self) {
        if let Some(it) = &mut self.cluster_settings {
            it.active = (it.active + 1) % it.files.len();
        }
    }

    /// This metaserver is active now. With five of them, some share a file.
    pub(crate) fn select_settings_file(&mut self, id: MetaserverId) {
        if let Some(it) = &mut self.cluster_settings {
            it.active = usize::from(id.0) % it.files.len();
        }
    }

    pub(crate) fn edit_settings(&mut self, edit: SettingsEdit) {
        let name = |client: u32| format!("client/{client}");
        let mut removed = None;
        match edit {
            SettingsEdit::AddToFile { file, client } => {
                self.edit_file(file, |it| it.identities.extend([name(client)]));
            }
            SettingsEdit::RemoveFromFile { file } => {
                self.edit_file(file, |it| removed = it.identities.pop_first());
            }
            SettingsEdit::Add { client } => {
                self.apply_settings(|it| it.identities.extend([name(client)]));
            }
            SettingsEdit::Remove => {
                self.apply_settings(|it| removed = it.identities.pop_first());
            }
            SettingsEdit::Revoke { certificate } => {
                let mut id = CertificateId([0; 32]);
                id.0[..4].copy_from_slice(&certificate.to_be_bytes());
                let request = SettingsRequest::Revoke { id, details: Default::default() };
                self.ask_metaserver(ClusterRequest::Settings(request));
            }
        }
        if let Some((check, removed)) = self.settings_check().zip(removed) {
            check.expect_removal(removed);
        }
    }

    fn edit_file(&mut self, file: u8, edit: impl FnOnce(&mut ClusterSettings)) {
        let Some(it) = &mut self.cluster_settings else { return };
        let index = usize::from(file % FILES);
        edit(&mut it.files[index].settings);
        it.files[index].origin.modified_ms += 1;
        if index == it.active {
            self.read_settings_file();
        }
    }

    /// Like `admin config apply`. Returns the number of the request, which fails if no metaserver
    /// runs.
    fn apply_settings(&mut self, edit: impl FnOnce(&mut ClusterSettings)) -> u64 {
        let current = self.meta.running.as_ref().and_then(|it| it.machine.cluster_settings());
        let VersionedSettings { version, mut settings, .. } = current.cloned().unwrap_or_default();
        edit(&mut settings);
        let request = SettingsRequest::Apply { expected: version, settings: Box::new(settings) };
        self.ask_metaserver(ClusterRequest::Settings(request))
    }

    /// Sets the number of servers in `[elastic]`. Returns the number of the request, if this world
    /// has cluster settings.
    pub fn scale_to(&mut self, servers: Option<u16>) -> Option<u64> {
        self.cluster_settings.as_ref()?;
        let scaling = servers.map(|it| Scaling { min: it, max: it, low: 0, high: u64::MAX });
        Some(self.apply_settings(|it| it.elastic.scaling = scaling))
    }

    fn settings_cache(&mut self, server: ServerId) -> Option<&mut SettingsCache> {
        self.cluster_settings.as_mut()?.caches.get_mut(&server)
    }

    /// The settings that a running server has.
    #[must_use]
    pub fn settings_of(&self, server: ServerId) -> Option<&VersionedSettings> {
        self.alive_at(Node::Server(server))?;
        self.cluster_settings.as_ref()?.caches.get(&server)?.get()
    }

    pub(crate) fn report_settings(&mut self, server: ServerId) {
        self.pass_deleted_namespaces(server);
        let message = self.settings_cache(server).map(|it| it.report());
        if let Some((link, message)) = self.meta_link(server).zip(message) {
            self.send(link, Node::Server(server), Channel::Control, Payload::ToMeta(message));
        }
    }

    pub(crate) fn offer_settings(&mut self, server: ServerId, offered: &VersionedSettings) {
        let cluster = self.servers.get(&server).and_then(|it| it.directory.cluster);
        if let Some(cache) = self.settings_cache(server) {
            cache.accept(cluster, offered);
        }
        self.pass_deleted_namespaces(server);
    }

    pub(crate) fn wipe_settings(&mut self, server: ServerId) {
        self.settings_cache(server).map(std::mem::take);
    }

    pub(super) fn settings_check(&mut self) -> Option<&mut SettingsKept> {
        self.cluster_settings.as_mut()?.check.as_mut()
    }

    pub(crate) fn settings_written(&mut self, written: &VersionedSettings) {
        let Some(check) = self.settings_check() else { return };
        let is_new = written.version > check.version();
        let checked = check.on_written(written);
        self.counts.add(Count::SettingsVersions, is_new.into());
        if let Err(message) = checked {
            self.violate(settings_kept::NAME, message);
        }
    }

    /// A rebuild must recover the newest version among the servers that have reported.
    pub(crate) fn settings_rebuilt(&mut self, rebuilt: &RebuiltState) {
        let Some(it) = &mut self.cluster_settings else { return };
        let recovered = rebuilt.records.iter().find_map(|record| match record {
            MetaRecord::Settings(row) => Some(row.current.version),
            _ => None,
        });
        let recovered = recovered.unwrap_or(0);
        let is_newer = |cache: &SettingsCache| cache.get().is_some_and(|it| it.version > recovered);
        let missed = rebuilt.servers.iter().find(|member| is_newer(&it.caches[&member.server]));
        it.check.take_if(|_| it.caches.values().any(is_newer));
        it.check.iter_mut().for_each(|check| check.truncate(recovered));
        if let Some(member) = missed {
            let message = format!("the rebuild missed the newer settings of {member}");
            self.violate(settings_kept::NAME, message);
        }
    }

    /// Why the metaserver and the servers do not all have the newest settings.
    pub(crate) fn settings_obstacle(&self) -> Option<String> {
        let it = self.cluster_settings.as_ref()?;
        let current = self.meta.running.as_ref().and_then(|it| it.machine.cluster_settings());
        let newest = it.check.as_ref().map_or(0, SettingsKept::version);
        if current.is_none_or(|it| it.version < newest) {
            return Some(format!("the metaserver lacks version {newest} of the settings"));
        }
        let (server, _) = it.caches.iter().find(|(_, cache)| cache.get() != current)?;
        Some(format!("{server} has other settings than the metaserver"))
    }
}
