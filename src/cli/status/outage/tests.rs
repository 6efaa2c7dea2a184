//! Goal: the diagnosis claims only what the probes show, and the remedy fits the deployment.
//! Method: the outcomes of probes that are hard to cause with real processes.

use super::ProbeOutcome::{Failed, Serving, Silent, Standby};
use super::advice::OutageCause;
use super::*;

fn outage(store: MetaserverStore, domain: &str, outcomes: [ProbeOutcome; 3]) -> Outage {
    let process = |(id, outcome): (u16, ProbeOutcome)| {
        let address = Address::parse(&format!("node-{id}{domain}:4701")).expect("an address");
        ProbedProcess { id: Some(id), address, is_spawned: false, outcome }
    };
    let metaservers = (1..).zip(outcomes).map(process).collect();
    let servers = (1..).zip([Serving, Silent]).map(process).collect();
    Outage { store: Some(store), metaservers, servers, view: None }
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
        assert_eq!(text.contains("Nothing fails over"), !is_open, "{text}");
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
        assert_eq!(outage.steps().last().map(String::as_str), Some(remedy));
    }
}

#[test]
fn a_spawned_server_is_left_to_its_metaserver() {
    let mut outage = outage(MetaserverStore::File, "", [Silent, Silent, Silent]);
    outage.servers[1].is_spawned = true;
    assert!(!outage.text().contains("Start server"), "{}", outage.text());
}
