//! Goal: short idle periods delay neither heartbeats nor occasional follower reads (rule 27).
//! Method: one worker without roles. The test acts as a metaserver that echoes every heartbeat.

use super::*;

const IDLE_AFTER: Span = Span::from_millis(5_000);

fn worker_that_may_idle() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::WallClock { ahead_ms: 0 });
    harness.input(WorkerInput::MetaUp);
    harness.input(WorkerInput::MayIdle { after: IDLE_AFTER });
    harness
}

/// Runs the worker for so many milliseconds, and returns the times of its heartbeats.
fn run(harness: &mut WorkerHarness, milliseconds: u64) -> Vec<Time> {
    let mut heartbeats = Vec::new();
    for _ in 0..milliseconds {
        harness.pass(1);
        for effect in std::mem::take(&mut harness.effects) {
            if let WorkerEffect::SendMetaDatagram {
                message: ToMeta::Heartbeat { sequence, .. } | ToMeta::Idle { sequence, .. },
            } = effect
            {
                heartbeats.push(harness.now);
                harness.order(ToServer::HeartbeatEcho { sequence });
            }
        }
    }
    heartbeats
}

#[test]
fn no_heartbeat_is_late_after_a_short_idle_period() {
    let mut harness = worker_that_may_idle();
    let heartbeats = run(&mut harness, 3_500);
    assert!(harness.worker.is_idle());
    let longest_gap = heartbeats.windows(2).map(|it| it[1].since(it[0])).max();
    assert_eq!(longest_gap, Some(Timing::default().heartbeat));
}

#[test]
fn a_read_index_request_keeps_a_worker_active_for_the_whole_of_idle_after() {
    let mut harness = worker_that_may_idle();
    run(&mut harness, 500);
    assert!(harness.worker.is_idle());
    harness.accept(2, 20);
    let sets = vec![(SET, Epoch(1))];
    harness.peer(20, PeerMessage::ReadIndexRequest { asked: harness.now, sets });
    for _ in 1..IDLE_AFTER.as_millis() {
        run(&mut harness, 1);
        assert!(!harness.worker.is_idle());
    }
    run(&mut harness, 100);
    assert!(harness.worker.is_idle());
}
