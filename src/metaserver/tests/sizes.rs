//! Goal: placement follows the reported sizes of key sets and not the other files on the disks, and
//! a missing size does not prevent a repair (rule 51).
//! Method: the test reports space and sizes for fake servers with disks of 1,000 bytes.

use tandem_protocol::space::DataSize;

use super::*;

const LONG: Span = Span::from_millis(15_000);

fn report_space(cluster: &mut MetaHarness, used: &[u64]) {
    for (server, &used) in (1..).zip(used) {
        let level = SpaceThresholds::default().level(used, 1_000, SpaceLevel::Ok);
        cluster.send(
            server,
            ToMeta::Space(SpaceUsage { level, used, capacity: 1_000, ..SpaceUsage::default() }),
        );
    }
}

fn report_size(cluster: &mut MetaHarness, server: u16, set: u16, bytes: u64) {
    cluster.send(server, ToMeta::SetSizes(vec![(KeySet(set), DataSize { keys: 0, bytes })]));
}

/// A cluster whose key sets have these sizes, on disks with these numbers of used bytes.
fn sized(copies: u16, used: &[u64], sizes: &[u64]) -> MetaHarness {
    let mut cluster =
        MetaHarness::initialized(settings(used.len() as u16, sizes.len() as u16, copies));
    report_space(&mut cluster, used);
    for (set, &bytes) in (0..).zip(sizes) {
        let primary = cluster.configuration(set).primary.server.0;
        report_size(&mut cluster, primary, set, bytes);
    }
    cluster
}

pub(super) fn holders(cluster: &mut MetaHarness, set: u16) -> Vec<u16> {
    let mut holders: Vec<_> = cluster.configuration(set).members().map(|it| it.server.0).collect();
    holders.sort_unstable();
    holders
}

#[test]
fn a_repair_chooses_the_server_with_space_for_the_real_size() {
    for (bytes, expected) in [(50, vec![2, 3]), (150, vec![2, 4]), (250, vec![2])] {
        let mut cluster = sized(2, &[700, 700, 800, 700], &[bytes]);
        cluster.kill(1);
        cluster.run(LONG);
        assert_eq!(holders(&mut cluster, 0), expected, "{bytes} bytes");
    }
}

#[test]
fn without_sizes_a_server_takes_one_missing_replica_at_a_time() {
    let mut cluster = MetaHarness::initialized(settings(3, 3, 2));
    report_space(&mut cluster, &[800; 3]);
    cluster.kill(1);
    cluster.until("both replicas are rebuilt", MetaHarness::is_redundant);

    let mut cluster = MetaHarness::initialized(settings(2, 2, 1));
    report_space(&mut cluster, &[800; 2]);
    cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    cluster.until("each has taken one", MetaHarness::is_redundant);

    let mut cluster = MetaHarness::initialized(settings(2, 4, 1));
    report_space(&mut cluster, &[800; 2]);
    cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    let redundant =
        |it: &mut MetaHarness| it.status().sets.iter().filter(|it| it.redundant).count();
    cluster.until("each has taken one", |it| redundant(it) == 2);
    cluster.run(Span::from_millis(2_000));
    report_space(&mut cluster, &[860; 2]);
    cluster.run(LONG);
    assert_eq!(redundant(&mut cluster), 2, "the measured space stops further replicas");
}

#[test]
fn more_replicas_are_placed_only_where_they_fit() {
    let mut cluster = sized(1, &[700, 700], &[300, 10]);
    cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    cluster.run(LONG);
    assert_eq!([0, 1].map(|set| holders(&mut cluster, set)), [vec![1], vec![1, 2]]);
}

#[test]
fn a_full_server_offloads_the_key_set_that_frees_its_space() {
    let mut cluster = sized(1, &[920, 500], &[1, 1, 1, 1, 200, 1]);
    cluster.run(Span::from_millis(8_000));
    assert_eq!([0, 2, 4].map(|set| holders(&mut cluster, set)), [[1], [1], [2]]);
}

#[test]
fn a_plan_and_the_balance_move_only_key_sets_that_fit() {
    let mut cluster = sized(1, &[700, 700], &[300, 10, 300, 10]);
    let drain = MoveCommand::Drain { server: ServerId(1), drained: true };
    let plan = cluster.ask(ClusterRequest::Elastic(ElasticRequest::Plan(drain)));
    assert_eq!(plan, ClusterAnswer::Plan(Vec::new()));

    cluster.ask(ClusterRequest::Drain { server: ServerId(2), drained: true });
    cluster.run(LONG);
    assert_eq!([0, 1, 2, 3].map(|set| holders(&mut cluster, set)), [[1]; 4]);
    cluster.ask(ClusterRequest::Drain { server: ServerId(2), drained: false });
    cluster.run(LONG);
    assert_eq!([0, 1, 2, 3].map(|set| holders(&mut cluster, set)), [[1], [2], [1], [2]]);
}

#[test]
fn scaling_retires_a_server_if_its_key_sets_fit_elsewhere() {
    // The third server's key set fits in the first case. In the second case, the others have enough
    // space only in total.
    for (bytes, expected) in [(100, false), (320, true)] {
        let mut cluster = sized(1, &[600, 600, 800], &[400, 400, bytes]);
        let scaling = Some(Scaling { min: 2, max: 2, low: 0, high: u64::MAX });
        let mut file = cluster.file(&[1, 2, 3]);
        file.settings.elastic.scaling = scaling;
        cluster.read_file(file);
        cluster.run(LONG);
        assert_eq!(holders(&mut cluster, 2) == [3], expected, "{bytes} bytes");
        let report = super::elastic::report(&mut cluster);
        assert_eq!(report.decisions.len(), usize::from(!expected), "{report:?}");
    }
}

#[test]
fn the_primary_takes_precedence_and_other_servers_are_ignored() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    for (server, bytes, expected) in
        [(3, 30, None), (2, 20, Some(20)), (1, u64::MAX, Some(u64::MAX)), (2, 21, Some(u64::MAX))]
    {
        report_size(&mut cluster, server, 0, bytes);
        report_size(&mut cluster, server, 9, bytes);
        assert_eq!(cluster.meta.size_of(KeySet(0)).map(|it| it.bytes), expected);
    }
    report_space(&mut cluster, &[1; 3]);
    cluster.kill(1);
    cluster.run(LONG);
    report_size(&mut cluster, 2, 0, 22);
    cluster.until("the smaller size allows the repair", |it| holders(it, 0) == [2, 3]);
}
