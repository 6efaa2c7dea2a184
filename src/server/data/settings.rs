//! A server's side of the cluster settings (rule 34): it stores them, reports them to each
//! metaserver, and enforces them in all workers.

use std::collections::BTreeSet;
use std::sync::Arc;

use tandem_disk::features::StorageFeature;
use tandem_protocol::encoding::describe;
use tandem_protocol::message::ToServer;
use tandem_protocol::settings::{CacheRules, NamespaceDirectory, SettingsCache, VersionedSettings};
use tandem_protocol::types::{ClusterId, WorkerId};
use tandem_replication::effect::WorkerInput;

use super::WorkerReport;
use super::access::AccessControl;
use super::context::ServerContext;
use super::thread::WorkerDriver;
use crate::mutex::lock;
use crate::process::StateDir;

/// Enforces the stored settings from the start. The metaserver replaces a damaged copy.
pub fn load(context: &ServerContext, state: &StateDir) {
    let stored = state.settings().unwrap_or_else(|_| {
        tracing::warn!("cannot read the cached cluster settings; using the metaserver's settings");
        None
    });
    let stored = stored.and_then(|encoded| {
        let decoded = postcard::from_bytes::<VersionedSettings>(&encoded).inspect_err(|error| {
            let error = describe(error);
            tracing::warn!(
                "cannot decode the cached cluster settings: {error}; using the metaserver's \
                 settings"
            );
        });
        decoded.ok()
    });
    let stored = stored.filter(|it| Some(it.cluster) == context.registration.cluster);
    stored.iter().for_each(|it| enforce(context, it));
    *lock(&context.settings) = SettingsCache::new(stored);
}

/// Stores the settings durably. After a failure, the next control link causes a retry.
pub fn store(state: &StateDir, current: &VersionedSettings) {
    let encoded = postcard::to_vec(current).expect("settings always encode, into memory");
    if state.settings().is_ok_and(|it| it.as_ref() == Some(&encoded)) {
        return;
    }
    match state.store_settings(&encoded) {
        Ok(()) => tracing::info!(version = current.version, "cluster settings stored"),
        Err(error) => tracing::warn!(
            "the cluster settings are in effect, but this server cannot save its copy: {error}; \
             retrying when it next connects to the metaserver"
        ),
    }
}

/// Worker 0 reports the stored settings: on a new control link, and to confirm a higher format.
pub fn report(driver: &WorkerDriver) {
    driver.with(|_, runtime| {
        if runtime.worker() == WorkerId(0) {
            let message = lock(&runtime.context().settings).report();
            runtime.send_meta(&message, false);
        }
    });
}

/// Enforces and stores the metaserver's settings, unless they are older than this server's.
pub fn receive(driver: &WorkerDriver, offered: Box<VersionedSettings>) {
    let is_new_format = driver.with(|_, runtime| {
        let context = runtime.context();
        let registered = Some(runtime.view.cluster).filter(|it| *it != ClusterId::default());
        let is_new_format =
            lock(&context.settings).get().is_none_or(|it| it.format < offered.format);
        if !lock(&context.settings).accept(registered.or(context.registration.cluster), &offered) {
            return false;
        }
        enforce(context, &offered);
        let is_final = offered.version > 0;
        if is_final {
            runtime.report(WorkerReport::Settings(offered));
        }
        is_final && is_new_format
    });
    // At a metaserver of version 0.2.0, `admin finalize-format` waits for this report.
    if is_new_format {
        report(driver);
    }
}

/// Passes `[[keys]]`, the caches, and the deleted and the exhausted namespaces to a worker's state
/// machine, now and after every change.
pub async fn follow_key_rules(driver: WorkerDriver, access: Arc<AccessControl>) {
    let mut rules = access.subscribe();
    rules.mark_changed();
    let mut caches = CacheRules::default();
    let (mut deleted_count, mut exhausted) = (0, BTreeSet::new());
    while rules.changed().await.is_ok() {
        let current = rules.borrow_and_update().clone();
        if caches != current.caches {
            caches = current.caches.clone();
            driver.submit(WorkerInput::Caches(caches.clone()));
        }
        let deleted = &current.namespaces.namespaces().deleted;
        if std::mem::replace(&mut deleted_count, deleted.len()) != deleted.len() {
            driver.submit(WorkerInput::DeletedNamespaces(deleted.keys().copied().collect()));
        }
        if std::mem::replace(&mut exhausted, current.exhausted_namespaces()) != exhausted {
            driver.submit(WorkerInput::ExhaustedNamespaces(exhausted.clone()));
        }
        if driver.with(|machine, _| *machine.key_rules() != current.keys) {
            driver.submit(WorkerInput::FromMeta(ToServer::Keys(current.keys.clone())));
        }
    }
}

fn enforce(context: &ServerContext, current: &VersionedSettings) {
    context.credentials.set_revocations(&current.revocations);
    context.access.set_caches(&current.cache_rules());
    if !current.namespaces.is_unused() {
        StorageFeature::Namespaces.note();
        context.access.set_namespaces(NamespaceDirectory::new(current));
    }
    context.access.set(current.settings.access.clone(), current.settings.key_rules());
}
