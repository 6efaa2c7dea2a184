//! Goal: more databases, `CONFIG SET`, a declaration and a change of the layout apply to the whole
//! cluster, and lose no key.
//! Method: the commands of the manual, observed through sidecars.

use redis_protocol::resp2::types::OwnedFrame::{Integer, Null};
use tandem::client::block_on;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, SettingsRequest};
use tandem_protocol::settings::NamespaceChange;

use super::super::{
    TIMEOUT, assert_error, start_sidecar, start_with_spec, text, texts, until_error, until_reply,
};
use super::tools::{content, fill};
use super::{admin, assert_closed, create, log_in, password_in, show, until_shown};
use crate::cluster::harness::path_text;
use crate::cluster::harness::sidecar::{Redis, Sidecar, ok};

const OUT_OF_RANGE: &str = "ERR DB index is out of range";

#[test]
fn a_namespace_has_more_databases_on_request_and_the_tools_keep_them() {
    let (cluster, sidecar) = start_sidecar(2, &[]);
    let mut redis = log_in(&sidecar, &create(&cluster, "shop"));
    let script =
        ["EVAL", "redis.call('select', 254); return redis.call('incr', KEYS[1])", "1", "n"];
    for mut limited in [log_in(&sidecar, &create(&cluster, "small")), sidecar.connect()] {
        let replies = limited.pipeline(&["SELECT 16", "MOVE a 16", "COPY a b DB 16"]);
        replies.iter().for_each(|reply| assert_error(reply, OUT_OF_RANGE));
        assert_error(&limited.ask(&script), OUT_OF_RANGE);
        limited.pipeline(&["MULTI", "SELECT 16", "SET stays here", "EXEC"]);
        assert_eq!(limited.ask(&["GET", "stays"]), text("here"));
    }

    admin(&cluster, "namespace set shop --databases 255");
    cluster.run("ops", &["namespace", "set", "shop", "--databases", "16"]).assert_code(5);
    until_reply(&mut redis, "CONFIG GET databases", &texts(&["databases", "255"]));
    assert_eq!(redis.ask(&script), Integer(1));
    assert_eq!(redis.pipeline(&["RPUSH list x", "MOVE list 16"]), [Integer(1), Integer(1)]);
    let keys = |redis: &mut Redis| redis.ask_text(&["INFO", "keyspace"]);
    let expected = keys(&mut redis);
    assert!(expected.contains("db16:keys=1") && expected.contains("db254:keys=1"), "{expected}");

    let paths = ["dump.rdb", "keys.jsonl", "backup"].map(|name| cluster.directory().join(name));
    let [rdb, lines, backup] = paths.each_ref().map(|path| path_text(path));
    admin(&cluster, &format!("export --namespace shop --rdb {rdb}"));
    std::fs::write(lines, admin(&cluster, "export --namespace shop -o json")).expect("a file");
    admin(&cluster, &format!("admin backup {backup}"));
    let ways = [
        format!("import {rdb} --namespace NAME"),
        format!("import {lines} --namespace NAME"),
        format!("admin restore {backup} --from-namespace shop --namespace NAME"),
        "namespace copy NAME --from shop".to_owned(),
    ];
    for (index, way) in ways.iter().enumerate() {
        let name = format!("copy-{index}");
        let (password, way) = (create(&cluster, &name), way.replace("NAME", &name));
        let refused = cluster.run("ops", &Vec::from_iter(way.split(' ')));
        assert!(!refused.is_success() && refused.stderr.contains("--databases"), "{refused:?}");
        admin(&cluster, &format!("namespace set {name} --databases 255"));
        admin(&cluster, &way);
        assert_eq!(keys(&mut log_in(&sidecar, &password)), expected, "{way}");
    }
    assert_eq!(redis.pipeline(&["FLUSHALL", "SELECT 254", "GET n"]), [ok(), ok(), Null]);
}

#[test]
fn config_set_reaches_every_sidecar_and_no_other_namespace() {
    let (mut cluster, first) = start_with_spec(&ClusterSpec::default(), &["--timeout", "5s"]);
    let second = Sidecar::start_named(&cluster, "second", &[]);
    let [shop, blog] = ["shop", "blog"].map(|name| create(&cluster, name));
    let (mut writer, mut subscriber) = (log_in(&first, &shop), log_in(&second, &shop));
    let (set, get) = ("CONFIG SET notify-keyspace-events Eg hz 50", "CONFIG GET notify-*");
    let [enabled, initial] =
        ["gE", "AKE"].map(|classes| texts(&["notify-keyspace-events", classes]));
    assert_eq!(writer.pipeline(&[set, get]), [ok(), enabled.clone()]);

    until_reply(&mut subscriber, get, &enabled);
    subscriber.ask(&["SUBSCRIBE", "__keyevent@0__:del"]);
    writer.pipeline(&["SET key 1", "DEL key"]);
    assert_eq!(subscriber.receive(), texts(&["message", "__keyevent@0__:del", "key"]));
    assert_eq!(log_in(&second, &blog).ask_line(get), initial);
    let later = Sidecar::start_named(&cluster, "later", &[]);
    assert_eq!(log_in(&later, &shop).ask_line("CONFIG GET hz"), texts(&["hz", "50"]));

    // Libraries set their parameters at each start, which must work without a metaserver.
    cluster.kill(Role::Meta).expect("it runs");
    assert_eq!(writer.ask_line(set), ok());
    assert_error(&writer.ask_line("CONFIG SET hz 60"), "ERR CONFIG SET failed");
}

#[test]
fn apply_creates_changes_and_rotates_what_the_file_declares() {
    let (cluster, sidecar) = start_sidecar(2, &[]);
    let write = |name: &str, text: &str| {
        std::fs::write(cluster.directory().join(name), text).expect("it is writable");
    };
    let file = cluster.directory().join("namespaces.toml");
    let apply = |shop: &str| {
        let blog = "[[namespace]]\nname = \"blog\"\nsharded = true";
        let shop = format!("[[namespace]]\nname = \"shop\"\npassword_file = \"password\"\n{shop}");
        write("namespaces.toml", &format!("{blog}\n{shop}"));
        cluster.run("ops", &["namespace", "apply", path_text(&file)])
    };
    write("password", "tandem_weak");
    apply("").assert_code(2);
    assert!(admin(&cluster, "namespace list").starts_with("no namespaces"));

    let [old, new] = ["a", "b"].map(|letter| format!("tandem_{}", letter.repeat(22)));
    write("password", &format!("{old}\r\n"));
    let created = apply("size = \"2MiB\"\ncache_databases = [1]").assert_code(0).stdout;
    let url = created.lines().find_map(|line| line.strip_prefix("blog: created "));
    log_in(&sidecar, &password_in(url.expect("a generated password")));
    let mut redis = log_in(&sidecar, &old);
    assert_eq!(redis.pipeline(&["SET key 1", "CONFIG SET hz 50"]), [ok(), ok()]);
    assert_eq!(show(&cluster, "shop")["bytes_max"], 2 << 20);

    write("password", &new);
    let changed = "blog: unchanged\nshop: changed size 2097152 -> none; cache_databases [1] -> []; \
                   password; end the previous one with \
                   `tandem namespace rotate-password shop --retire`\n";
    assert_eq!(apply("").stdout, changed);
    assert_eq!(apply("").stdout, "blog: unchanged\nshop: unchanged\n");
    assert!(show(&cluster, "shop")["bytes_max"].is_null());
    assert_eq!(
        [redis.ask_line("GET key"), log_in(&sidecar, &new).ask_line("GET key")],
        [text("1"), text("1")]
    );
    assert!(apply("sharded = true").assert_code(5).stderr.contains("namespace reshard shop"));

    write("password", &format!("{new}c"));
    assert!(apply("").assert_code(5).stderr.contains("a rotation is in progress"));
    write("password", &new);
    for arguments in [" --retire", "", " --retire"] {
        admin(&cluster, &format!("namespace rotate-password shop{arguments}"));
    }
    assert_eq!(apply("").stdout, "blog: unchanged\nshop: unchanged\n", "it stays retired");
}

#[test]
fn resharding_keeps_the_password_the_options_and_every_acknowledged_write() {
    let (cluster, sidecar) = start_sidecar(8, &[]);
    let password = create(&cluster, "shop --size 1GiB --databases 20");
    let mut redis = log_in(&sidecar, &password);
    fill(&mut redis, "shop");
    // The tools write the keys of other databases and namespaces with such names.
    assert_error(&redis.ask(&["SET", "\0tandem{db7}/string", "1"]), "ERR keys that start with");
    assert_eq!(redis.ask(&["SET", "counter", "0"]), ok());
    let backup = cluster.directory().join("backup");
    admin(&cluster, &format!("admin backup {}", path_text(&backup)));
    let before = content(&mut redis);
    until_shown(&cluster, "shop", |shown| shown["connections"] == 1);
    cluster.run("ops", &["namespace", "reshard", "shop", "--sharded", "on"]).assert_code(5);

    for switch in ["on", "off"] {
        let mut writer = log_in(&sidecar, &password);
        let acknowledged = std::thread::scope(|scope| {
            let count = scope.spawn(|| {
                let mut last = 0;
                while let Ok(Integer(count)) = writer.try_ask(&["INCR", "counter"]) {
                    last = count;
                }
                last
            });
            admin(&cluster, &format!("namespace reshard shop --sharded {switch} --disconnect"));
            count.join().expect("it does not panic")
        });
        assert_closed(&mut redis);
        redis = log_in(&sidecar, &password);
        assert_eq!(content(&mut redis), before);
        let Integer(count) = redis.ask(&["INCRBY", "counter", "0"]) else { panic!("no counter") };
        assert!((acknowledged..=acknowledged + 1).contains(&count), "{acknowledged} {count}");
        let shown = show(&cluster, "shop");
        assert_eq!(shown["sharded"], switch == "on");
        assert_eq!([&shown["bytes_max"], &shown["databases"]], [1 << 30, 20]);
    }
    assert!(!admin(&cluster, "namespace list").contains("reshard"));

    assert_eq!(redis.ask(&["FLUSHALL"]), ok());
    admin(&cluster, &format!("admin restore {} --over", path_text(&backup)));
    assert_eq!(content(&mut redis), before);
}

#[test]
fn an_offline_namespace_takes_no_write_and_sends_none_to_the_shared_keyspace() {
    let (cluster, sidecar) = start_sidecar(2, &[]);
    let password = create(&cluster, "shop");
    admin(&cluster, "put key before --namespace shop");
    let client =
        tandem::client::Client::builder(cluster.config(), "ops").and_then(|it| it.connect());
    let client = client.expect("it is listed");
    let settings =
        |request| match block_on(client.request(ClusterRequest::Settings(request), TIMEOUT)) {
            Ok(ClusterAnswer::Settings(report)) => report.current.namespaces,
            other => panic!("{other:?}"),
        };
    let (prefix, mut namespace) = settings(SettingsRequest::Show).live.pop_first().expect("shop");
    (namespace.revision, namespace.options.is_offline) = (1, true);
    settings(SettingsRequest::Namespace(NamespaceChange::Update { prefix, namespace }));
    // This waits until the servers have the change.
    create(&cluster, "other");

    cluster.run("ops", &["put", "key", "lost", "--namespace", "shop"]).assert_code(5);
    let logins = [
        format!("AUTH {password}"),
        format!("HELLO 2 AUTH default '\"{password}\"'"),
        "AUTH shop changeme".to_owned(),
        format!("HELLO 2 AUTH default {password} SETNAME 'my app'"),
        format!("HELLO 2 AUTH {password}"),
        format!("AUTH default {password} extra"),
    ];
    let errors = ["TRYAGAIN", "WRONGPASS", "WRONGPASS", "ERR", "ERR", "ERR"];
    for (login, error) in logins.iter().zip(errors) {
        let replies = sidecar.connect().pipeline(&[login, "SET key lost"]);
        assert_error(&replies[0], error);
        assert_error(&replies[1], "NOAUTH");
    }
    admin(&cluster, "namespace reshard shop --sharded off");
    assert_eq!(log_in(&sidecar, &password).ask(&["GET", "key"]), text("before"));
    let backup = cluster.directory().join("backup");
    let partial = cluster.run("app", &["admin", "backup", path_text(&backup)]).assert_code(0);
    assert!(partial.stderr.contains("only an administrator's backup"), "{}", partial.stderr);
    for command in ["import", "verify", "cutover"] {
        let refused = cluster.run("ops", &[command, "redis://127.0.0.1:1/16"]).assert_code(2);
        assert!(refused.stderr.contains("cannot import database 16"), "{}", refused.stderr);
    }
}

#[test]
fn a_leftover_password_is_ignored_until_the_cluster_has_a_namespace() {
    let (cluster, sidecar) = start_sidecar(2, &[]);
    let commands = ["AUTH default my_tandem_password", "ECHO served"];
    assert_eq!(sidecar.connect().pipeline(&commands)[1], text("served"));
    create(&cluster, "shop");
    assert_error(&sidecar.connect().pipeline(&commands)[1], "NOAUTH");
}

#[test]
fn the_size_and_a_reshard_apply_at_a_sidecar_with_an_administrators_certificate() {
    let (cluster, _) = start_sidecar(2, &[]);
    let socket = cluster.directory().join("admin.sock");
    let sidecar = Sidecar::spawn(&mut cluster.client("ops"), socket);
    let mut redis = log_in(&sidecar, &create(&cluster, "shop --size 10"));
    until_error(&mut redis, "SET key value", "OOM");
    admin(&cluster, "namespace reshard shop --sharded on --disconnect");
    assert_closed(&mut redis);
}
