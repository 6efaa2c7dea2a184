//! Goal: no keyspace can read, change or infer the content of another.
//! Method: as for two users, with all keyspaces in one key set. The servers' checks are tested with
//! a client that names stored keys.

use redis_protocol::resp2::types::OwnedFrame::{Error, Integer};
use tandem::client::{ErrorKind, block_on};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Command, NamespaceAnswer, NamespaceRequest};
use tandem_protocol::system::{NotificationKind, SYSTEM_END};
use tandem_protocol::types::{Key, KeySet};

use super::super::users::{KEYS, VIEW, printed, run_every_command};
use super::super::{TIMEOUT, start_sidecar, text, texts};
use super::{create, log_in};
use crate::cluster::harness::client;
use crate::cluster::harness::sidecar::{Redis, ok};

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
        Command::Count { set, database: Some(keyspace.databases()[0]) },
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
    let snapshot = sidecar.connect().ask_text(&["SYNC"]);
    assert!(snapshot.contains("only an administrator"), "{snapshot}");
}
