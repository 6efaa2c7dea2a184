//! Namespaces: their changes, logins, sizes and activity.

use super::*;
use crate::keyspace::{NamespaceId, NamespacePrefix};
use crate::row::FormatVersion;
use crate::settings::{
    ConfigParameters, Namespace, NamespaceChange, NamespaceDeletion, NamespaceError,
    NamespaceOptions, Namespaces, PasswordHash, SettingsError, VersionedSettings,
};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (id, hash, version) = (NamespaceId([1; 6]), PasswordHash([2; 32]), 3);
    let prefix = NamespacePrefix::new(id, Some(KeySet(4)));
    let parameters = ConfigParameters::from([("hz".to_owned(), "1".to_owned())]);
    let options = NamespaceOptions {
        bytes_max: Some(5),
        cache_databases: [6].into(),
        parameters: parameters.clone(),
        ..NamespaceOptions::default()
    };
    let shop = Namespace {
        name: "a".to_owned(),
        revision: 7,
        options: options.clone(),
        passwords: vec![hash],
        declared_password: None,
    };
    let deleted = [(
        NamespacePrefix::new(NamespaceId([8; 6]), None),
        NamespaceDeletion { unix_ms: 9, successor: Some(prefix) },
    )]
    .into();
    let namespaces =
        Namespaces { live: [(prefix, shop.clone())].into(), deleted, had_field_ttls: false };
    let settings = VersionedSettings {
        format: FormatVersion::V3,
        namespaces: namespaces.clone(),
        ..Default::default()
    };
    let password = NamespacePassword::new(b"tandem_a").expect("it has the prefix");
    let size = NamespaceSize {
        bytes: 9,
        cache_bytes: 10,
        removed: RemovedKeys { expired: 1, evicted: 2 },
    };
    let activity = NamespaceActivity {
        connections: 1,
        commands_per_second: 2,
        errors_per_minute: 3,
        slow_commands_per_minute: 4,
    };
    let status = NamespaceStatus { name: "a".to_owned(), key_set: None, options, size, activity };
    let overview = Box::new(Overview { namespaces: vec![status], ..Overview::default() });
    let report = SidecarRequest::Namespaces {
        id: SidecarId(1),
        activity: vec![(prefix, activity)],
        profiles: vec![(prefix, SidecarProfile::default())],
    };
    let reported = Box::new(SidecarAnswer::Namespaces {
        registration: 1,
        profiling: Profiling::Commands,
        sizes: vec![(prefix, size)],
    });
    let refusal =
        ClusterRefusal::Settings(SettingsError::Namespace(NamespaceError::OlderMetaserver(2)));
    let change =
        |it| Message::ClusterRequest(ClusterRequest::Settings(SettingsRequest::Namespace(it)));
    let request = |it| Message::ClusterRequest(ClusterRequest::Namespaces(it));
    let answer = |it| Message::ClusterAnswer(ClusterAnswer::Namespaces(Box::new(it)));
    vec![
        (
            "namespace.create",
            change(NamespaceChange::Create { id, is_sharded: true, namespace: shop.clone() }),
        ),
        ("namespace.update", change(NamespaceChange::Update { prefix, namespace: shop.clone() })),
        ("namespace.delete", change(NamespaceChange::Delete { prefix })),
        ("namespace.delete_copy", change(NamespaceChange::DeleteCopy { original: prefix })),
        ("namespace.replace", change(NamespaceChange::Replace { old: prefix, new: prefix })),
        (
            "namespace.configure",
            change(NamespaceChange::Configure { prefix, parameters: parameters.clone() }),
        ),
        (
            "namespace.config_set",
            request(NamespaceRequest::Configure { prefix, parameters: parameters.clone() }),
        ),
        (
            "namespace_answer.configured",
            answer(NamespaceAnswer::Configured { version, parameters }),
        ),
        (
            "to_server.namespace_excess",
            Message::ToServer(ToServer::NamespaceExcess(vec![(prefix, 1)])),
        ),
        ("namespace.refused", Message::ClusterAnswer(ClusterAnswer::Refused(refusal))),
        ("namespace.log_in", request(NamespaceRequest::LogIn { password, version })),
        ("namespace.list", request(NamespaceRequest::List { known_version: version })),
        (
            "namespace_answer.login",
            answer(NamespaceAnswer::Login { version, hash, found: Some((prefix, shop)) }),
        ),
        ("namespace_answer.list", answer(NamespaceAnswer::List { version, namespaces, hidden: 1 })),
        ("namespace_answer.unchanged", answer(NamespaceAnswer::Unchanged { version })),
        (
            "to_server.settings_with_namespaces",
            Message::ToServer(ToServer::Settings(settings.into())),
        ),
        ("to_meta.field_ttls_stored", Message::ToMeta(ToMeta::FieldTtlsStored)),
        ("namespace.note_field_ttls", change(NamespaceChange::NoteFieldTtls)),
        ("to_server.common_features", Message::ToServer(ToServer::CommonFeatures(1 << 56))),
        (
            "to_server.full_namespaces",
            Message::ToServer(ToServer::FullNamespaces(
                [(prefix, NamespaceFullness::Exhausted)].into(),
            )),
        ),
        (
            "to_meta.namespace_sizes",
            Message::ToMeta(ToMeta::NamespaceSizes(NamespaceReport {
                key_sets: vec![KeySetSizes {
                    set: KeySet(1),
                    epoch: Epoch(2),
                    sizes: vec![(prefix, size)],
                }],
                removed: vec![(prefix, size.removed)],
            })),
        ),
        ("sidecar.namespaces", Message::ClusterRequest(ClusterRequest::Sidecar(report))),
        ("sidecar_answer.namespaces", Message::ClusterAnswer(ClusterAnswer::Sidecar(reported))),
        ("overview.namespaces", Message::ClusterAnswer(ClusterAnswer::Overview(overview))),
    ]
}
