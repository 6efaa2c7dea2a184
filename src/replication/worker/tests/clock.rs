//! Goal: all workers of a restarted server use the metaserver's TTL clock instead of their own wall
//! clock (rule 30).
//! Method: one worker whose wall clock is two hours off. The test acts as the metaserver.

use tandem_protocol::message::Registration;
use tandem_protocol::types::Expiry;

use super::recovered::RECOVERED;
use super::*;
use crate::worker::harness::settings;

const WALL: u64 = 1_795_000_000_000;
const TWO_HOURS: u64 = 7_200_000;

fn true_time(stage: &WorkerHarness) -> Expiry {
    Expiry(WALL + stage.now.0 / 1_000_000)
}

fn relay(stage: &mut WorkerHarness, now: Expiry, origin: u64, source: u64) {
    let (origin, source) = (Incarnation(origin), Incarnation(source));
    stage.input(WorkerInput::FromMeta(ToServer::Clock { now, origin, source }));
}

/// The last reading that the worker sent to the metaserver.
fn reported(stage: &WorkerHarness) -> Option<(Expiry, Incarnation)> {
    stage.effects.iter().rev().find_map(|effect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::Clock { now, origin } } => Some((*now, *origin)),
        _ => None,
    })
}

/// The sequence number of the last idle heartbeat.
fn last_idle_heartbeat(stage: &WorkerHarness) -> Option<u64> {
    stage.effects.iter().rev().find_map(|effect| match effect {
        WorkerEffect::SendMetaDatagram { message: ToMeta::Idle { sequence, .. } } => {
            Some(*sequence)
        }
        _ => None,
    })
}

/// Worker 0 of a process that is sent the clock of incarnation 2, and then registered.
fn restarted(ahead_ms: u64) -> WorkerHarness {
    let start = WorkerStart::Register(Registration {
        server: RECOVERED.server,
        workers: Vec::new(),
        cluster: None,
        highest_epoch: Epoch(0),
        inherits: None,
        process: 1,
    });
    let mut stage =
        WorkerHarness::of(WorkerSettings { start, ..settings(ServerLimits::default(), 1) });
    stage.input(WorkerInput::WallClock { ahead_ms });
    stage.input(WorkerInput::MetaUp);
    assert_eq!(reported(&stage), None, "an unregistered process has no origin to report");
    let now = true_time(&stage);
    relay(&mut stage, now, 2, 3);
    let view = View::unborn(ClusterId([1; 16]), 1);
    let registered = ToServer::Registered { member: RECOVERED, cluster: view.cluster, view };
    stage.input(WorkerInput::FromMeta(registered));
    stage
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
        let mut stage = restarted(WALL);
        relay(&mut stage, Expiry(WALL + TWO_HOURS), origin, source);
        stage.input(WorkerInput::MetaUp);
        assert_eq!(reported(&stage), Some((true_time(&stage), Incarnation(2))));
    }
}

#[test]
fn an_idle_worker_exchanges_readings_and_stays_idle() {
    let mut stage = restarted(WALL);
    stage.input(WorkerInput::MayIdle { after: Span::ZERO });
    for _ in 0..3 {
        stage.now += Span::from_millis(60_000);
        stage.input(WorkerInput::Tick);
        let sequence = last_idle_heartbeat(&stage).expect("the worker proposes to be idle");
        stage.input(WorkerInput::FromMeta(ToServer::HeartbeatEcho { sequence }));
        let now = true_time(&stage);
        assert_eq!(reported(&stage), Some((now, Incarnation(2))));
        relay(&mut stage, now, 2, 3);
        assert!(stage.worker.is_idle());
    }
}
