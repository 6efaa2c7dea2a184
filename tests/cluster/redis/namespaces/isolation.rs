//! Goal: no keyspace can read, change or infer the content of another.
//! Method: as for two users, with all keyspaces in one key set. The servers' checks are tested with
//! a client that names stored keys.

use std::io::Read as _;

use redis_protocol::resp2::types::OwnedFrame::{Error, Integer, Null};
use tandem::client::{ErrorKind, block_on};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Command, NamespaceAnswer, NamespaceRequest, Reply};
use tandem_protocol::system::{NotificationKind, SYSTEM_END};
use tandem_protocol::types::{Key, KeySet};

use super::super::users::{KEYS, VIEW, printed, run_every_command};
use super::super::{TIMEOUT, start_sidecar, text, texts};
use super::{create, log_in, until_shown};
use crate::cluster::harness::sidecar::{Redis, ok};
use crate::cluster::harness::{client, path_text};

fn assert_isolated(attacker: &dyn Fn() -> Redis, victim: &dyn Fn() -> Redis) {
    let mut spies =
        ["MONITOR", "PSUBSCRIBE *", "SUBSCRIBE blog:secret", "CLIENT TRACKING ON BCAST"].map(
            |command| {
                let mut spy = attacker();
                spy.ask_raw(&["HELLO", "3"]);
                spy.ask_raw(&Vec::from_iter(command.split(' ')));
                spy
            },
        );
    let (mut attacker, mut listener, mut victim) = (attacker(), victim(), victim());
    let view = attacker.pipeline(&VIEW[..13]);

    let library = "#!lua name=secret\nredis.register_function('secret', function() return 1 end)";
    victim.pipeline(&["CONFIG SET slowlog-log-slower-than 0", "CLIENT SETNAME secret"]);
    listener.ask(&["SUBSCRIBE", "blog:secret"]);
    assert_eq!(victim.ask(&["FUNCTION", "LOAD", library]), text("secret"));
    victim.ask(&["SCRIPT", "LOAD", "return 'secret'"]);
    for (name, create) in KEYS.into_iter().chain([("secret", "SET {} secret")]) {
        let reply = victim.ask_line(&create.replace("{}", &format!("blog:{name}")));
        assert!(!matches!(reply, Error(_)), "{reply:?}");
    }
    assert_eq!(victim.ask(&["PUBLISH", "blog:secret", "secret"]), Integer(1));
    assert_eq!(listener.receive(), texts(&["message", "blog:secret", "secret"]));
    let dumps = KEYS.map(|(name, _)| format!("DUMP blog:{name}"));
    let dumps = dumps.each_ref().map(String::as_str);
    let stored = victim.pipeline(&dumps);

    assert_eq!(attacker.pipeline(&VIEW[..13]), view);
    let reports = attacker.pipeline(&["CLIENT LIST", "ACL LIST", "INFO everything"]);
    assert!(
        reports.iter().all(|it| !printed(it).contains("blog") && !printed(it).contains("secret"))
    );
    // This message follows everything that the spies could have received.
    attacker.pipeline(&["SET last last", "PUBLISH blog:secret last"]);
    for spy in &mut spies {
        let mut received = String::new();
        while !received.contains("last") {
            received = String::from_utf8_lossy(&spy.receive_raw()).into_owned();
            let is_own =
                ["NUMSUB", "SUBSCRIBE", "FCALL", "last"].iter().any(|it| received.contains(it));
            assert!(
                is_own || !received.contains("secret") && !received.contains("blog:"),
                "{received}"
            );
        }
    }
    drop(spies);

    for name in ["string", "list"] {
        attacker.pipeline(&["SELECT 0", "FLUSHALL"]);
        run_every_command(&mut attacker, &format!("blog:{name}"));
        if attacker.ask(&["ECHO", "served"]) != text("served") {
            attacker.ask(&["RESET"]);
        }
        assert_eq!(attacker.ask(&["ECHO", "served"]), text("served"));
    }
    attacker.pipeline(&["FLUSHALL", "FUNCTION FLUSH", "SCRIPT FLUSH", "CLIENT KILL TYPE pubsub"]);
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
fn two_namespaces_in_one_key_set_are_isolated() {
    let (cluster, sidecar) = start_sidecar(1, &[]);
    let (shop, blog) = (create(&cluster, "shop"), create(&cluster, "blog"));
    assert_isolated(&|| log_in(&sidecar, &shop), &|| log_in(&sidecar, &blog));
}

#[test]
fn a_namespace_is_isolated_from_the_shared_keyspace() {
    let (cluster, sidecar) = start_sidecar(1, &["--resp-flush"]);
    let blog = create(&cluster, "blog");
    assert_isolated(&|| sidecar.connect(), &|| log_in(&sidecar, &blog));
}

#[test]
fn the_shared_keyspace_is_isolated_from_a_sharded_namespace() {
    let (cluster, sidecar) = start_sidecar(4, &[]);
    let shop = create(&cluster, "shop --sharded");
    assert_isolated(&|| log_in(&sidecar, &shop), &|| sidecar.connect());
}

#[test]
fn servers_refuse_an_unrestricted_client_that_lacks_the_password() {
    let (cluster, sidecar) = start_sidecar(1, &[]);
    let password = create(&cluster, "blog");
    assert_eq!(log_in(&sidecar, &password).ask(&["SET", "key", "secret"]), ok());
    let connect =
        |name| tandem::client::Client::builder(cluster.config(), name).and_then(|it| it.connect());
    let list = |client: &tandem::client::Client| {
        let request = NamespaceRequest::List { known_version: 0 };
        match block_on(client.ask_about_namespaces(request, TIMEOUT)) {
            Ok(NamespaceAnswer::List { namespaces, .. }) => namespaces,
            other => panic!("{other:?}"),
        }
    };
    let listed = list(&connect("ops").expect("it is listed"));
    let keyspace = Keyspace::Namespace(listed.named("blog").expect("it exists").0);
    let key = keyspace.qualify(&"key".into());

    let app = connect("app").expect("it is listed");
    assert!(list(&app).is_unused());
    let (session, set) = (app.session(), KeySet(0));
    let watch = |prefix| Command::Watch { set, prefix, after: None, bytes_max: 1 };
    for command in [
        Command::Get { key: key.clone() },
        Command::Delete { key: key.clone() },
        Command::Count { set, database: Some(keyspace.first_database()) },
        watch(key.clone()),
        watch(NotificationKind::AllEvents.row_key(keyspace.prefix())),
    ] {
        let refused = block_on(session.engine().execute(command.clone())).map_err(|it| it.kind());
        assert_eq!(refused.err(), Some(ErrorKind::PermissionDenied), "{command:?}");
    }
    for prefix in
        [Key::new(), Key::from_static(SYSTEM_END), key.slice(..keyspace.prefix().len() - 1)]
    {
        let found = block_on(session.scan(prefix, Default::default()).next());
        assert!(!matches!(found, Ok(Some(_))), "{found:?}");
    }
    assert_eq!(block_on(client(&cluster).session().count_keys()).ok(), Some(0));
}

#[test]
fn a_clients_snapshot_has_no_row_or_page_of_another_keyspace() {
    let (cluster, sidecar) = start_sidecar(2, &[]);
    let passwords = ["shop", "blog --sharded"].map(|arguments| create(&cluster, arguments));
    let connect = |index: usize| {
        passwords.get(index).map_or_else(|| sidecar.connect(), |it| log_in(&sidecar, it))
    };
    let owners = ["of-shop", "of-blog", "of-nobody"];
    let fill = "for i = 1, 9000 do redis.call('rpush', ARGV[1], ARGV[1] .. i) end \
                for i = 1, 9000 do redis.call('set', ARGV[1] .. i, i, 'ex', 9000) end";
    for (index, owner) in owners.iter().enumerate() {
        assert_eq!(connect(index).ask(&["EVAL", fill, "0", owner]), Null);
    }

    let file = cluster.directory().join("sync.rdb");
    for (index, owner) in owners.iter().enumerate() {
        let (mut replica, mut received) = (connect(index), Vec::new());
        replica.send(&["SYNC"]);
        replica.stream().read_to_end(&mut received).expect("the sidecar closes the connection");
        let start = received.windows(5).position(|bytes| bytes == b"REDIS").expect("an RDB file");
        std::fs::write(&file, &received[start..]).expect("the directory is writable");
        let mut copy = log_in(&sidecar, &create(&cluster, owner));
        cluster.run_ok("ops", &["import", path_text(&file), "--namespace", owner]);
        let counts = copy.pipeline(&["DBSIZE", &format!("LLEN {owner}")]);
        assert_eq!(counts, [Integer(9_001), Integer(9_000)], "{owner}");
    }

    // The rows themselves are filtered by the servers, and not by the sidecar.
    let app = tandem::client::Client::builder(cluster.config(), "app").and_then(|it| it.connect());
    let (session, mut text) = (app.expect("it is listed").session(), String::new());
    for set in [0, 1].map(KeySet) {
        let mut after = None;
        loop {
            let (items_max, bytes_max) = (500, 1 << 20);
            let scan = Command::ScanRows { set, after, items_max, bytes_max, may_skip: true };
            let page = block_on(session.engine().execute(scan)).expect("a page");
            text += &format!("{page:?}");
            after = match page {
                Reply::Skipped { through, .. } => Some(through),
                Reply::Rows { mut rows, more: true, .. } => rows.pop().map(|row| row.key),
                _ => break,
            };
        }
    }
    assert_eq!(owners.map(|owner| text.contains(owner)), [false, false, true]);
}

#[test]
fn the_scripts_of_a_namespace_leave_memory_for_those_of_another() {
    let (cluster, sidecar) = start_sidecar(1, &["--resp-script-memory", "128MiB"]);
    let [shop, blog] = ["shop", "blog"].map(|name| create(&cluster, name));
    let allocate = "local all = {} for i = 1, 80 do all[i] = string.rep(i, 500000) end";
    let (endless, mut hogs) = (format!("{allocate} while true do end"), Vec::new());
    for _ in 0..3 {
        let mut hog = log_in(&sidecar, &blog);
        hog.send(&["EVAL", &endless, "0"]);
        hogs.push(hog);
    }
    until_shown(&cluster, "blog", |shown| shown["errors_per_minute"] != 0);
    assert_eq!(log_in(&sidecar, &shop).ask(&["EVAL", allocate, "0"]), Null);

    let mut operator = log_in(&sidecar, &blog);
    while operator.ask(&["SCRIPT", "KILL"]) == ok() {}
    let errors = Vec::from_iter(hogs.iter_mut().map(|hog| printed(&hog.receive())));
    assert!(errors.iter().any(|error| error.contains("scripts of its namespace")), "{errors:?}");
}
