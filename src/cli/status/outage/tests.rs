//! Goal: the diagnosis claims only what the probes show, and the remedy fits the deployment.
//! Method: the outcomes of probes that are hard to cause with real processes.

use tandem_protocol::types::{ClusterId, Configuration, Incarnation, Member, ServerId};

use super::ProbeOutcome::{Failed, NotReady, Serving, Silent, Standby};
use super::advice::OutageCause;
use super::*;

fn outage(store: MetaserverStore, domain: &str, outcomes: [ProbeOutcome; 3]) -> Outage {
    let process = |(id, outcome): (u16, ProbeOutcome)| {
        let address = Address::parse(&format!("node-{id}{domain}:4701")).expect("an address");
        ProbedProcess { id: Some(id), address, is_spawned: false, is_witness: false, outcome }
    };
    let metaservers = (1..).zip(outcomes).map(process).collect();
    let servers = (1..).zip([Serving, Silent]).map(process).collect();
    Outage {
        store: Some(store),
        metaservers,
        servers,
        view: None,
        reported_active: None,
        readable: None,
    }
}

#[test]
fn each_cause_has_its_own_remedy() {
    use MetaserverStore::{Etcd, Majority};
    let expired = || Failed("the certificate has expired".to_owned());
    for (store, outcomes, cause, remedy) in [
        (Majority, [Serving, Silent, Standby], OutageCause::SlowMetaserver, "longer --timeout"),
        (Majority, [Standby, Silent, Standby], OutageCause::NoneElected, "reach each other"),
        (Majority, [Standby, Silent, Silent], OutageCause::MetaserversDown, "-meta` on node-3"),
        (Etcd, [Standby, Silent, Silent], OutageCause::NoneElected, "etcd is healthy"),
        (Majority, [expired(), expired(), expired()], OutageCause::ConnectionErrors, "Correct"),
    ] {
        let outage = outage(store, "", outcomes);
        assert_eq!(outage.cause(), cause);
        let text = outage.text();
        assert!(text.contains(remedy), "{text}");
        // A metaserver may be active in these cases.
        let is_open = matches!(cause, OutageCause::SlowMetaserver | OutageCause::ConnectionErrors);
        assert_eq!(text.contains("nothing fails over"), !is_open, "{text}");
        assert_eq!(text.contains("Start metaserver"), !is_open, "{text}");
    }
}

#[test]
fn the_address_selects_the_command() {
    for (domain, remedy) in [
        ("", "Start server 2: run `systemctl start tandem-server@2` on node-2."),
        (".db.svc.cluster.local", "Check the pod of server 2 with `kubectl get pods`."),
        (".localhost", "Start server 2: run `tandem --role server --id 2`, or start its service."),
    ] {
        let outage = outage(MetaserverStore::Majority, domain, [Silent, Silent, Silent]);
        assert!(outage.steps().iter().any(|step| step == remedy), "{}", outage.text());
    }
}

#[test]
fn only_reads_are_reported_and_only_if_they_were_tried() {
    for (readable, effect) in [
        (None, "Reads and writes were not tested."),
        (Some(vec![false, false]), "No key set answers a read from this host (0 of 2)."),
        (Some(vec![true, false]), "succeed on 1 of 2 key sets. Writes were not tested."),
    ] {
        let silent = outage(MetaserverStore::Majority, "", [Silent, Silent, Silent]);
        let text = Outage { readable, ..silent }.text();
        assert!(text.contains(effect), "{text}");
    }
}

#[test]
fn the_remedy_covers_the_causes_that_look_alike() {
    let text = |outcomes| outage(MetaserverStore::Majority, "", outcomes).text();
    let none_elected = text([Standby, Standby, Standby]);
    assert!(none_elected.contains("#the-metaservers-state-is-lost"), "{none_elected}");
    let down = text([Standby, Silent, Silent]);
    for step in ["(node-2:4701, node-3:4701). If it hangs", "If a server runs already"] {
        assert!(down.contains(step), "{down}");
    }
}

#[test]
fn a_cluster_without_a_registered_server_may_be_new() {
    const NEW: &str = "A new cluster starts only when all 3 metaservers run.";
    let mut outage = outage(MetaserverStore::Majority, "", [Standby, Standby, Silent]);
    assert!(!outage.text().contains(NEW), "{}", outage.text());
    outage.servers[0].outcome = NotReady;
    assert!(outage.text().contains(NEW), "{}", outage.text());
}

#[test]
fn a_server_without_replicas_is_not_started() {
    let mut outage = outage(MetaserverStore::Majority, "", [Silent, Silent, Silent]);
    for (server, is_needed) in [(1, false), (2, true)] {
        let primary = Member { server: ServerId(server), incarnation: Incarnation(1) };
        let mut view = View::unborn(ClusterId::default(), 1);
        view.sets[0].configuration = Some(Configuration {
            loss_epoch: Default::default(),
            epoch: Default::default(),
            primary,
            secondaries: Default::default(),
        });
        outage.view = Some(view);
        assert_eq!(outage.text().contains("Start server 2"), is_needed, "{}", outage.text());
    }
}

#[test]
fn a_spawned_server_is_left_to_its_metaserver() {
    let mut outage = outage(MetaserverStore::File, "", [Silent, Silent, Silent]);
    outage.servers[1].is_spawned = true;
    assert!(!outage.text().contains("Start server"), "{}", outage.text());
}
