//! Goal: the number of active servers and the primaries follow a sustained load, and converge; a
//! dry run changes nothing, and predicts the effect of its command.
//! Method: fake servers report a load for each key set every second.

use tandem_protocol::message::ElasticReport;
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::space::Resource;

use super::targets::{assert_even, is_settled, share};
use super::*;

const SETS: u16 = 24;

const SCALING: ElasticSettings = ElasticSettings {
    is_automatic: true,
    scaling: Some(Scaling { min: 3, max: 5, low: 1_000, high: 3_000 }),
    hold: Span::from_millis(5_000),
    is_dry: false,
};

fn born(servers: u16, elastic: ElasticSettings) -> MetaHarness {
    MetaHarness::initialized(MetaOptions { elastic, ..settings(servers, SETS, 2) })
}

/// Advances time while each key set has the load that `requests` returns.
fn serve(cluster: &mut MetaHarness, seconds: u32, requests: impl Fn(u16) -> u64) {
    for _ in 0..seconds {
        for set in 0..SETS {
            let primary = cluster.configuration(set).primary.server.0;
            let load = KeySetLoad { requests: requests(set), bytes: 0 };
            cluster.send(primary, ToMeta::Load(vec![(KeySet(set), load)]));
        }
        cluster.run(Span::from_millis(1_000));
    }
}

pub(super) fn report(cluster: &mut MetaHarness) -> ElasticReport {
    match cluster.ask(ClusterRequest::Elastic(ElasticRequest::Report)) {
        ClusterAnswer::Elastic(report) => report,
        other => panic!("{other:?}"),
    }
}

/// The servers that hold key sets.
fn in_use(cluster: &mut MetaHarness) -> Vec<u16> {
    (1..=6).filter(|&server| share(cluster, server).1 > 0).collect()
}

#[test]
fn active_servers_follow_a_sustained_load() {
    let mut cluster = born(6, SCALING);
    serve(&mut cluster, 3, |_| 1_000);
    serve(&mut cluster, 10, |_| 100);
    assert_eq!(report(&mut cluster).decisions, [], "a short peak changes nothing");
    serve(&mut cluster, 40, |_| 1_000);
    assert_eq!(in_use(&mut cluster), [1, 2, 3, 4, 5]);
    assert_eq!(report(&mut cluster).decisions.len(), 2);
    cluster.restart_meta();
    serve(&mut cluster, 20, |_| 400);
    assert_eq!(in_use(&mut cluster), [1, 2, 3, 4, 5], "between low and high");
    serve(&mut cluster, 40, |_| 100);
    assert_eq!(in_use(&mut cluster), [1, 2, 3]);
    assert_eq!(report(&mut cluster).decisions.len(), 2);
    assert!(is_settled(&mut cluster));
}

#[test]
fn a_spare_replaces_a_dead_server_even_in_dry_run_mode() {
    let mut cluster = born(5, ElasticSettings { is_dry: true, ..SCALING });
    cluster.kill(2);
    cluster.run(Span::from_millis(30_000));
    assert_eq!(in_use(&mut cluster), [1, 3, 4]);
    assert!(is_settled(&mut cluster));
}

#[test]
fn a_spare_that_is_activated_for_space_stays_active() {
    let mut cluster = born(4, SCALING);
    let space =
        |level, used| ToMeta::Space(SpaceUsage { level, of: Resource::Disk, used, capacity: 100 });
    (1..=3).for_each(|server| cluster.send(server, space(SpaceLevel::Soft, 88)));
    cluster.until("a fourth one is used", |it| in_use(it).len() == 4);
    (1..=4).for_each(|server| cluster.send(server, space(SpaceLevel::Ok, 66)));
    cluster.run(Span::from_millis(30_000));
    assert_eq!(report(&mut cluster).spares, [], "without load, but three would be too full");
}

#[test]
fn dry_run_mode_reports_decisions_and_moves_nothing() {
    let mut cluster = born(5, ElasticSettings { is_dry: true, ..SCALING });
    let before = cluster.status().sets;
    serve(&mut cluster, 20, |_| 1_000);
    let told: Vec<_> = report(&mut cluster).decisions.iter().map(|it| it.1.to_string()).collect();
    assert_eq!(
        told,
        ["dry run: server 4 is activated: the load of 8000 per server is above `high`"]
    );
    assert_eq!(cluster.status().sets, before);
}

#[test]
fn hot_key_sets_spread_over_the_servers_and_stay_there() {
    let mut cluster = born(4, ElasticSettings { scaling: None, ..SCALING });
    let led = (0..SETS).filter(|&set| cluster.configuration(set).primary.server == ServerId(1));
    let hot: Vec<u16> = led.take(4).collect();
    let requests = |set| if hot.contains(&set) { 10_000 } else { 10 };
    serve(&mut cluster, 30, requests);
    let loads = report(&mut cluster).loads;
    assert!(loads.iter().all(|it| (10_000..11_000).contains(&it.1)), "{loads:?}");
    let before = cluster.status().sets;
    serve(&mut cluster, 30, requests);
    assert_eq!(cluster.status().sets, before);
}

#[test]
fn with_manual_balance_key_sets_move_by_command_and_as_planned() {
    let mut cluster =
        born(3, ElasticSettings { is_automatic: false, ..ElasticSettings::default() });
    cluster.read_file(cluster.file(&[1, 2, 3, 4]));
    cluster.start(ServerId(4));
    cluster.run(Span::from_millis(5_000));
    let written = cluster.disk.len();
    let mut plan = |command| cluster.ask(ClusterRequest::Elastic(ElasticRequest::Plan(command)));
    let too_many = ClusterAnswer::Refused(ClusterRefusal::TooFewServers { servers: 4 });
    assert_eq!(plan(MoveCommand::SetCopies { copies: 5 }), too_many);
    for (command, count) in [
        (MoveCommand::Drain { server: ServerId(1), drained: true }, 16),
        (MoveCommand::SetCopies { copies: 4 }, 24),
    ] {
        assert!(matches!(plan(command), ClusterAnswer::Plan(moves) if moves.len() == count));
    }
    let ClusterAnswer::Plan(moves) = plan(MoveCommand::Rebalance) else { panic!("it is refused") };
    cluster.run(Span::from_millis(5_000));
    assert_eq!(cluster.disk.len(), written, "nothing has changed");
    until_moved(&mut cluster, "it is done", ClusterRequest::Elastic(ElasticRequest::Rebalance));
    assert_even(&mut cluster, &[1, 2, 3, 4]);
    let planned = moves.iter().filter(|it| it.to.contains(&ServerId(4))).count();
    assert_eq!((planned, share(&mut cluster, 4).1), (12, 12));
}

#[test]
fn a_spare_receives_the_replicas_that_fit_nowhere_else() {
    let mut cluster = born(5, SCALING);
    let space =
        |level, used| ToMeta::Space(SpaceUsage { level, of: Resource::Disk, used, capacity: 100 });
    (1..=3).for_each(|server| cluster.send(server, space(SpaceLevel::Soft, 88)));
    cluster.until("a fourth one is used", |it| in_use(it).len() == 4);
    (1..=4).for_each(|server| cluster.send(server, space(SpaceLevel::Ok, 66)));
    cluster.run(Span::from_millis(10_000));
    cluster.kill(4);
    (1..=3).for_each(|server| cluster.send(server, space(SpaceLevel::High, 93)));
    cluster.run(Span::from_millis(40_000));
    assert_eq!(in_use(&mut cluster), [1, 2, 3, 5]);
}

#[test]
fn a_plan_activates_as_many_spares_as_it_needs() {
    let mut cluster = born(5, SCALING);
    let plan = ElasticRequest::Plan(MoveCommand::SetCopies { copies: 5 });
    let ClusterAnswer::Plan(moves) = cluster.ask(ClusterRequest::Elastic(plan)) else {
        panic!("it is refused")
    };
    assert_eq!(moves.iter().filter(|it| it.to.len() == 5).count(), usize::from(SETS));
}

#[test]
fn dry_run_mode_moves_no_hot_key_set_when_a_spare_is_activated() {
    let mut cluster = born(4, ElasticSettings { is_dry: true, ..SCALING });
    let led = (0..SETS).filter(|&set| cluster.configuration(set).primary.server == ServerId(1));
    let hot: Vec<u16> = led.take(4).collect();
    cluster.kill(2);
    cluster.run(Span::from_millis(1_000));
    serve(&mut cluster, 30, |set| if hot.contains(&set) { 2_000 } else { 10 });
    assert_eq!(in_use(&mut cluster), [1, 3, 4]);
    let decisions = report(&mut cluster).decisions;
    assert_eq!(decisions.iter().filter(|it| !it.1.is_dry).count(), 1, "{decisions:?}");
}
