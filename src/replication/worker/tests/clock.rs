//! Goal: all workers of a restarted server use the metaserver's TTL clock instead of their own wall
//! clock (rule 30).
//! Method: one worker whose wall clock is two hours off. The test acts as the metaserver.

use tandem_protocol::types::Expiry;

use super::recovered::RECOVERED;
use super::*;

const WALL: u64 = 1_795_000_000_000;
const TWO_HOURS: u64 = 7_200_000;

fn true_time(harness: &WorkerHarness) -> Expiry {
    Expiry(WALL + harness.now.0 / 1_000_000)
}

fn relay(harness: &mut WorkerHarness, now: Expiry, origin: u64, source: u64) {
    let (origin, source) = (Incarnation(origin), Incarnation(source));
    harness.order(ToServer::Clock { now, origin, source });
}

/// The last reading that the worker sent to the metaserver.
fn reported(harness: &WorkerHarness) -> Option<(Expiry, Incarnation)> {
    harness.effects.iter().rev().find_map(|effect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::Clock { now, origin } } => Some((*now, *origin)),
        _ => None,
    })
}

/// The sequence number of the last idle heartbeat.
fn last_idle_heartbeat(harness: &WorkerHarness) -> Option<u64> {
    harness.effects.iter().rev().find_map(|effect| match effect {
        WorkerEffect::SendMetaDatagram { message: ToMeta::Idle { sequence, .. } } => {
            Some(*sequence)
        }
        _ => None,
    })
}

/// Worker 0 of a process that is sent the clock of incarnation 2, and then registered.
fn restarted(ahead_ms: u64) -> WorkerHarness {
    let mut harness = unregistered();
    harness.input(WorkerInput::WallClock { ahead_ms });
    harness.input(WorkerInput::MetaUp);
    assert_eq!(reported(&harness), None, "an unregistered process has no origin to report");
    let now = true_time(&harness);
    relay(&mut harness, now, 2, 3);
    let view = View::unborn(ClusterId([1; 16]), 1);
    let registered = ToServer::Registered { member: RECOVERED, cluster: view.cluster, view };
    harness.order(registered);
    harness
}

#[test]
fn all_workers_of_a_restarted_server_ignore_a_fast_or_slow_wall_clock() {
    for ahead_ms in [WALL + TWO_HOURS, WALL - TWO_HOURS] {
        let first = restarted(ahead_ms);
        assert_eq!(reported(&first), Some((true_time(&first), Incarnation(2))));
        let clock = first.effects.iter().find_map(|effect| match effect {
            WorkerEffect::Registered { clock, .. } => *clock,
            _ => None,
        });
        let mut second = WorkerHarness::new(ServerLimits::default());
        second.input(WorkerInput::InheritClock(clock.expect("worker 0 passes its clock on")));
        second.input(WorkerInput::WallClock { ahead_ms });
        second.input(WorkerInput::MetaUp);
        assert_eq!(reported(&second), reported(&first));
    }
}

#[test]
fn a_reading_of_a_younger_origin_or_source_is_ignored() {
    for (origin, source) in [(10, 10), (2, 10)] {
        let mut harness = restarted(WALL);
        relay(&mut harness, Expiry(WALL + TWO_HOURS), origin, source);
        harness.input(WorkerInput::MetaUp);
        assert_eq!(reported(&harness), Some((true_time(&harness), Incarnation(2))));
    }
}

#[test]
fn an_idle_worker_exchanges_readings_and_stays_idle() {
    let mut harness = restarted(WALL);
    harness.input(WorkerInput::MayIdle { after: Span::ZERO });
    for _ in 0..3 {
        harness.now += Span::from_millis(60_000);
        harness.input(WorkerInput::Tick);
        let sequence = last_idle_heartbeat(&harness).expect("the worker proposes to be idle");
        harness.order(ToServer::HeartbeatEcho { sequence });
        let now = true_time(&harness);
        assert_eq!(reported(&harness), Some((now, Incarnation(2))));
        relay(&mut harness, now, 2, 3);
        assert!(harness.worker.is_idle());
    }
}
