//! Goal: a watcher delivers each event exactly once, also if it is resumed after any event, and it
//! restarts instead of resuming from a position that does not fit.
//! Method: a model of a cluster that answers queries from a list of all changes.

use tandem_protocol::message::Rejection;
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, Op, Record, Revision, Value};

use super::*;

const CLUSTER: ClusterId = ClusterId([1; 16]);
const SETS: u16 = 3;

#[derive(Default)]
struct Cluster {
    /// All changes, with their key sets.
    log: Vec<(KeySet, ChangeEvent)>,
    /// Changes up to this op are evicted in every key set.
    evicted: Op,
    /// The ops of key set 0 after which a large transaction continues.
    continued: Vec<Op>,
}

impl Cluster {
    fn last(&self, set: KeySet) -> Position {
        let op = self.log.iter().rfind(|it| it.0 == set).map(|it| it.1.revision.op);
        Position { op: op.unwrap_or_default(), ..Position::default() }
    }

    /// Commits the keys in one transaction. They have to be in one key set.
    fn commit(&mut self, keys: &[Key]) {
        let set = Partitioner::from(SETS).key_set(&keys[0]);
        let revision = Revision { op: self.last(set).op.next(), ..Revision::default() };
        for key in keys.iter().cloned() {
            let value = Some(Value::from("v"));
            self.log.push((
                set,
                ChangeEvent {
                    key,
                    value,
                    revision,
                    age_ms: 0,
                    ttl_ms: None,
                    lease: None,
                    kind: ValueKind::String,
                },
            ));
        }
    }

    /// None while the query would wait.
    fn answer(&self, operation: &Command) -> Option<Reply> {
        let Command::Watch { set, prefix, after, .. } = operation else { panic!("a watch") };
        let position = self.last(*set);
        let Some(from) = after else {
            return Some(Reply::events(position, Vec::new()));
        };
        if from.op < self.evicted {
            return Some(Reply::Rejected { position, reason: Rejection::ChangesForgotten });
        }
        let own = self.log.iter().filter(|it| it.0 == *set).map(|it| it.1.clone());
        let newer = own.filter(|it| it.revision.op > from.op && it.key.starts_with(prefix));
        let events: Vec<_> = newer.collect();
        let continued = if *set == KeySet(0) { self.continued.clone() } else { Vec::new() };
        (!events.is_empty()).then_some(Reply::Events { position, events, continued })
    }

    /// The first key after `after`, with its newest revision.
    fn scan(&self, prefix: &Key, after: Option<&Key>) -> Option<ScannedKey> {
        let all = self.log.iter().rev().map(|it| &it.1);
        let later = all.filter(|it| it.key.starts_with(prefix) && Some(&it.key) > after);
        let first = later.min_by_key(|it| &it.key)?;
        Some(
            Record { key: first.key.clone(), value: Value::from("v"), revision: first.revision }
                .into(),
        )
    }

    /// The watcher's next event, as text; none if it has to wait.
    fn next(&self, watcher: &mut Watcher) -> Option<String> {
        watcher.attach(CLUSTER, Partitioner::from(SETS));
        loop {
            match watcher.next_event() {
                Some(WatcherEvent::Changed { change, .. }) => {
                    return Some(format!("put {:?}", change.key));
                }
                Some(WatcherEvent::Present(record)) => {
                    return Some(format!("present {:?}", record.key));
                }
                Some(WatcherEvent::Restarted(reason)) => return Some(format!("{reason:?}")),
                None => {}
            }
            if let Some(listing) = watcher.listing() {
                watcher.on_listed(self.scan(watcher.scope().prefix(), listing.after.as_ref()));
                continue;
            }
            let queries: Vec<_> = std::iter::from_fn(|| watcher.next_query(Time(0))).collect();
            let mut is_answered = false;
            for WatchQuery { id, command: operation } in queries {
                let Some(answer) = self.answer(&operation) else {
                    watcher.on_failure(id);
                    continue;
                };
                watcher.on_reply(Time(0), id, answer).expect("the answer fits");
                is_answered = true;
            }
            if !is_answered {
                return None;
            }
        }
    }

    fn all(&self, watcher: &mut Watcher) -> Vec<String> {
        std::iter::from_fn(|| self.next(watcher)).collect()
    }
}

fn prefix(prefix: &'static str) -> WatchScope {
    WatchScope::Prefix(prefix.into())
}

/// Three keys of one key set, in descending order.
fn together(name: &str) -> Vec<Key> {
    let keys = (0..100).rev().map(|number| Key::from(format!("{name}{number:02}")));
    keys.filter(|key| Partitioner::from(SETS).key_set(key) == KeySet(0)).take(3).collect()
}

fn position_of(cluster: &Cluster, scope: WatchScope) -> WatchPosition {
    let mut watcher = Watcher::new(scope, WatchStart::Now);
    assert_eq!(cluster.next(&mut watcher), None);
    watcher.position().clone()
}

#[test]
fn a_watch_resumes_after_any_event() {
    let mut cluster = Cluster::default();
    (0..5).for_each(|number| cluster.commit(&[format!("a/{number}").into()]));
    let mut watcher = Watcher::new(prefix("a/"), WatchStart::State);
    let first = cluster.next(&mut watcher);
    assert_eq!(first.as_deref(), Some(r#"present b"a/0""#));
    // One key that was listed changes, and one that was not.
    for keys in [vec!["a/0".into()], vec!["a/3".into()], together("a/t"), together("a/u")] {
        cluster.commit(&keys);
    }
    let mut expected = cluster.all(&mut watcher.clone());
    assert_eq!(expected.iter().filter(|it| it.starts_with("present")).count(), 3);
    assert_eq!(expected.len(), 3 + 2 + 6);
    let mut resumed = Vec::new();
    loop {
        watcher = Watcher::new(prefix("a/"), WatchStart::Resume(watcher.position().clone()));
        let Some(event) = cluster.next(&mut watcher) else { break };
        resumed.push(event);
    }
    resumed.sort();
    expected.sort();
    assert_eq!(resumed, expected);
}

#[test]
fn the_end_of_a_transaction_is_known() {
    let mut cluster = Cluster::default();
    let start = WatchStart::Resume(position_of(&cluster, prefix("")));
    cluster.commit(&together("t"));
    cluster.commit(&together("u"));
    let mut watcher = Watcher::new(prefix(""), start);
    let open =
        std::iter::from_fn(|| cluster.next(&mut watcher).map(|_| watcher.is_in_transaction()));
    assert_eq!(open.collect::<Vec<_>>(), [true, true, false, true, true, false]);
}

/// A watch of all keys that has delivered the first part of a large transaction, and has received a
/// change of another key set.
fn within_large_transaction(cluster: &mut Cluster) -> Watcher {
    let mut watcher =
        Watcher::new(prefix(""), WatchStart::Resume(position_of(cluster, prefix(""))));
    let mut others = (0..).map(|number| Key::from(format!("other{number}")));
    cluster.commit(&together("t")[2..]);
    cluster.continued.push(Op(1));
    cluster.commit(&Vec::from_iter(
        others.find(|key| Partitioner::from(SETS).key_set(key) != KeySet(0)),
    ));
    assert_eq!(cluster.all(&mut watcher).len(), 1, "the other key set must wait");
    assert!(watcher.is_in_transaction());
    watcher
}

#[test]
fn the_parts_of_a_large_transaction_are_delivered_together() {
    let mut cluster = Cluster::default();
    let mut watcher = within_large_transaction(&mut cluster);
    cluster.commit(&together("t")[..2]);
    cluster.commit(&together("u")[..1]);
    let events = std::iter::from_fn(|| {
        let event = cluster.next(&mut watcher)?;
        Some((event.chars().nth(r#"put b""#.len())?, watcher.is_in_transaction()))
    });
    assert_eq!(Vec::from_iter(events), [('t', true), ('t', false), ('o', false), ('u', false)]);
}

#[test]
fn a_resumed_watch_finishes_its_large_transaction_first() {
    let mut cluster = Cluster::default();
    let start = WatchStart::Resume(within_large_transaction(&mut cluster).position().clone());
    let mut narrower = Watcher::new(prefix("other"), start.clone());
    assert_eq!(cluster.all(&mut narrower).len(), 1, "the transaction has none of its keys");

    let mut watcher = Watcher::new(prefix(""), start);
    assert_eq!(cluster.next(&mut watcher), None, "the other key set must wait");
    assert!(watcher.is_in_transaction());
    cluster.commit(&together("t")[..2]);
    let events = cluster.all(&mut watcher);
    assert!(events.len() == 3 && events[2].contains("other"), "{events:?}");
    assert!(!watcher.is_in_transaction() && watcher.position().partial.is_empty());
}

#[test]
fn a_restart_ends_a_large_transaction() {
    let mut cluster = Cluster::default();
    let mut watcher = within_large_transaction(&mut cluster);
    cluster.evicted = Op(2);
    assert_eq!(cluster.next(&mut watcher).as_deref(), Some("HistoryLost"));
    assert!(!watcher.is_in_transaction());
}

#[test]
fn a_position_is_valid_only_for_its_cluster_and_scope() {
    let mut cluster = Cluster::default();
    let key = || WatchScope::Key("a/1".into());
    let [of_key, of_a, of_b] =
        [key(), prefix("a/"), prefix("b/")].map(|it| position_of(&cluster, it));
    let source = Some(WatchIdentity { cluster: ClusterId([2; 16]), scope: prefix("") });
    let foreign = WatchPosition { source, ..of_a.clone() };
    let format_1 = |it: &WatchPosition| WatchPosition::of_key_sets(it.sets.clone());
    cluster.commit(&["a/1".into()]);
    cluster.commit(&["a/10".into()]);
    let put = r#"put b"a/1""#;
    let present = r#"present b"a/1""#;
    for (scope, position, expected) in [
        (key(), of_a.clone(), vec![put]),
        (key(), format_1(&of_key), vec![put]),
        (key(), format_1(&of_a), vec![put]),
        (key(), of_b, vec!["OtherScope", present]),
        (key(), foreign, vec!["OtherCluster", present]),
        (prefix("a/1"), of_key.clone(), vec!["OtherScope", present, r#"present b"a/10""#]),
        (prefix("a/1"), format_1(&of_key), vec!["OtherScope", present, r#"present b"a/10""#]),
    ] {
        let events = cluster.all(&mut Watcher::new(scope, WatchStart::Resume(position.clone())));
        assert_eq!(events, expected, "{position:?}");
    }
}

#[test]
fn a_watch_restarts_if_its_changes_were_evicted() {
    let mut cluster = Cluster::default();
    let scope = WatchScope::Key("a".into());
    let start = WatchStart::Resume(position_of(&cluster, scope.clone()));
    cluster.commit(&["a".into()]);
    cluster.evicted = Op(1);
    let mut watcher = Watcher::new(scope.clone(), start);
    assert_eq!(cluster.next(&mut watcher).as_deref(), Some("HistoryLost"));
    let mut resumed = Watcher::new(scope, WatchStart::Resume(watcher.position().clone()));
    assert_eq!(cluster.all(&mut resumed), [r#"present b"a""#]);
}

#[test]
fn a_malformed_page_is_an_error_and_is_asked_for_again() {
    let (cluster, scope) = (Cluster::default(), WatchScope::Key("a".into()));
    let mut watcher = Watcher::new(scope, WatchStart::Now);
    assert_eq!(cluster.next(&mut watcher), None);
    let query = watcher.next_query(Time(0)).expect("it follows");
    let records =
        vec![Record { key: Key::new(), value: Value::new(), revision: Revision::default() }.into()];
    let answer =
        Reply::Page { position: Position::default(), records, more: false, keys_only: false };
    assert_eq!(watcher.on_reply(Time(0), query.id, answer), Err(MalformedWatchReply));
    assert_eq!(watcher.next_query(Time(0)).map(|it| it.command), Some(query.command));
}

/// The time of a change that is committed at 1 s, after queries with these times of sending and
/// receiving, and these ages in their replies. All in milliseconds.
fn precise_time(queries: &[(u64, u64, u32)]) -> u64 {
    let at = |ms| Time(0) + Span::from_millis(ms);
    let mut cluster = Cluster::default();
    let mut watcher = Watcher::new(WatchScope::Key("a".into()), WatchStart::Now);
    watcher.use_precise_times();
    assert_eq!(cluster.next(&mut watcher), None);
    cluster.commit(&["a".into()]);
    for &(sent, received, age_ms) in queries {
        assert_eq!(watcher.next_event(), None);
        cluster.log[0].1.age_ms = age_ms;
        let WatchQuery { id, command: operation } = watcher.next_query(at(sent)).expect("a query");
        let answer = cluster.answer(&operation).expect("there is a change");
        watcher.on_reply(at(received), id, answer).expect("the answer fits");
    }
    let Some(WatcherEvent::Changed { change, served_at, served_within, .. }) = watcher.next_event()
    else {
        panic!("a change")
    };
    let served = at(1_000 + u64::from(change.age_ms));
    assert!((served_within.start..=served_within.end).contains(&served), "{served_within:?}");
    served_at.since(Time(0)).as_millis() - u64::from(change.age_ms)
}

#[test]
fn a_probe_corrects_the_time_of_a_delayed_page() {
    assert_eq!(precise_time(&[(0, 6_000, 0), (6_000, 6_001, 5_000)]), 1_001);
}

#[test]
fn delayed_answers_to_probes_do_not_make_a_change_late() {
    let late_answers = [(0, 1_300, 0), (1_300, 1_600, 301), (1_600, 1_900, 601)];
    assert_eq!(precise_time(&late_answers), 1_024);
    // Nor do delayed requests make it early.
    let late_requests = [(0, 1_300, 0), (1_300, 2_300, 1_100), (2_300, 2_900, 1_700)];
    assert_eq!(precise_time(&[&late_requests[..], &[(2_900, 2_902, 1_901)]].concat()), 1_001);
}

#[test]
fn no_op_entries_from_an_older_server_are_not_delivered() {
    let mut cluster = Cluster::default();
    let start = WatchStart::Resume(position_of(&cluster, prefix("")));
    cluster.commit(&[Key::new()]);
    cluster.commit(&["a".into()]);
    assert_eq!(cluster.all(&mut Watcher::new(prefix(""), start)), [r#"put b"a""#]);
}
