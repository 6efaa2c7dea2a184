//! Goal: of two users behind one sidecar, neither can read, change or infer the other's keys.
//! Method: one user does everything that leaves a trace, with `secret` in each name and value. The
//! other runs every command on the victim's names, and its view of the sidecar must not change.

use std::fs;
use std::io::Read;
use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::{self, Array, BulkString, Error, Integer};
use tandem_local::ClusterSpec;

use super::{TIMEOUT, assert_error, client_id, confirmation, text, texts};
use crate::cluster::harness::sidecar::{Redis, Sidecar, ok};
use crate::cluster::harness::{TestCluster, one_server, wait};

/// The hashes of the passwords `one` and `two`.
const ONE: &str = "7692c3ad3540bb803c020b3aee66cd8887123234ea0c6e7143c0add73ff431ed";
const TWO: &str = "3fc4ccfe745870e2c0d99f71f30ff0656c8dedd41cc1d7d3d376b0dbe685e2f3";

const CLIENTS: &str = "[[client]]\nname = \"shop\"\n[[client]]\nname = \"blog\"\n[access]\n\
                       app = { write = [\"\"] }";

/// The victim's keys, without their prefix, and the commands that create them.
pub(super) const KEYS: [(&str, &str); 6] = [
    ("string", "SET {} secret"),
    ("list", "RPUSH {} secret"),
    ("hash", "HSET {} secret secret"),
    ("set", "SADD {} secret"),
    ("zset", "ZADD {} 1 secret"),
    ("stream", "XADD {} 1-1 secret secret"),
];

/// What these commands return depends only on the user's own actions.
pub(super) const VIEW: [&str; 16] = [
    "KEYS *",
    "SCAN 0 COUNT 1000",
    "DBSIZE",
    "RANDOMKEY",
    "INFO keyspace",
    "PUBSUB CHANNELS",
    "PUBSUB NUMPAT",
    "PUBSUB NUMSUB blog:secret",
    "PUBSUB SHARDCHANNELS",
    "FUNCTION LIST WITHCODE",
    "FUNCTION DUMP",
    "FCALL secret 0",
    // The hash of `return 'secret'`.
    "SCRIPT EXISTS aeb52935ae3459d8b80fe86ed66636ccee452ed6",
    "ACL USERS",
    "ACL LIST",
    "CLIENT KILL USER blog",
];

/// These would end the attacker's connection or change its mode. They are tried separately.
const MODAL: [&str; 10] = [
    "quit",
    "reset",
    "multi",
    "monitor",
    "subscribe",
    "psubscribe",
    "ssubscribe",
    "unsubscribe",
    "punsubscribe",
    "sunsubscribe",
];

fn write_users(cluster: &TestCluster, users: &[(&str, &str)]) -> String {
    let section =
        |(name, hash)| format!("[[user]]\nname = \"{name}\"\npassword_sha256 = \"{hash}\"\n");
    let path = cluster.directory().join("users.toml");
    fs::write(&path, users.iter().copied().map(section).collect::<String>())
        .expect("it is written");
    path.display().to_string()
}

fn start(grants: &str) -> (TestCluster, Sidecar) {
    let settings = vec![format!("{CLIENTS}\n{grants}")];
    let cluster = TestCluster::start_healthy(&ClusterSpec { settings, ..one_server(4) });
    let users = write_users(&cluster, &[("shop", ONE), ("blog", TWO)]);
    let sidecar = Sidecar::start(&cluster, &["--resp-users", &users, "--resp-flush"]);
    (cluster, sidecar)
}

fn log_in(sidecar: &Sidecar, user: &str, database: &str) -> Redis {
    let (mut redis, password) = (sidecar.connect(), if user == "shop" { "one" } else { "two" });
    assert_eq!(redis.ask(&["AUTH", user, password]), ok());
    assert_eq!(redis.ask(&["SELECT", database]), ok());
    redis
}

pub(super) fn printed(frame: &OwnedFrame) -> String {
    match frame {
        Array(items) => items.iter().map(printed).collect::<Vec<_>>().join(" "),
        BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => format!("{other:?}"),
    }
}

/// Runs every command with `key` in each position, and with the arguments of most syntaxes.
pub(super) fn run_every_command(attacker: &mut Redis, key: &str) {
    let names = printed(&attacker.ask(&["COMMAND", "LIST"]));
    let mut names = Vec::from_iter(names.split(' ').filter(|name| !MODAL.contains(name)));
    // A failed login can leave the connection without access.
    names.sort_by_key(|name| *name == "auth");
    assert!(names.len() > 200, "{names:?}");
    let arguments = [
        "K",
        "K 1",
        "K secre",
        "K 0 -1",
        "K 1 1",
        "K - +",
        "K * a b",
        "K shop:own",
        "shop:own K",
        "1 K",
        "1 K LEFT",
        "1 K MIN",
        "shop:own 1 K",
        "OR shop:own K",
        "STREAMS K 0",
        "USAGE K",
        "ENCODING K",
        "STREAM K",
        "K shop:own LEFT LEFT",
        "shop:list BY nosort GET K",
        "shop:own 1 K 0",
    ];
    // A blocking command would wait for the attacker's own key.
    let blocks = |name: &str, words: &str| name.starts_with("br") && words.starts_with("shop:own");
    for name in names {
        let blocks =
            |words: &str| blocks(name, words) || name.starts_with(['b']) && words.ends_with("K 0");
        let commands = arguments.iter().filter(|words| !blocks(words));
        let commands =
            Vec::from_iter(commands.map(|it| format!("{name} {}", it.replace('K', key))));
        let replies = attacker.pipeline(&Vec::from_iter(commands.iter().map(String::as_str)));
        for (command, reply) in commands.iter().zip(replies) {
            assert!(!printed(&reply).contains("secret"), "{command}: {reply:?}");
        }
    }
}

/// The victim `blog` uses `database`, and `shop` uses `own_database`.
fn users_are_isolated(grants: &str, own_database: &str, database: &str) {
    let (_cluster, sidecar) = start(grants);
    let (shop, blog) =
        (|| log_in(&sidecar, "shop", own_database), || log_in(&sidecar, "blog", database));
    let (mut attacker, mut victim, mut listener) = (shop(), blog(), blog());
    assert_eq!(attacker.ask(&["RPUSH", "shop:list", "1"]), Integer(1));
    let view = attacker.pipeline(&VIEW);
    assert_eq!(
        view[..3],
        [texts(&["shop:list"]), Array(vec![text("0"), texts(&["shop:list"])]), Integer(1)]
    );
    let events = format!("__key*@{database}__:*");
    let mut spies = [
        "MONITOR",
        "PSUBSCRIBE *",
        &format!("PSUBSCRIBE {events}"),
        "SUBSCRIBE blog:secret",
        "CLIENT TRACKING ON BCAST",
    ]
    .map(|command| {
        let mut spy = shop();
        spy.ask_raw(&["HELLO", "3"]);
        spy.ask_raw(&Vec::from_iter(command.split(' ')));
        spy
    });
    let own_subscriptions = attacker.pipeline(&VIEW);
    assert_eq!(attacker.ask(&["SLOWLOG", "RESET"]), ok());

    let library = "#!lua name=secret\nredis.register_function('secret', function() return 1 end)";
    victim.pipeline(&["CONFIG SET slowlog-log-slower-than 0", "CLIENT SETNAME secret"]);
    listener.ask(&["SUBSCRIBE", "blog:secret"]);
    assert_eq!(victim.ask(&["FUNCTION", "LOAD", library]), text("secret"));
    assert_eq!(
        victim.ask(&["SCRIPT", "LOAD", "return 'secret'"]),
        text("aeb52935ae3459d8b80fe86ed66636ccee452ed6")
    );
    for (name, create) in KEYS.into_iter().chain([("secret", "SET {} secret")]) {
        let reply = victim.pipeline(&[&create.replace("{}", &format!("blog:{name}"))]).remove(0);
        assert!(!matches!(reply, Error(_)), "{reply:?}");
    }
    assert_eq!(victim.ask(&["PUBLISH", "blog:secret", "secret"]), Integer(1));
    assert_eq!(listener.receive(), texts(&["message", "blog:secret", "secret"]));
    let dumps = KEYS.map(|(name, _)| format!("DUMP blog:{name}"));
    let dumps = dumps.each_ref().map(String::as_str);
    let stored = victim.pipeline(&dumps);

    let reports =
        attacker.pipeline(&["CLIENT LIST", "SLOWLOG GET -1", "INFO everything", "MEMORY STATS"]);
    assert!(
        reports.iter().all(|it| !printed(it).contains("blog") && !printed(it).contains("secret"))
    );
    assert_eq!(attacker.pipeline(&VIEW), own_subscriptions);
    for spy in &mut spies {
        // A monitor also gets the lines of the attacker's own commands.
        spy.send(&["ECHO", "last"]);
        let mut received = String::new();
        while !received.ends_with("$4\r\nlast\r\n") {
            received += &String::from_utf8_lossy(&spy.receive_raw());
        }
        let is_own = |line: &&str| {
            line.contains("NUMSUB") || line.contains("SUBSCRIBE") || line.contains("FCALL")
        };
        assert!(
            received
                .lines()
                .filter(|line| !is_own(line))
                .all(|line| !line.contains("secret") && !line.contains("blog:")),
            "{received}"
        );
    }

    // A key that exists and one that does not get the same refusal.
    assert_eq!(attacker.ask(&["SELECT", database]), ok());
    let read = "return redis.call('get', ARGV[1])";
    let function = "#!lua name=own\nredis.register_function('read', function(_, names) \
                    return redis.call('get', names[1]) end)";
    assert_eq!(attacker.ask(&["FUNCTION", "LOAD", function]), text("own"));
    for key in ["blog:string", "blog:absent"] {
        for command in [
            &["GET", key][..],
            &["EXISTS", key],
            &["WATCH", key],
            &["EVAL", read, "0", key],
            &["EVAL", read, "1", key, key],
            &["FCALL", "read", "0", key],
        ] {
            let reply = attacker.ask(command);
            assert!(matches!(&reply, Error(it) if it.contains("NOPERM")), "{command:?}: {reply:?}");
        }
        let transaction = ["UNWATCH", "MULTI", &format!("DEL {key}"), "EXEC"];
        assert_error(&attacker.pipeline(&transaction)[3], "NOPERM");
    }
    for (name, _) in KEYS {
        run_every_command(&mut attacker, &format!("blog:{name}"));
        assert_eq!(attacker.ask(&["SELECT", database]), ok());
    }
    attacker.pipeline(&[
        "FLUSHDB",
        "FLUSHALL",
        "FUNCTION FLUSH",
        "SCRIPT FLUSH",
        "CLIENT KILL TYPE pubsub",
        "PUBLISH blog:secret forged",
    ]);

    assert_eq!(victim.pipeline(&dumps), stored);
    let kept = [
        "DBSIZE",
        "FCALL secret 0",
        "EVALSHA aeb52935ae3459d8b80fe86ed66636ccee452ed6 0",
        "PUBLISH blog:secret last",
    ];
    assert_eq!(victim.pipeline(&kept), [Integer(7), Integer(1), text("secret"), Integer(1)]);
    assert_eq!(listener.receive(), texts(&["message", "blog:secret", "last"]));
}

#[test]
fn users_with_prefixes_are_isolated() {
    users_are_isolated("shop = { write = [\"shop:\"] }\nblog = { write = [\"blog:\"] }", "0", "0");
}

#[test]
fn users_with_databases_are_isolated() {
    users_are_isolated("shop = { databases = [1] }\nblog = { databases = [2] }", "1", "2");
}

#[test]
fn the_seed_of_one_user_does_not_decide_the_numbers_of_another() {
    let (_cluster, sidecar) = start("shop = { databases = [1] }\nblog = { databases = [2] }");
    let (mut shop, mut blog) = (log_in(&sidecar, "shop", "1"), log_in(&sidecar, "blog", "2"));
    let draw = "return {math.random(1e9), math.random(1e9)}";
    for seed in (0..10).map(|seed| format!("math.randomseed({seed})")) {
        let predicted = blog.ask(&["EVAL", &format!("{seed} {draw}"), "0"]);
        blog.ask(&["EVAL", &seed, "0"]);
        let drawn = shop.ask(&["EVAL", draw, "0"]);
        assert!(matches!(drawn, Array(_)) && drawn != predicted, "{drawn:?}");
    }
}

#[test]
fn users_and_passwords_are_reloaded() {
    let (mut cluster, sidecar) = start("shop = { databases = [1] }\nblog = { databases = [2] }");
    let (mut shop, mut blog) = (log_in(&sidecar, "shop", "1"), log_in(&sidecar, "blog", "2"));
    let mut other = sidecar.connect();
    assert_error(&other.ask(&["GET", "a"]), "NOAUTH");
    for command in ["AUTH shop two", "AUTH nobody one", "AUTH one", "AUTH default one"] {
        assert_error(&other.pipeline(&[command])[0], "WRONGPASS");
    }
    other.ask(&["HELLO", "2", "AUTH", "blog", "two"]);
    assert_eq!(other.pipeline(&["ACL WHOAMI", "ACL USERS"]), [text("blog"), texts(&["blog"])]);

    cluster.append_config("[[client]]\nname = \"later\"");
    cluster.renew_all(Duration::from_secs(86_400)).expect("new certificates");
    write_users(&cluster, &[("shop", TWO), ("later", ONE)]);
    sidecar.connect().until_ok("AUTH later one");
    sidecar.connect().until_ok("AUTH shop two");
    assert_error(&sidecar.connect().ask(&["AUTH", "shop", "one"]), "WRONGPASS");
    assert_eq!(shop.ask(&["SET", "a", "1"]), ok());
    wait::until("the end of the removed user's connection", TIMEOUT, || {
        match blog.stream().read(&mut [0]) {
            Ok(0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn changes_of_permissions_and_of_the_user_are_not_silent() {
    let (mut cluster, sidecar) =
        start("shop = { databases = [2] }\nblog = { read = [\"\"], write = [\"blog:\"] }");
    let library = "#!lua name=own\nredis.register_function('one', function() return 1 end)";
    let (mut blog, mut subscriber) = (log_in(&sidecar, "blog", "0"), log_in(&sidecar, "shop", "2"));
    assert_eq!(blog.ask(&["FUNCTION", "LOAD", library]), text("own"));
    let generated = library.replace(
        "('one', function() return 1 end)",
        "{function_name = 'two', callback = function() end, description = ('x'):rep(1e6)}",
    );
    assert_error(
        &blog.ask(&["FUNCTION", "LOAD", "REPLACE", &generated]),
        "ERR the library generates",
    );
    let replies =
        blog.pipeline(&["FCALL one 0", "WATCH blog:a", "AUTH shop one", "MULTI", "PING", "EXEC"]);
    assert_eq!((&replies[0], &replies[5]), (&Integer(1), &OwnedFrame::Null));

    // The user's channels move to database 1.
    subscriber.ask(&["SUBSCRIBE", "news"]);
    let config = cluster.config_text();
    cluster.rewrite(&config.replace("databases = [2]", "databases = [1, 2]")).expect("it is valid");
    assert_eq!(subscriber.stream().read(&mut [0]).ok(), Some(0));
}

#[test]
fn tracking_covers_the_keys_of_a_widened_grant() {
    let (mut cluster, sidecar) =
        start("shop = { write = [\"shop:\"] }\nblog = { write = [\"blog:\"] }");
    let [mut reader, mut subscriber, mut writer] =
        ["shop", "shop", "blog"].map(|user| log_in(&sidecar, user, "0"));
    let id = client_id(&mut subscriber);
    assert!(matches!(subscriber.ask(&["SUBSCRIBE", "__redis__:invalidate"]), Array(_)));
    assert_eq!(reader.pipeline(&[&format!("CLIENT TRACKING ON REDIRECT {id}")]), [ok()]);

    let config = cluster.config_text();
    let widened = config.replace("shop = { write", "shop = { read = [\"blog:\"], write");
    cluster.rewrite(&widened).expect("it is valid");
    wait::until("the new permission", TIMEOUT, || match reader.ask(&["GET", "blog:a"]) {
        Error(message) => Err(message),
        _ => Ok(()),
    });
    assert_eq!(writer.ask(&["SET", "blog:a", "1"]), ok());
    let Array(message) = subscriber.receive() else { panic!("no message") };
    assert!([texts(&["blog:a"]), OwnedFrame::Null].contains(&message[2]), "{message:?}");
}

#[test]
fn users_that_read_more_than_they_write() {
    let (_cluster, sidecar) = start(
        "shop = { read = [\"\"], write = [\"shop:\"] }\nblog = { read = [\"\"], databases = [1] }",
    );
    let mut shop = log_in(&sidecar, "shop", "0");
    assert_eq!(
        shop.pipeline(&["ACL LIST"]),
        [texts(&["user shop on ~shop:* &shop:* %R~* &* +@all"])]
    );
    let subscribed = log_in(&sidecar, "blog", "1").ask(&["SUBSCRIBE", "news"]);
    assert_eq!(subscribed, confirmation("subscribe", "news", 1));
}

#[test]
fn a_flush_skips_the_keys_that_a_user_may_only_read() {
    let (_cluster, sidecar) =
        start("shop = { read = [\"\"], write = [\"shop:\"] }\nblog = { write = [\"blog:\"] }");
    assert_eq!(log_in(&sidecar, "blog", "0").ask(&["SET", "blog:a", "1"]), ok());
    let replies = log_in(&sidecar, "shop", "0").pipeline(&["SET shop:a 1", "FLUSHDB", "KEYS *"]);
    assert_eq!(replies, [ok(), ok(), texts(&["blog:a"])]);
}

#[test]
fn a_failed_hello_and_a_transaction_keep_the_user() {
    let (_cluster, sidecar) = start("shop = { databases = [1] }\nblog = { databases = [2] }");
    let mut redis = log_in(&sidecar, "shop", "1");
    assert_error(&redis.ask(&["HELLO", "2", "AUTH", "blog", "two", "SETNAME", "a b"]), "ERR");
    for login in ["AUTH blog two", "HELLO 2 AUTH blog two"] {
        assert_error(&redis.pipeline(&["MULTI", login, "SET a 1", "EXEC"])[3], "EXECABORT");
    }
    assert_eq!(redis.pipeline(&["ACL WHOAMI", "EXISTS a"]), [text("shop"), Integer(0)]);
}
