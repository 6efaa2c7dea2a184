//! Goal: namespaces spread over key sets and servers, and a deleted one never returns (rule 84).
//! Method: an administrator's requests, and a server that reports settings from before them.

use std::collections::BTreeSet;

use tandem_protocol::keyspace::NamespaceId;
use tandem_protocol::message::SettingsRequest;
use tandem_protocol::settings::{Namespace, NamespaceChange, PasswordHash};

use super::format::{created, current};
use super::*;

fn change(cluster: &mut MetaHarness, change: NamespaceChange) {
    let answer = cluster.ask(ClusterRequest::Settings(SettingsRequest::Namespace(change)));
    assert!(matches!(answer, ClusterAnswer::Settings(_)), "{answer:?}");
}

fn with_namespaces(count: u8) -> MetaHarness {
    let mut cluster = created(settings(3, 6, 2));
    for number in 1..=count {
        let (name, passwords) = (format!("app{number}"), vec![PasswordHash([number; 32])]);
        let namespace = Namespace {
            name,
            revision: 0,
            options: Default::default(),
            passwords,
            declared_password: None,
        };
        let id = NamespaceId([number; 6]);
        change(&mut cluster, NamespaceChange::Create { id, is_sharded: false, namespace });
    }
    cluster
}

#[test]
fn the_first_namespaces_get_different_primaries() {
    let cluster = with_namespaces(3);
    let view = cluster.meta.view();
    let sets = current(&cluster).namespaces.live.into_keys().filter_map(|it| it.key_set());
    let primaries =
        sets.filter_map(|set| Some(view.sets[usize::from(set.0)].configuration.as_ref()?.primary));
    assert_eq!(BTreeSet::from_iter(primaries).len(), 3);
}

#[test]
fn a_server_that_was_down_does_not_bring_a_deleted_namespace_back() {
    // The last two versions are those of a fork.
    for ahead in [0, 1, 2] {
        let mut cluster = with_namespaces(1);
        let mut held = current(&cluster);
        let prefix = *held.namespaces.live.keys().next().expect("it was created");
        change(&mut cluster, NamespaceChange::Delete { prefix });
        held.version += ahead;
        cluster.send(1, ToMeta::Settings(Some(Box::new(held))));
        let merged = current(&cluster).namespaces;
        assert!(merged.live.is_empty() && merged.deleted.contains_key(&prefix), "{ahead}");
    }
}
