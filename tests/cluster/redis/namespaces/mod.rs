//! Goal: a namespace is a complete Redis server, which the cluster manages (rule 84).
//! Method: `tandem namespace`, and connections with the URL that it prints.

mod isolation;
mod management;
mod order;
mod sentinel;
mod tools;

use std::io::Read;
use std::process::Command;

use redis_protocol::resp2::types::OwnedFrame::{self, Integer, Null};
use serde_json::Value;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::{
    TIMEOUT, assert_error, start_sidecar, start_with_spec, text, texts, until_error, until_reply,
};
use crate::cluster::harness::sidecar::{Redis, Sidecar, ok};
use crate::cluster::harness::{
    BINARY, Finished, TestCluster, client, one_server, pause, until_healthy, wait,
};

/// Runs a command line as the administrator.
fn admin(cluster: &TestCluster, line: &str) -> String {
    cluster.run_ok("ops", &Vec::from_iter(line.split(' ')))
}

fn password_in(url: &str) -> String {
    url.split([':', '@']).nth(2).expect("a URL with a password").to_owned()
}

/// Returns the password.
pub(super) fn create(cluster: &TestCluster, arguments: &str) -> String {
    password_in(&admin(cluster, &format!("namespace create {arguments}")))
}

pub(super) fn log_in(sidecar: &Sidecar, password: &str) -> Redis {
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["AUTH", password]), ok());
    redis
}

fn show(cluster: &TestCluster, name: &str) -> Value {
    cluster.run("ops", &["namespace", "show", name, "-o", "json"]).json()
}

fn until_shown(cluster: &TestCluster, name: &str, condition: impl Fn(&Value) -> bool) {
    wait::until("the namespace's status", TIMEOUT, || {
        let shown = show(cluster, name);
        if condition(&shown) { Ok(()) } else { Err(shown.to_string()) }
    });
}

pub(super) fn assert_closed(redis: &mut Redis) {
    assert_eq!(redis.stream().read(&mut [0; 64]).ok(), Some(0));
}

fn primary_of(cluster: &TestCluster, name: &str) -> ServerId {
    let set = show(cluster, name)["key_set"].as_u64().expect("it is not sharded");
    let view = tandem::client::block_on(client(cluster).view(TIMEOUT)).expect("a view");
    view.sets[set as usize].configuration.as_ref().expect("it is open").primary.server
}

#[test]
fn a_password_selects_a_namespace_whatever_the_sidecars_options() {
    let options = ["--resp-database", "3", "--resp-channel-database", "3", "--resp-unordered"];
    let (cluster, sidecar) = start_sidecar(8, &options);
    let (shop, blog) =
        (create(&cluster, "shop"), create(&cluster, "blog --flush off --cache-databases 5"));
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["SET", "who", "shared"]), ok());
    assert_error(&redis.ask(&["AUTH", "blog", &shop]), "WRONGPASS");
    assert_error(&redis.ask(&["AUTH", "default", "tandem_guess"]), "WRONGPASS");
    let replies =
        sidecar.connect().pipeline(&["MULTI", &format!("AUTH {shop}"), "EXEC", "GET who"]);
    assert_error(&replies[1], "ERR a transaction");
    assert_error(&replies[3], "NOAUTH");
    assert_eq!(redis.ask(&["AUTH", "shop", &shop]), ok());
    // As in Redis, a failed login keeps the earlier one.
    assert_error(&redis.ask(&["AUTH", "blog", &shop]), "WRONGPASS");
    assert_eq!(
        redis.pipeline(&["GET who", "SET who shop", "ACL WHOAMI"]),
        [Null, ok(), text("shop")]
    );
    assert_eq!(admin(&cluster, "get who --namespace shop"), "shop");

    let mut other = sidecar.connect();
    assert!(other.ask_text(&["HELLO", "2", "AUTH", "default", &blog]).contains("standalone"));
    let script = "redis.call('select', 5); return redis.call('rpush', KEYS[1], 'x')";
    assert_eq!(other.ask(&["EVAL", script, "1", "list"]), Integer(1));
    other.pipeline(&["MULTI", "MSET a 1 b 2 c 3", "MOVE a 1", "PUBLISH news 1", "EXEC"]);
    let info = other.ask_text(&["INFO"]);
    for line in ["namespace:blog", "two_phase_commits:0", "db0:keys=2", "db1:keys=1", "db5:keys=1"]
    {
        assert!(info.contains(line), "{line}: {info}");
    }
    assert_error(&other.ask(&["FLUSHALL"]), "ERR this command deletes all keys");
    assert_error(&other.ask(&["FLUSHDB"]), "ERR this command deletes all keys");
    assert_eq!(other.pipeline(&["SELECT 5", "FLUSHDB", "SELECT 0"]), [ok(), ok(), ok()]);
    admin(&cluster, "namespace set blog --flush on");
    other.until_ok("FLUSHALL");
    assert_eq!(other.ask(&["DBSIZE"]), Integer(0));
    assert_eq!(
        redis.pipeline(&["GET who", "RESET", "GET who"])[..],
        [text("shop"), OwnedFrame::SimpleString("RESET".into()), text("shared")]
    );
    until_shown(&cluster, "blog", |it| it["connections"] == 1);
    assert!(admin(&cluster, "status").contains("\nblog "));
}

#[test]
fn a_rotation_keeps_both_passwords_until_the_old_one_is_retired() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let (old, blog) = (create(&cluster, "shop"), create(&cluster, "blog"));
    let (mut before, mut bystander) = (log_in(&sidecar, &old), log_in(&sidecar, &blog));
    assert_eq!(
        [before.ask(&["INCR", "n"]), bystander.ask(&["INCR", "n"])],
        [Integer(1), Integer(1)]
    );
    let new = password_in(&admin(&cluster, "namespace rotate-password shop"));
    cluster.run("ops", &["namespace", "rotate-password", "shop"]).assert_code(5);
    let mut after = log_in(&sidecar, &new);
    assert_eq!([after.ask(&["INCR", "n"]), before.ask(&["INCR", "n"])], [Integer(2), Integer(3)]);

    admin(&cluster, "namespace rotate-password shop --retire");
    assert_closed(&mut before);
    assert_error(&sidecar.connect().ask(&["AUTH", &old]), "WRONGPASS");
    assert_eq!(
        [after.ask(&["INCR", "n"]), bystander.ask(&["INCR", "n"])],
        [Integer(4), Integer(2)]
    );
}

#[test]
fn a_deleted_namespace_loses_its_password_and_its_keys_also_at_a_server_that_was_down() {
    let (mut cluster, sidecar) = start_with_spec(&ClusterSpec::default(), &["--timeout", "30s"]);
    let old = create(&cluster, "shop");
    let mut redis = log_in(&sidecar, &old);
    let fill = "for i = 1, 2000 do redis.call('set', i, i); redis.call('sadd', 'set', i) end";
    assert_eq!(redis.ask(&["EVAL", fill, "0"]), Null);
    let primary = primary_of(&cluster, "shop");
    cluster.kill(Role::Server(primary)).expect("a running server");
    assert_eq!(redis.ask(&["SCARD", "set"]), Integer(2_000));

    cluster.run("ops", &["namespace", "delete", "shop"]).assert_code(2);
    admin(&cluster, "namespace delete shop --confirm shop");
    assert_closed(&mut redis);
    until_healthy(&client(&cluster));
    let new = create(&cluster, "shop");
    assert_error(&sidecar.connect().ask(&["AUTH", &old]), "WRONGPASS");
    assert_eq!(log_in(&sidecar, &new).ask(&["DBSIZE"]), Integer(0));
    wait::until("an empty cluster", TIMEOUT, || {
        let data = cluster.run("ops", &["status", "-o", "json"]).json()["data"].clone();
        if data["keys"] == 0 { Ok(()) } else { Err(data.to_string()) }
    });
}

#[test]
fn writes_without_effect_get_their_replies_when_the_primary_freezes() {
    let (cluster, sidecar) = start_with_spec(&ClusterSpec::default(), &["--timeout", "60s"]);
    let password = create(&cluster, "shop");
    let commands = [&["PERSIST", "job"][..], &["SET", "job", "2", "NX"], &["DEL", "absent"]];
    let mut connections = commands.map(|_| log_in(&sidecar, &password));
    connections.iter_mut().for_each(|redis| assert_eq!(redis.ask(&["SET", "job", "1"]), ok()));

    let primary = cluster.process(Role::Server(primary_of(&cluster, "shop"))).expect("it runs");
    pause(primary, cluster.config().path());
    connections.iter_mut().zip(commands).for_each(|(redis, command)| redis.send(command));
    assert_eq!(connections.each_mut().map(Redis::receive), [Integer(0), Null, Integer(0)]);
}

#[test]
fn applications_log_in_while_the_metaserver_is_down() {
    let (mut cluster, sidecar) = start_with_spec(&ClusterSpec::default(), &["--resp-threads", "1"]);
    let (shop, blog) = (create(&cluster, "shop"), create(&cluster, "blog --sharded"));
    assert_eq!(log_in(&sidecar, &shop).ask(&["INCR", "n"]), Integer(1));
    cluster.kill(Role::Meta).expect("it runs");
    assert_eq!(
        log_in(&sidecar, &blog).pipeline(&["MSET a 1 b 2 n 3", "DBSIZE"]),
        [ok(), Integer(3)]
    );
}

#[test]
fn the_first_login_at_a_sidecar_needs_no_metaserver() {
    let (mut cluster, sidecar) = start_with_spec(&ClusterSpec::default(), &["--resp-threads", "2"]);
    let shop = create(&cluster, "shop");
    assert_eq!(sidecar.connect().ask(&["DBSIZE"]), Integer(0), "the sidecar has a view");
    cluster.kill(Role::Meta).expect("it runs");
    let mut connections = [(); 2].map(|()| log_in(&sidecar, &shop));
    assert_eq!(connections.each_mut().map(|it| it.ask(&["INCR", "n"])), [Integer(1), Integer(2)]);
}

#[test]
fn a_namespace_fills_only_its_own_size_and_evicts_only_its_caches() {
    let (cluster, sidecar) = start_sidecar(1, &[]);
    let shop = create(&cluster, "shop --size 1MiB --cache-databases 2");
    let (mut redis, mut other) =
        (log_in(&sidecar, &shop), log_in(&sidecar, &create(&cluster, "blog")));
    let fill = |redis: &mut Redis, count: &str| {
        let script = "for i = 1, ARGV[1] do redis.call('set', i, string.rep('x', 10000)) end";
        assert_eq!(redis.ask(&["EVAL", script, "0", count]), Null);
    };
    assert_eq!(redis.ask(&["CONFIG", "GET", "maxmemory"]), texts(&["maxmemory", "1048576"]));
    for name in ["first", "second"] {
        let code = format!("#!lua name={name}\nredis.register_function('{name}', function() end)");
        assert_eq!(redis.ask(&["FUNCTION", "LOAD", &code]), text(name));
    }
    fill(&mut redis, "50");
    assert_eq!([redis.ask(&["SELECT", "2"]), other.ask(&["SELECT", "2"])], [ok(), ok()]);
    fill(&mut other, "300");
    fill(&mut redis, "300");
    let is_near_limit =
        |bytes: &Value| bytes.as_u64().is_some_and(|it| (900_000..=1 << 20).contains(&it));
    until_shown(&cluster, "shop", |it| is_near_limit(&it["bytes"]) && it["full"] == false);
    assert_eq!(redis.pipeline(&["SELECT 0", "DBSIZE"])[1], Integer(50));

    assert_eq!(redis.ask(&["RPUSH", "waiting", "1", "2"]), Integer(2));
    fill(&mut redis, "120");
    assert!(until_error(&mut redis, "SET more x", "OOM").contains("size of the namespace"));
    assert_error(&redis.ask(&["EVAL", "return redis.call('set', 'more', 'x')", "0"]), "OOM");
    assert_eq!(other.pipeline(&["SET more x", "DBSIZE"]), [ok(), Integer(301)]);
    assert_eq!(sidecar.connect().ask(&["SET", "more", "x"]), ok());
    assert!(admin(&cluster, "status").contains("FULL: shop"));
    assert_eq!(redis.ask(&["FUNCTION", "DELETE", "first"]), ok());
    assert_eq!(redis.ask_line("BLMOVE waiting active LEFT RIGHT 1"), text("1"));
    let consume = "local job = redis.call('lpop', KEYS[1]); return redis.call('set', 'done', job)";
    assert_eq!(redis.ask(&["EVAL", consume, "1", "waiting"]), ok());
    assert_eq!(redis.pipeline(&["RENAME done renamed", "MOVE renamed 1"]), [ok(), Integer(1)]);
    let producer = redis.pipeline(&["MULTI", "SET new 1", "RENAME new published", "EXEC"]);
    assert_error(&producer[3], "OOM");
    for (flags, first, is_accepted) in [
        ("", "del", true),
        ("", "getdel", true),
        ("", "persist", true),
        ("", "incr", false),
        ("#!lua\n", "del", false),
        ("#!lua flags=allow-oom\n", "incr", true),
    ] {
        let code = format!("{flags}redis.call('{first}', 'n'); return redis.call('set', 'a', 1)");
        let reply = redis.ask(&["EVAL", &code, "1", "a"]);
        assert_eq!(reply == ok(), is_accepted, "{code}: {reply:?}");
    }
    assert_eq!(redis.ask_line("CONFIG SET maxmemory 1048576"), ok());
    assert_eq!(redis.ask(&["FLUSHDB"]), ok());
    redis.until_ok("SET more x");
}

#[test]
fn a_sharded_cache_of_large_keys_fills_its_size_and_counts_its_own_removals() {
    let (cluster, sidecar) = start_sidecar(32, &[]);
    let cache = create(&cluster, "cache --sharded --size 8mb --cache-databases 0");
    let mut redis = log_in(&sidecar, &cache);
    let value = "x".repeat(200_000);
    let mut fill = |keys: std::ops::Range<u32>| {
        keys.for_each(|key| assert_eq!(redis.ask(&["SET", &key.to_string(), &value]), ok()));
    };
    let bytes = |shown: &Value| shown["bytes"].as_u64().unwrap_or(0);
    // Two keys exceed an equal share of a key set.
    fill(0..40);
    until_shown(&cluster, "cache", |shown| bytes(shown) > 8_000_000);
    assert_eq!(show(&cluster, "cache")["evicted_keys"], 0);
    fill(40..50);
    until_shown(&cluster, "cache", |shown| shown["evicted_keys"] != 0 && bytes(shown) <= 8 << 20);

    assert_eq!(redis.pipeline(&["SELECT 1", "SET brief 1 PX 1"]), [ok(), ok()]);
    wait::until("the counters in INFO", TIMEOUT, || {
        let info = redis.ask_text(&["INFO", "stats"]);
        let has_counted = info.contains("expired_keys:1\r") && !info.contains("evicted_keys:0");
        if has_counted { Ok(()) } else { Err(info) }
    });
    assert!(redis.ask_text(&["INFO"]).contains("total_connections_received:1\r"));
    let other = log_in(&sidecar, &create(&cluster, "other")).ask_text(&["INFO"]);
    assert!(other.contains("expired_keys:0") && other.contains("evicted_keys:0"), "{other}");
}

#[test]
fn an_offline_export_has_the_keys_of_one_namespace() {
    let (mut cluster, _sidecar) = start_with_spec(&one_server(2), &[]);
    for name in ["shop", "blog"] {
        create(&cluster, name);
        admin(&cluster, &format!("put owner {name} --namespace {name}"));
    }
    admin(&cluster, "put owner nobody");
    cluster.kill_all().expect("they run");
    for (name, line) in [("shop", "owner\tshop\n"), ("default", "owner\tnobody\n")] {
        let mut export = Command::new(BINARY);
        export.args(["--role", "server", "export", "--id", "1", "--namespace", name, "--config"]);
        let exported = Finished::run(export.arg(cluster.config().path()));
        assert_eq!(exported.assert_code(0).stdout, line);
    }
}

#[test]
fn sidecars_share_the_subscribers_of_a_namespace() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let second = Sidecar::start_named(&cluster, "second", &[]);
    for arguments in ["shop", "blog --sharded"] {
        let password = create(&cluster, arguments);
        let mut subscriber = log_in(&sidecar, &password);
        subscriber.ask(&["PSUBSCRIBE", "news*"]);
        let mut publisher = log_in(&second, &password);
        until_reply(&mut publisher, "PUBSUB NUMPAT", &Integer(1));
        assert_eq!(publisher.ask(&["PUBLISH", "news", arguments]), Integer(1));
        assert_eq!(subscriber.receive(), texts(&["pmessage", "news*", "news", arguments]));
        assert_eq!(second.connect().ask(&["PUBSUB", "NUMPAT"]), Integer(0));
        drop(subscriber);
        until_reply(&mut publisher, "PUBSUB NUMPAT", &Integer(0));
    }
}
