//! Goal: a library is stored in the cluster, so that every sidecar and every backup has it (rule
//! 72).
//! Method: two sidecars, a backup and an RDB export, each restored into another cluster.

use redis_protocol::resp2::types::OwnedFrame::Integer;
use tandem_local::{ADMIN, Role};

use super::{TIMEOUT, assert_error, text, texts};
use crate::cluster::harness::sidecar::{Sidecar, ok};
use crate::cluster::harness::{small_cluster, wait};

fn library(step: i64) -> String {
    format!(
        "#!lua name=counters\nredis.register_function('bump', function(keys) \
         return redis.call('incrby', keys[1], {step}) end)"
    )
}

#[test]
fn every_sidecar_calls_the_stored_functions() {
    let cluster = small_cluster(4);
    let [near, far] =
        ["near", "far"].map(|name| Sidecar::start_named(&cluster, name, &["--resp-flush"]));
    let (mut loader, mut caller) = (near.connect(), far.connect());
    let call = ["FCALL", "bump", "1", "count"];
    assert_error(&caller.ask(&call), "ERR Function not found");
    assert_eq!(loader.ask(&["FUNCTION", "LOAD", &library(1)]), text("counters"));
    assert_eq!(loader.pipeline(&["KEYS *", "DBSIZE", "FLUSHALL"]), [texts(&[]), Integer(0), ok()]);
    assert_eq!(caller.ask(&call), Integer(1));
    assert_error(&caller.ask(&["FCALL_RO", "bump", "1", "count"]), "ERR Can not execute");

    assert_eq!(loader.ask(&["FUNCTION", "LOAD", "REPLACE", &library(-1_000)]), text("counters"));
    assert_eq!(loader.ask(&call), Integer(-999));
    wait::until("the new library in the other sidecar", TIMEOUT, || {
        match caller.pipeline(&["DEL count", "FCALL bump 1 count"]).remove(1) {
            Integer(-1_000) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn a_function_runs_in_an_outage_unless_its_sidecar_has_replaced_it() {
    let mut cluster = small_cluster(1);
    let [near, far] = ["near", "far"].map(|name| Sidecar::start_named(&cluster, name, &[]));
    let (mut loader, mut caller) = (near.connect(), far.connect());
    let code = "#!lua name=pure\nredis.register_function('one', function() return 1 end)";
    assert_eq!(loader.ask(&["FUNCTION", "LOAD", code]), text("pure"));
    for redis in [&mut loader, &mut caller] {
        assert_eq!(redis.ask(&["FCALL", "one", "0"]), Integer(1));
    }
    assert_error(&caller.ask(&["FUNCTION", "LOAD", code]), "ERR Library 'pure' already exists");
    caller.ask(&["FUNCTION", "LIST"]);
    assert_eq!(loader.ask(&["FUNCTION", "LOAD", "REPLACE", &code.replace('1', "2")]), text("pure"));

    cluster.kill_matching(|role| role != Role::Client).expect("running processes");
    assert_eq!(caller.ask(&["FCALL", "one", "0"]), Integer(1));
    assert_error(&loader.ask(&["FCALL", "one", "0"]), "TRYAGAIN");
}

#[test]
fn a_name_may_be_a_number_and_named_arguments_have_any_case() {
    let cluster = small_cluster(1);
    let sidecar = Sidecar::start(&cluster, &[]);
    let mut redis = sidecar.connect();
    let code = "#!lua name=odd\nredis.register_function(7, function() return 1 end) \
                redis.register_function{FUNCTION_NAME=8, Callback=function() return 2 end}";
    assert_eq!(redis.ask(&["FUNCTION", "LOAD", code]), text("odd"));
    assert_eq!(redis.pipeline(&["FCALL 7 0", "FCALL 8 0"]), [Integer(1), Integer(2)]);
}

#[test]
fn backups_and_rdb_files_have_the_functions() {
    let source = small_cluster(2);
    let sidecar = Sidecar::start(&source, &[]);
    assert_eq!(sidecar.connect().ask(&["FUNCTION", "LOAD", &library(5)]), text("counters"));
    let path = |name| source.directory().join(name).display().to_string();
    let (backup, file) = (path("backup"), path("dump.rdb"));
    source.run_ok(ADMIN, &["admin", "backup", &backup]);
    source.run_ok(ADMIN, &["export", "--rdb", &file]);
    for restore in [&["admin", "restore", &backup][..], &["import", &file]] {
        let target = small_cluster(3);
        target.run_ok(ADMIN, restore);
        let sidecar = Sidecar::start(&target, &[]);
        assert_eq!(sidecar.connect().ask(&["FCALL", "bump", "1", "count"]), Integer(5));
    }
}
