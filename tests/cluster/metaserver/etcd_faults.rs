//! The etcd client while etcd is slow, overloaded, full, restored or reconfigured.
//!
//! Goal: transient faults are retried, each batch is applied once, and a metaserver that cannot
//! write steps down.
//! Method: run `EtcdRows` in this process, against a fake etcd that injects the faults.

use std::net::TcpListener;
use std::ops::RangeBounds;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

use tandem_disk::journal::MetaStoreError;
use tandem_disk::rows::MetaStore;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::records::{DrainRow, MetaRecord};
use tandem_protocol::types::ServerId;
use tandem_server::etcd::{ElectionStatus, EtcdRows};

use crate::cluster::harness::etcd::PASSWORD;
use crate::cluster::harness::etcd::fake::{Failure, FakeEtcd};
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, wait};

const OVERLOADED: Failure = Failure { code: 8, message: "etcdserver: too many requests" };
const FULL: Failure = Failure { code: 8, message: "etcdserver: mvcc: database space exceeded" };

/// A cluster without running processes, and its etcd.
pub(super) struct Setup {
    pub cluster: TestCluster,
    fake: Arc<Mutex<FakeEtcd>>,
}

fn create_cluster(endpoints: Vec<String>) -> TestCluster {
    let plan = ClusterSpec { spawn: false, standbys: 1, etcd: endpoints, ..ClusterSpec::default() };
    let mut cluster = TestCluster::create(&plan);
    cluster.add_etcd_user();
    cluster
}

impl Setup {
    pub fn new() -> Setup {
        let (url, fake) = FakeEtcd::start();
        Setup { cluster: create_cluster(vec![url]), fake }
    }

    pub fn etcd(&self) -> MutexGuard<'_, FakeEtcd> {
        self.fake.lock().expect("the fake has not panicked")
    }

    pub fn open(&self) -> EtcdRows {
        self.open_with(|_| {})
    }

    fn open_with(&self, mut on_news: impl FnMut(ElectionStatus)) -> EtcdRows {
        let mut attempts = 0;
        let report = |news| {
            on_news(news);
            attempts += 1;
            attempts < 300
        };
        EtcdRows::open(self.cluster.config(), "a test", report).expect("a term")
    }

    /// Ends the term of `rows`, and returns the records that the next metaserver reads.
    fn stored(&self, rows: &EtcdRows) -> Vec<MetaRecord> {
        rows.term().resign();
        self.open().records()
    }

    /// Waits until the first metaserver has logged `words` a number of `times`.
    fn until_logged(&self, words: &str, times: impl RangeBounds<usize>) {
        wait::until(words, RECOVERY_TIMEOUT, || {
            let log = self.cluster.log("meta");
            if times.contains(&log.matches(words).count()) { Ok(()) } else { Err(log) }
        });
    }

    fn until_renewed(&self) {
        let before = self.etcd().renewals;
        wait::until("a lease renewal", RECOVERY_TIMEOUT, || match self.etcd().renewals - before {
            0 => Err("none".to_owned()),
            _ => Ok(()),
        });
    }
}

fn row(server: u16) -> MetaRecord {
    MetaRecord::Drain(DrainRow { server: ServerId(server), drained: true })
}

#[test]
fn transactions_may_take_longer_than_the_lease() {
    let setup = Setup::new();
    setup.etcd().transaction_delay = Duration::from_millis(1_100);
    let mut rows = setup.open();
    rows.commit(&[row(1)]).expect("a slow write");
    setup.etcd().transaction_delay = Duration::ZERO;
    assert_eq!(setup.stored(&rows), [row(1)]);
}

#[test]
fn too_many_requests_are_retried() {
    let setup = Setup::new();
    setup.etcd().rejections = Some((OVERLOADED, 3));
    let mut rows = setup.open();
    setup.etcd().rejections = Some((OVERLOADED, 3));
    rows.commit(&[row(1)]).expect("a retried write");
    assert_eq!(setup.stored(&rows), [row(1)]);
}

#[test]
fn a_full_etcd_is_waited_for() {
    let setup = Setup::new();
    setup.etcd().rejections = Some((FULL, 1));
    let mut reported = Vec::new();
    let mut rows = setup.open_with(|news| reported.push(format!("{news:?}")));
    assert_eq!(reported[0], "Error(Full)");

    // etcd applies the transaction that raises the alarm.
    setup.etcd().failure_after_applying = Some(FULL);
    let error = rows.commit(&[row(1)]).expect_err("etcd is full");
    assert!(error.to_string().contains("alarm disarm"), "{error}");
    rows.commit(&[row(1)]).expect("the same batch");
    rows.commit(&[row(2)]).expect("the next batch");
    assert_eq!(setup.stored(&rows), [row(1), row(2)]);
}

#[test]
fn a_metaserver_that_cannot_write_steps_down() {
    let setup = Setup::new();
    let mut rows = setup.open();
    setup.etcd().rejections = Some((OVERLOADED, usize::MAX));
    let outcome = rows.commit(&[row(1)]);
    assert!(matches!(outcome, Err(MetaStoreError::Deposed { .. })), "{outcome:?}");
    setup.etcd().rejections = None;
    assert_eq!(setup.open().records(), []);
}

#[test]
fn a_snapshot_restore_leads_to_a_new_term() {
    let setup = Setup::new();
    let mut rows = setup.open();
    rows.commit(&[row(1)]).expect("a write");
    let snapshot = setup.etcd().revision();
    rows.commit(&[row(2)]).expect("a write");
    setup.etcd().restore(snapshot);
    let outcome = rows.commit(&[row(3)]);
    assert!(matches!(outcome, Err(MetaStoreError::Deposed { .. })), "{outcome:?}");
    assert_eq!(setup.open().records(), [row(1)]);
}

#[test]
fn a_term_from_before_a_restore_cannot_write_in_one_with_the_same_number() {
    let setup = Setup::new();
    let mut old = setup.open();
    setup.etcd().restore(0);
    let new = setup.open();
    assert_eq!(old.term().number, new.term().number);
    let outcome = old.commit(&[row(1)]);
    assert!(matches!(outcome, Err(MetaStoreError::Deposed { .. })), "{outcome:?}");
    assert_eq!(setup.stored(&new), []);
}

#[test]
fn the_term_outlasts_enabling_authentication_and_token_expiry() {
    let setup = Setup::new();
    setup.etcd().authentication = false;
    let mut rows = setup.open();
    rows.commit(&[row(1)]).expect("a write without a token");
    setup.etcd().authentication = true;
    setup.until_renewed();
    setup.etcd().expire_tokens();
    setup.until_renewed();
    rows.commit(&[row(2)]).expect("a write in the same term");
}

#[test]
fn a_standby_survives_sighup() {
    let mut setup = Setup::new();
    let active = setup.open();
    let cluster = &mut setup.cluster;
    cluster.start_metaserver(2, None).expect("the process starts");
    cluster.until_logged("meta-2", &["standing by"]);
    let standby = cluster.process(Role::Standby(2)).expect("the process runs");
    standby.send_sighup(cluster.config().path()).expect("the process runs");
    active.term().resign();
    cluster.until_logged("meta-2", &["metaserver starts"]);
}

#[test]
fn a_standby_feeds_the_watchdog_while_etcd_is_silent() {
    let silent = [(); 5].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let url = |it: &TcpListener| format!("http://{}", it.local_addr().expect("an address"));
    let mut cluster = create_cluster(silent.iter().map(url).collect());
    let directory = tempfile::tempdir().expect("a directory");
    let socket = directory.path().join("notify");
    let manager = UnixDatagram::bind(&socket).expect("a socket");
    manager.set_read_timeout(Some(RECOVERY_TIMEOUT)).expect("a timeout");
    cluster.set_environment(vec![("NOTIFY_SOCKET".to_owned(), socket.into())]);
    cluster.start_metaserver(2, None).expect("the process starts");
    for _ in 0..2 {
        let mut message = [0; 64];
        let length = manager.recv(&mut message).expect("a message");
        assert_eq!(&message[..length], b"WATCHDOG=1");
    }
    assert!(!cluster.log("meta-2").contains("retrying"), "it was fed only between calls");
}

#[test]
fn a_metaserver_that_steps_down_retries_while_its_password_is_unusable() {
    let mut setup = Setup::new();
    setup.cluster.start_metaserver(1, None).expect("the process starts");
    setup.until_logged("metaserver starts", 1..);
    // The running process has a token, but the restarted one has to authenticate.
    let password = setup.cluster.directory().join("password");
    std::fs::remove_file(&password).expect("a password file");
    setup.etcd().end_leases();
    setup.until_logged("cannot use etcd yet", 1..);
    std::fs::write(&password, PASSWORD).expect("a password file");
    setup.until_logged("metaserver starts", 2..);
}

#[test]
fn a_member_without_the_gateway_is_skipped() {
    let ((refusing, first), (url, fake)) = (FakeEtcd::start(), FakeEtcd::start());
    first.lock().expect("no panic").has_no_gateway = true;
    let setup = Setup { cluster: create_cluster(vec![url, refusing]), fake };
    // One member is overloaded and the other refuses, which together is a transient error.
    setup.etcd().rejections = Some((OVERLOADED, 2));
    let mut rows = setup.open();
    setup.etcd().rejections = Some((OVERLOADED, 1));
    rows.commit(&[row(1)]).expect("a write after a failover");
    assert_eq!(setup.stored(&rows), [row(1)]);

    setup.etcd().has_no_gateway = true;
    let opened = EtcdRows::open(setup.cluster.config(), "a test", |_| false);
    let error = opened.expect_err("every member refuses").to_string();
    assert!(error.contains("gateway enabled"), "{error}");
}

#[test]
fn an_idle_term_ends_when_its_key_is_deleted() {
    let setup = Setup::new();
    let rows = setup.open();
    let (sender, ended) = mpsc::channel();
    rows.term().on_end(Box::new(move |reason| drop(sender.send(reason))));
    let revision = setup.etcd().revision();
    setup.until_renewed();
    setup.etcd().delete("/active");
    let reason = ended.recv_timeout(RECOVERY_TIMEOUT).expect("the term ends");
    assert!(reason.contains("deleted"), "{reason}");
    assert_eq!(setup.etcd().revision(), revision + 1, "only the deletion is a write");
}

#[test]
fn a_metaserver_that_steps_down_waits_for_a_valid_file() {
    let mut setup = Setup::new();
    let directory = tempfile::tempdir().expect("a directory");
    let socket = directory.path().join("notify");
    let environment = vec![("NOTIFY_SOCKET".to_owned(), socket.clone().into())];
    setup.cluster.set_environment(environment);
    setup.cluster.start_metaserver(1, None).expect("the process starts");
    setup.until_logged("metaserver starts", 1..=1);
    let path = setup.cluster.config().path().to_owned();
    let valid = setup.cluster.config_text();
    let error = format!("waiting for a valid configuration: {}", path.display());
    std::fs::write(&path, format!("{valid}\n[acces]\n")).expect("the file is readable");
    setup.etcd().end_leases();
    setup.until_logged(&error, 1..=1);

    let manager = UnixDatagram::bind(&socket).expect("a socket");
    manager.set_read_timeout(Some(RECOVERY_TIMEOUT)).expect("a timeout");
    let mut message = [0; 64];
    loop {
        let length = manager.recv(&mut message).expect("a message");
        if &message[..length] == b"WATCHDOG=1" {
            break;
        }
    }
    setup.until_logged(&error, 1..=1);
    // The file is repaired while a certificate renewal is half done.
    let config = setup.cluster.config();
    let key = config.credential_files(&config.meta_identity()).key;
    let valid_key = std::fs::read(&key).expect("the key");
    std::fs::write(&key, "").expect("the key");
    let next = path.with_extension("next");
    std::fs::write(&next, valid)
        .and_then(|()| std::fs::rename(next, &path))
        .expect("the file is readable");
    // A failed notification of the service manager logs the same words as a warning.
    setup.until_logged("ERROR waiting for a valid configuration", 2..=2);
    std::fs::write(&key, valid_key).expect("the key");
    setup.until_logged("metaserver starts", 2..=2);
}
