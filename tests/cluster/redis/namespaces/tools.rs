//! Goal: each tool reads and writes exactly one namespace, and a backup has all of them.
//! Method: two namespaces and the shared keyspace with the same names, compared by their dumps.

use std::net::TcpListener;
use std::time::SystemTime;

use redis_protocol::resp2::types::OwnedFrame::{self, Integer, Null};
use tandem_os::clock;

use super::super::users::KEYS;
use super::super::{TIMEOUT, assert_error, start_sidecar, text};
use super::{admin, create, log_in, show, until_shown};
use crate::cluster::backup::archive::{
    archiving_until, restore_ordered, stop_cleanly, verified_ranges,
};
use crate::cluster::harness::sidecar::{Redis, ok};
use crate::cluster::harness::{path_text, wait};

const LARGE: &str = "for i = 1, 5000 do redis.call('rpush', 'large', ARGV[1] .. i) end";

pub(super) fn fill(redis: &mut Redis, owner: &str) {
    let library =
        format!("#!lua name=own\nredis.register_function('who', function() return '{owner}' end)");
    assert_eq!(redis.ask(&["FUNCTION", "LOAD", &library]), text("own"));
    for database in ["7", "0"] {
        assert_eq!(redis.ask(&["SELECT", database]), ok());
        for (name, create) in KEYS {
            redis.ask_line(&create.replace("{}", name).replace("secret", owner));
        }
    }
    assert_eq!(redis.ask(&["EVAL", LARGE, "0", owner]), Null);
    assert_eq!(
        [redis.ask(&["SET", "", owner]), redis.ask(&["EXPIRE", "hash", "9000"])],
        [ok(), Integer(1)]
    );
}

pub(super) fn content(redis: &mut Redis) -> Vec<OwnedFrame> {
    let dumps = KEYS.map(|(name, _)| format!("DUMP {name}"));
    let dumps = dumps.each_ref().map(String::as_str);
    let others =
        ["DUMP large", "GET \"\"", "EXPIRE hash 9000 XX", "DBSIZE", "FUNCTION LIST WITHCODE"];
    redis.pipeline(&[&["SELECT 7", "DBSIZE"][..], &dumps, &["SELECT 0"], &dumps, &others].concat())
}

#[test]
fn keys_move_between_keyspaces_by_export_import_and_copy() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let (mut shop, mut shared) = (log_in(&sidecar, &create(&cluster, "shop")), sidecar.connect());
    fill(&mut shop, "shop");
    fill(&mut shared, "shared");
    let [rdb, lines] = ["dump.rdb", "keys.jsonl"].map(|name| cluster.directory().join(name));
    let (rdb, lines) = (path_text(&rdb), path_text(&lines));
    for (from, source) in [("shop", &mut shop), ("default", &mut shared)] {
        cluster.run_ok("ops", &["export", "--namespace", from, "--rdb", rdb]);
        let exported = admin(&cluster, &format!("export --namespace {from} -o json"));
        std::fs::write(lines, exported).expect("it is writable");
        for (way, arguments) in [("rdb", &["import", rdb]), ("lines", &["import", lines])] {
            let name = format!("{from}-{way}");
            let mut target = log_in(&sidecar, &create(&cluster, &name));
            cluster.run_ok("ops", &[arguments, &["--namespace", &name][..]].concat());
            assert_eq!(content(&mut target), content(source), "{name}");
        }
        let mut target = log_in(&sidecar, &create(&cluster, &format!("{from}-copy --sharded")));
        admin(&cluster, &format!("namespace copy {from}-copy --from {from}"));
        assert_eq!(content(&mut target), content(source), "{from}");
    }
    let mut target = log_in(&sidecar, &create(&cluster, "one"));
    admin(&cluster, "namespace copy one --database 7 --to-database 0");
    assert_eq!(target.pipeline(&["DBSIZE", "GET string"]), [Integer(6), text("shared")]);
    cluster.run("ops", &["namespace", "copy", "one"]).assert_code(5);
    admin(&cluster, "namespace copy one --from one --database 0 --to-database 1");
    assert_eq!(target.pipeline(&["SELECT 1", "DBSIZE"]), [ok(), Integer(6)]);

    let refused = cluster.run("ops", &["export", "--namespace", "one"]);
    assert!(refused.stderr.contains(" is a ") && !refused.stderr.contains("x00"), "{refused:?}");
}

#[test]
fn a_migration_reports_a_namespace_that_is_too_small() {
    let (cluster, _sidecar) = start_sidecar(1, &[]);
    create(&cluster, "tiny --size 1KiB");
    let file = cluster.directory().join("keys.tsv");
    std::fs::write(&file, format!("key\t{}\n", "x".repeat(2_000))).expect("it is writable");
    let import = ["import", path_text(&file), "--namespace", "tiny"];
    let preview = cluster.run("ops", &[&import[..], &["--dry-run"]].concat()).assert_code(2);
    assert!(preview.stdout.contains("problem: the keys exceed"), "{preview:?}");

    cluster.run_ok("ops", &import);
    until_shown(&cluster, "tiny", |shown| shown["bytes"].as_u64() > Some(2_000));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let source = format!("redis://{}", listener.local_addr().expect("it is bound"));
    let refused = cluster.run("ops", &["cutover", &source, "--namespace", "tiny"]).assert_code(5);
    assert!(refused.stderr.contains("tiny is full"), "{refused:?}");
}

#[test]
fn the_data_commands_use_the_names_of_the_namespace() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let mut redis = log_in(&sidecar, &create(&cluster, "shop"));
    let run = |line: &str| admin(&cluster, &format!("{line} --namespace shop"));
    admin(&cluster, "put a shared");
    for line in ["put a 1", "incr a 2", "put b x --ttl 1h", "ttl b", "stat b", "lists push c x"] {
        run(line);
    }
    cluster.run_ok("ops", &["txn", "expect a 3", "put d 4", "--namespace", "shop"]);
    assert_eq!(redis.pipeline(&["GET a", "LLEN c", "GET d"]), [text("3"), Integer(1), text("4")]);
    assert_eq!(
        [run("scan --keys-only"), run("count"), run("get a d")],
        ["a\nb\nc\nd\n", "4\n", "a\t3\nd\t4\n"]
    );
    assert_eq!(run("watch --prefix d --state --limit 1"), "present\td\t4\n");
    assert_eq!([run("delete --prefix a"), admin(&cluster, "get a")], ["1 key deleted\n", "shared"]);
    cluster.run("app", &["get", "b", "--namespace", "shop"]).assert_code(5);
    cluster.run("ops", &["get", "a", "--namespace", ""]).assert_code(5);
    cluster.run("ops", &["lease", "list", "--namespace", "shop"]).assert_code(2);
}

#[test]
fn a_backup_restores_all_namespaces_with_their_passwords_but_no_deleted_one() {
    let (cluster, sidecar) = start_sidecar(8, &[]);
    let passwords = ["shop --size 1GiB", "blog --sharded"].map(|it| create(&cluster, it));
    let connect = |sidecar| {
        [log_in(sidecar, &passwords[0]), log_in(sidecar, &passwords[1]), sidecar.connect()]
    };
    let mut sources = connect(&sidecar);
    sources.iter_mut().zip(["shop", "blog", "shared"]).for_each(|(it, owner)| fill(it, owner));
    let backup = cluster.directory().join("backup");
    let backup = path_text(&backup);
    cluster.run_ok("ops", &["admin", "backup", backup]);
    cluster.run_ok("ops", &["admin", "verify-backup", backup]);

    let (target, restored) = start_sidecar(3, &[]);
    let planned = target.run("ops", &["admin", "restore", backup, "--dry-run"]).assert_code(0);
    let [shop, blog] = ["shop", "blog"].map(|name| {
        let (_, rest) = planned.stderr.split_once(&format!("{name} would be created, with "))?;
        rest.split(' ').next()?.parse::<u32>().ok()
    });
    assert!(shop > Some(1) && shop == blog, "{planned:?}");
    assert!(admin(&target, "namespace list").starts_with("no namespaces"));
    target.run_ok("ops", &["admin", "restore", backup]);
    assert_eq!(connect(&restored).each_mut().map(content), sources.each_mut().map(content));
    assert_eq!(show(&target, "shop")["bytes_max"], 1 << 30);

    admin(&target, "namespace delete shop --confirm shop");
    let repeated = target.run("ops", &["admin", "restore", backup, "--over"]).assert_code(0);
    assert!(repeated.stderr.contains("shop has been deleted"), "{repeated:?}");
    wait::until("the end of the password", TIMEOUT, || {
        match restored.connect().ask(&["AUTH", &passwords[0]]) {
            reply if reply == ok() => Err("it is accepted".to_owned()),
            reply => Ok(reply),
        }
    });
    let mut other = log_in(&restored, &create(&target, "other"));
    target.run_ok(
        "ops",
        &["admin", "restore", backup, "--namespace", "other", "--from-namespace", "shop"],
    );
    assert_eq!(content(&mut other), content(&mut sources[0]));
    other.pipeline(&["FLUSHALL", "FUNCTION FLUSH", "SET precious 1"]);
    let replace =
        format!("admin restore {backup} --namespace other --from-namespace shop --replace");
    assert!(admin(&target, &format!("{replace} --dry-run")).contains("deleted first: 1 key\n"));
    assert_eq!(other.ask(&["DBSIZE"]), Integer(1));
    other.ask(&["SET", "string", "1"]);
    let overlapping = format!("{replace} --dry-run --prefix string --prefix str");
    assert!(admin(&target, &overlapping).contains("deleted first: 1 key\n"));
    admin(&target, "namespace set other --size 1KiB");
    let planned = target.run("ops", &Vec::from_iter(replace.split(' ').chain(["--dry-run"])));
    assert!(planned.stderr.contains("the size of other is 1024 bytes"), "{planned:?}");
    assert_error(&restored.connect().ask(&["AUTH", &passwords[0]]), "WRONGPASS");
}

#[test]
fn one_namespace_returns_to_a_point_in_time_while_another_keeps_its_writes() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let archive = cluster.directory().join("archive");
    let archiver = archiving_until(&cluster, &archive, "000001");
    // The base backup has neither of them.
    let [mut shop, mut blog] =
        ["shop", "blog"].map(|name| log_in(&sidecar, &create(&cluster, name)));
    fill(&mut shop, "shop");
    let (before, written_at) = (content(&mut shop), SystemTime::from(clock::wall_clock()));
    let at = wait::until("a recovery point after the writes", TIMEOUT, || {
        let end = verified_ranges(&cluster, &archive)[0]["to"].as_str().expect("a time").to_owned();
        let age = humantime::parse_rfc3339(&end).expect("a time").duration_since(written_at);
        if age.is_ok_and(|age| age.as_secs() >= 2) { Ok(end) } else { Err(end) }
    });
    shop.pipeline(&["DEL large", "SET string later", "SET new later", "FUNCTION FLUSH"]);
    assert_eq!(blog.ask(&["SET", "new", "later"]), ok());
    stop_cleanly(archiver);

    cluster
        .run("ops", &["admin", "restore", path_text(&archive), "--namespace", "shop"])
        .assert_code(5);
    let replace = ["--namespace", "shop", "--replace", "--dry-run"];
    let planned = restore_ordered(&cluster, &archive, &at, &replace);
    let done = restore_ordered(&cluster, &archive, &at, &replace[..3]);
    for count in ["created", "overwritten", "skipped"] {
        assert_eq!(planned[count]["keys"], done[count]["keys"], "{count}");
    }
    assert_eq!(content(&mut shop), before);
    assert_eq!(blog.ask(&["GET", "new"]), text("later"));
}
