//! Goal: the log is short and bounded, and never takes planned work for a failure.
//! Method: record the events of failures and of planned work, and read the entries.

use tandem_protocol::records::Recovery;
use tandem_protocol::types::{Epoch, Incarnation, KeySet, Member};

use super::*;

fn member(server: u16) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(1) }
}

fn promoted(set: u16) -> MetaEvent {
    MetaEvent::Promoted { set: KeySet(set), epoch: Epoch(2), primary: member(2 + set % 2) }
}

/// The texts of one category, oldest first.
fn texts(log: &EventLog, category: &str) -> Vec<String> {
    let entries = log.json().into_iter().rev().filter(|it| it["category"] == category);
    entries.map(|it| it["text"].as_str().expect("a string").to_owned()).collect()
}

#[test]
fn a_failure_is_a_few_entries_for_any_number_of_key_sets() {
    let (log, recovery) = (EventLog::default(), RecoveryId(7));
    log.record(&MetaEvent::RecoveryStarted { recovery, failed: member(1) }, 100);
    (0..64).for_each(|set| log.record(&promoted(set), 101));
    log.record(&MetaEvent::RecoveryDone { recovery }, 160);
    let expected = [
        "Server 1 failed; recovery started",
        "64 key sets failed over to a secondary",
        "Recovery from the failure of server 1 completed",
    ];
    assert_eq!(texts(&log, "failure"), expected);
    assert_eq!((log.json().len(), log.failure_time(recovery)), (3, Some(100)));
}

#[test]
fn planned_work_is_no_failure_until_its_server_fails() {
    let log = EventLog::default();
    for server in 1..=3 {
        let (recovery, cause) = (RecoveryId(server.into()), PlannedCause::Stop);
        log.record(&MetaEvent::PlannedStarted { recovery, server: ServerId(server), cause }, 0);
    }
    log.record(&promoted(0), 0);
    log.record(&MetaEvent::RecoveryDone { recovery: RecoveryId(1) }, 0);
    let expected = [
        "Servers 1, 2 and 3 began a graceful stop",
        "Restored the replicas of server 1 after a stop",
    ];
    assert_eq!(texts(&log, "planned"), expected);
    assert_eq!(texts(&log, "failure"), [""; 0]);

    log.record(&MetaEvent::Failed { recovery: RecoveryId(2), member: member(2) }, 0);
    log.record(&MetaEvent::RecoveryDone { recovery: RecoveryId(2) }, 0);
    let expected = ["Server 2 failed", "Recovery from the failure of server 2 completed"];
    assert_eq!(texts(&log, "failure"), expected);
}

#[test]
fn repeats_are_counted_and_the_latest_event_comes_first() {
    let log = EventLog::default();
    log.record(&MetaEvent::Suspected { member: member(1) }, 0);
    log.record(&MetaEvent::SuspicionCleared { member: member(1) }, 1);
    log.record(&MetaEvent::Suspected { member: member(1) }, 2);
    let entries = log.json();
    assert_eq!(entries.len(), 2);
    assert_eq!(entries[0]["text"], "Server 1 missed heartbeats");
    assert_eq!((&entries[0]["repeats"], &entries[0]["time"]), (&json!(2), &json!(2)));
}

#[test]
fn planned_work_does_not_evict_failures() {
    let log = EventLog::default();
    log.record(&MetaEvent::Dead { member: member(1) }, 0);
    (0..500).for_each(|minute| log.record(&MetaEvent::Stopped { member: member(2) }, minute * 60));
    assert_eq!(texts(&log, "planned").len(), ENTRIES_PER_CATEGORY_MAX);
    assert_eq!(texts(&log, "failure"), ["Confirmed the death of server 1"]);
}

#[test]
fn a_new_metaserver_completes_an_inherited_recovery() {
    let recovery = Recovery {
        id: RecoveryId(7),
        failed: member(1),
        primary_of: Vec::new(),
        secondary_of: Vec::new(),
        step: RecoveryStep::CopyPrimary,
        took_ms: [None; 4],
        dropped: 0,
    };
    let log = EventLog::new(&[MetaRecord::Recovery(recovery)], 0);
    log.record(&MetaEvent::RecoveryDone { recovery: RecoveryId(7) }, 1);
    assert_eq!(texts(&log, "failure"), ["Recovery from the failure of server 1 completed"]);
    assert_eq!(log.failure_time(RecoveryId(7)), None);
}

#[test]
fn a_loss_from_before_the_activation_is_listed() {
    let row = tandem_protocol::records::SetRow {
        set: KeySet(4),
        configuration: None,
        state: SetState::Lost,
        target: Vec::new(),
        refused: Vec::new(),
        ex_member: None,
    };
    let expected = "Key set 4 had no current replica when this metaserver became active";
    assert_eq!(texts(&EventLog::new(&[MetaRecord::Set(row)], 100), "failure"), [expected]);
}
