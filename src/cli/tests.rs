//! Goal: arguments mean what the help says, and what does not go together is refused.
//! Method: parse command lines and compare what they mean.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::CommandFactory;
use tandem_client::WriteTo;
use tandem_protocol::message::Expect;
use tandem_protocol::types::{Incarnation, KeySet, LossEpoch, Member, Op, Revision, ServerId};
use tandem_redis::Listen;
use tandem_server::Format;
use tandem_server::process_config::Overrides;

use super::arguments::Arguments;
use super::meaning::Invocation;
use super::understand;
use crate::run::{Action, ClientRequest, Import, Input, Layout, Leased, Leasing, ReviveSets, Step};

fn parse(line: &str) -> Result<Invocation, String> {
    parse_words(line.split(' ').map(OsString::from))
}

fn parse_words(words: impl Iterator<Item = OsString>) -> Result<Invocation, String> {
    let words = std::iter::once(OsString::from("tandem")).chain(words);
    understand(words).map_err(|error| {
        assert_eq!(error.exit_code(), 2, "{error}");
        error.to_string()
    })
}

fn action(line: &str) -> Action {
    match parse(line) {
        Ok(Invocation::Client { request, .. }) => request.action,
        other => panic!("{line} is {other:?}"),
    }
}

fn usual_import() -> Import {
    Import {
        path: PathBuf::new(),
        prefix: Bytes::new(),
        outstanding: 64,
        layout: Layout::Recognised,
        encoding: None,
        leased: Leased::Refuse,
    }
}

#[test]
fn the_arguments_are_consistent() {
    Arguments::command().debug_assert();
}

#[test]
fn a_transaction_has_steps() {
    let steps = vec![Step::Get("a b".into()), Step::Put("c".into(), "--text".into())];
    let words = ["txn", "get 'a b'", "put c --text"].map(OsString::from);
    match parse_words(words.into_iter()) {
        Ok(Invocation::Client { request, .. }) => {
            assert_eq!(request.action, Action::Transact { steps });
        }
        other => panic!("{other:?}"),
    }
    assert!(parse("txn").is_err());
    assert!(parse("txn frobnicate").is_err_and(|words| words.contains("put KEY VALUE")));
}

#[test]
fn a_side_car_listens_where_it_is_told() {
    let listen = |line: &str| match parse(line) {
        Ok(Invocation::Resp { resp, .. }) => Ok(resp.listen),
        Ok(other) => panic!("{line} is {other:?}"),
        Err(words) => Err(words),
    };
    let local = Listen::Tcp("127.0.0.1:6379".to_owned());
    assert_eq!(listen("--role client --resp 6379"), Ok(local.clone()));
    assert_eq!(listen("--resp 127.0.0.1:6379"), Ok(local));
    assert_eq!(listen("--resp unix:/run/redis.sock"), Ok(Listen::Unix("/run/redis.sock".into())));
    for (wrong, words) in [
        ("--resp here", "not here"),
        ("--resp 99999", "not 99999"),
        ("--resp 6379 get key", "no command"),
        ("--role meta --resp 6379", "no other --role"),
    ] {
        assert!(listen(wrong).is_err_and(|it| it.contains(words)), "{wrong}");
    }
}

#[test]
fn roles_need_what_they_need() {
    let config = PathBuf::from("c.toml");
    let meta = Invocation::Meta { config: config.clone(), id: None, own: Overrides::default() };
    assert_eq!(parse("--role meta --config c.toml"), Ok(meta));
    let server = Invocation::Server { config, id: ServerId(2), own: Overrides::default() };
    assert_eq!(parse("--role server --config c.toml --id 2"), Ok(server));
    assert!(parse("--role server").is_err_and(|it| it.contains("--id")));
    assert!(parse("--role server --id 0").is_err());
    assert!(parse("--role meta get a").is_err());
    assert!(parse("--role client").is_err_and(|it| it.contains("command")));
}

#[test]
fn a_rebuild_is_the_metaservers() {
    let config = PathBuf::from("c.toml");
    let (wait, format) = (Duration::from_secs(5), Format::Json);
    let without = vec![ServerId(2), ServerId(5)];
    let expected =
        Ok(Invocation::Rebuild { config, own: Overrides::default(), wait, without, format });
    let words = "--role meta rebuild --config c.toml --wait 5s --without 2,5 -o json";
    assert_eq!(parse(words), expected);
    assert!(parse("rebuild").is_err_and(|it| it.contains("--role meta rebuild")));
    assert!(parse("--role server --id 1 rebuild").is_err());
}

#[test]
fn global_options_may_follow_the_command() {
    let request = ClientRequest {
        name: Some("app".to_owned()),
        timeout: Some(Duration::from_secs(2)),
        format: Format::Json,
        writes: WriteTo::Every,
        action: Action::Get { key: "a".into(), from: Default::default() },
    };
    let config = PathBuf::from("x.toml");
    let expected = Ok(Invocation::Client { config, request });
    let line = "--role client get a --as app --timeout 2s -o json --config x.toml";
    assert_eq!(parse(line), expected);
}

#[test]
fn values_come_from_the_line_a_file_or_standard_input() {
    let put = |value| Action::Put { key: "k".into(), value, lifetime: None };
    assert_eq!(action("put k v"), put(Input::Given("v".into())));
    assert_eq!(action("put k -"), put(Input::Standard));
    assert_eq!(action("put k --file f"), put(Input::File(PathBuf::from("f"))));
    assert!(parse("put k").is_err());
    assert!(parse("put k v --file f").is_err());
}

#[test]
fn a_cas_expects_one_thing_and_wishes_one_thing() {
    let given = |text: &'static str| Some(Input::Given(text.into()));
    let cas = |expect, value| Action::Cas { key: "k".into(), expect, value, lifetime: None };
    let revision = Revision { loss_epoch: LossEpoch(1), op: Op(17) };
    assert_eq!(action("cas k --absent v"), cas(Expect::Absent, given("v")));
    assert_eq!(action("cas k --expect a b"), cas(Expect::Value("a".into()), given("b")));
    assert_eq!(action("cas k --revision 1.17 --delete"), cas(Expect::Revision(revision), None));
    assert!(parse("cas k v").is_err());
    assert!(parse("cas k --absent").is_err());
    assert!(parse("cas k --absent --expect a v").is_err());
    assert!(parse("cas k --revision x v").is_err());
}

#[test]
fn the_status_is_watched_as_often_as_asked() {
    let status = |sets, watch| Action::Status { sets, watch, judge: false };
    assert_eq!(action("status"), status(false, None));
    assert_eq!(action("status --watch"), status(false, Some(Duration::from_secs(1))));
    let often = Some(Duration::from_millis(500));
    assert_eq!(action("status --watch 500ms --sets"), status(true, often));
    assert!(parse("status --watch 1ms").is_err_and(|it| it.contains("at least 50ms")));
}

#[test]
fn keys_and_values_may_begin_with_a_dash() {
    let (get, delete) =
        (|key| Action::Get { key, from: Default::default() }, |key| Action::Delete { key });
    let put = |key: &'static str, value: &'static str, seconds: Option<u64>| Action::Put {
        key: key.into(),
        value: Input::Given(value.into()),
        lifetime: seconds.map(Duration::from_secs),
    };
    let cas = |expect: &'static str, value: &'static str| Action::Cas {
        key: "k".into(),
        expect: Expect::Value(expect.into()),
        value: Some(Input::Given(value.into())),
        lifetime: None,
    };
    let incr = |key: &'static str, by| Action::Incr { key: key.into(), by };
    let scan = |prefix: &'static str, limit| Action::Scan {
        prefix: prefix.into(),
        limit,
        keys_only: false,
    };
    let import = |path: &str, prefix: &'static str| {
        Action::Import(Import { path: path.into(), prefix: prefix.into(), ..usual_import() })
    };
    let table = [
        ("get -k", get("-k".into())),
        ("get -help", get("-help".into())),
        ("get -- --k", get("--k".into())),
        ("get -- --help", get("--help".into())),
        ("delete -5", delete("-5".into())),
        ("put k -5", put("k", "-5", None)),
        ("put k -old", put("k", "-old", None)),
        ("put -k -v", put("-k", "-v", None)),
        ("put --ttl 5s -k -v", put("-k", "-v", Some(5))),
        ("put -k -v --ttl 5s", put("-k", "-v", Some(5))),
        ("put k -o json -5", put("k", "-5", None)),
        ("put k -ojson -5", put("k", "-5", None)),
        ("put k -- --ttl", put("k", "--ttl", None)),
        ("put --ttl=5s -- --k --v", put("--k", "--v", Some(5))),
        ("put -- k --", put("k", "--", None)),
        ("cas k --expect -5 -6", cas("-5", "-6")),
        ("cas k --expect=--a -- --b", cas("--a", "--b")),
        ("cas k v --expect ", cas("", "v")),
        ("incr k", incr("k", 1)),
        ("incr k -5", incr("k", -5)),
        ("incr -k -- -5", incr("-k", -5)),
        ("scan -u/", scan("-u/", None)),
        ("scan --limit 3 -- --u", scan("--u", Some(3))),
        ("import -d --prefix -p/", import("-d", "-p/")),
        ("import d --prefix=--p/", import("d", "--p/")),
    ];
    for (line, expected) in table {
        assert_eq!(action(line), expected, "{line}");
    }
}

#[test]
fn mistyped_flags_are_refused_with_what_to_write() {
    let table = [
        ("put k --tll 5s v", "did you mean --ttl?"),
        ("put k --text", "tandem put -- KEY VALUE"),
        ("put k two words", "quote an argument that contains spaces"),
        ("put k $'\\q'", "VALUE: invalid escape sequence"),
        ("get --z", "'-- --z'"),
        ("scan --keysonly", "'--keys-only'"),
        ("cas k --expect --absent v", "use --expect=VALUE"),
        ("cas k --expect", "a value is required for '--expect <VALUE>'"),
        ("import d --prefix --p", "use --prefix=VALUE"),
        ("incr k -five", "BY must be an integer"),
        ("get k -z", "unexpected argument '-z'"),
        ("lock n make -j4", "unexpected argument '-j'"),
        ("status -z", "unexpected argument '-z'"),
        ("put -v", "required"),
        ("gett k", "'get'"),
        ("-x get k", "'-x'"),
        ("--tiemout 5s get k", "'--timeout'"),
    ];
    for (line, part) in table {
        let words = parse(line).expect_err(line);
        assert!(words.contains(part), "{line}: {words}");
    }
}

#[test]
fn keys_and_values_are_any_bytes() {
    let bytes = [b'-', 0xff, b'=', 0x80];
    let (word, given) = (OsString::from_vec(bytes.to_vec()), Bytes::copy_from_slice(&bytes));
    let asked = |before: &[&str], after: &[&str]| {
        let texts = |it: &[&str]| it.iter().map(OsString::from).collect::<Vec<_>>();
        let words = [texts(before), vec![word.clone()], texts(after)].concat();
        match parse_words(words.into_iter()) {
            Ok(Invocation::Client { request, .. }) => request.action,
            other => panic!("{before:?} is {other:?}"),
        }
    };
    let key = || given.clone();
    let value = Input::Given(key());
    assert_eq!(asked(&["get"], &[]), Action::Get { key: key(), from: Default::default() });
    assert_eq!(asked(&["delete", "--"], &[]), Action::Delete { key: key() });
    assert_eq!(asked(&["incr"], &["-5"]), Action::Incr { key: key(), by: -5 });
    let put = Action::Put { key: "k".into(), value: value.clone(), lifetime: None };
    assert_eq!(asked(&["put", "k"], &[]), put);
    let scan = Action::Scan { prefix: key(), limit: None, keys_only: false };
    assert_eq!(asked(&["scan"], &[]), scan);
    let (key, expect) = ("k".into(), Expect::Value(key()));
    let cas = Action::Cas { key, expect, value: Some(Input::Given("v".into())), lifetime: None };
    assert_eq!(asked(&["cas", "k", "--expect"], &["v"]), cas);
    let (path, prefix) = ("d".into(), given.clone());
    let import = Action::Import(Import { path, prefix, ..usual_import() });
    assert_eq!(asked(&["import", "d", "--prefix"], &[]), import);
}

#[test]
fn no_error_names_a_value() {
    let lines = [
        "put k secret word",
        "put k --secret",
        "put k --secret=1",
        "put k $'secret\\q'",
        "cas k secret",
        "cas k --expect --secret v",
        "cas k --expect secret --absent v",
        "cas k --expect secret v secret",
        "cas --secret k --absent v",
        "incr k secret",
        "incr k 1 secret",
    ];
    for line in lines {
        let words = parse(line).expect_err(line);
        assert!(!words.contains("secret"), "{line}: {words}");
    }
}

#[test]
fn text_that_looks_like_no_flag_is_a_value() {
    let put = |value: &str| parse_words(["put", "k", value].map(OsString::from).into_iter());
    for value in ["-----BEGIN CERTIFICATE-----\nMIIB", "--- title", "--Dash", "-- a", "--a b"] {
        let Ok(Invocation::Client { request, .. }) = put(value) else { panic!("{value}") };
        let value = Input::Given(value.to_owned().into());
        assert_eq!(request.action, Action::Put { key: "k".into(), value, lifetime: None });
    }
}

#[test]
fn what_destroys_needs_consent() {
    assert!(parse("admin revive 3").is_err_and(|it| it.contains("--accept-loss")));
    assert!(parse("admin revive --accept-loss").is_err());
    assert!(parse("admin revive --all --accept-loss").is_ok());
    let member = Member { server: ServerId(2), incarnation: Incarnation(7) };
    assert_eq!(action("admin fence s2.7"), Action::Fence { member, accept_loss: false });
    assert!(parse("admin fence s2").is_err());
    let recover = |accept_loss| {
        let (sets, from) = (ReviveSets::One(KeySet(3)), ServerId(1));
        Action::Recover { sets, from, accept_loss }
    };
    assert_eq!(action("admin recover 3 --from 1"), recover(false));
    assert_eq!(action("admin recover 3 --from s1 --accept-loss"), recover(true));
    assert!(parse("admin recover 3 --accept-loss").is_err(), "from nobody");
    let stop = |accept_loss| Action::StopCluster { accept_loss };
    assert_eq!(action("admin stop-cluster"), stop(false));
    assert_eq!(action("admin stop-cluster --accept-loss"), stop(true));
}

#[test]
fn familiar_spellings_mean_the_same_as_the_original_commands() {
    let table = [
        ("set k -5 --ttl 5s", "put k -5 --ttl 5s"),
        ("SET k v", "put k v"),
        ("del a b", "delete a b"),
        ("del --prefix u/", "delete --prefix u/"),
        ("del u/ --prefix --dry-run", "delete --prefix u/ --dry-run"),
        ("get --prefix u/", "scan u/"),
        ("get u/ --prefix", "scan u/"),
        ("get u/ --prefix -o json", "scan u/ -o json"),
        ("get --prefix --keys-only u/ --limit 3", "scan u/ --keys-only --limit 3"),
        ("get --prefix -- --u", "scan -- --u"),
        ("get --prefix ", "scan"),
        ("scan --prefix -u/", "scan -u/"),
        ("count --prefix u/", "count u/"),
        ("export --prefix=u/", "export u/"),
        ("--role server export --id 1 --prefix u/", "--role server export --id 1 u/"),
        ("watch u/ --prefix", "watch --prefix u/"),
        ("delete --prefix -o", "delete --prefix=-o"),
        ("lease grant web", "lease grant web --ttl 30s"),
    ];
    for (familiar, original) in table {
        assert_eq!(parse(familiar), Ok(parse(original).expect(original)), "{familiar}");
    }
    let key = Action::Get { key: "--prefix".into(), from: Default::default() };
    assert_eq!(action("get -- --prefix"), key);
    assert_eq!(parse("version"), Ok(Invocation::Text(format!("tandem {}\n", super::version()))));
}

#[test]
fn an_ambiguous_prefix_is_rejected() {
    for (line, part) in [
        ("del --prefix", "requires a value"),
        ("del --prefix --dry-run", "requires a value"),
        ("del a b --prefix", "exactly one prefix"),
        ("del a --prefix b", "cannot be used with"),
        ("del a --prefix --dryrun", "--dry-run"),
        ("scan a --prefix b", "cannot be used with"),
        ("get --prefix a --read any", "cannot be used with"),
        ("get a --limit 1", "require --prefix"),
        ("import d --prefix", "a value is required"),
        ("set k --secret", "unknown option"),
    ] {
        let error = parse(line).expect_err(line);
        assert!(error.contains(part) && !error.contains("secret"), "{line}: {error}");
    }
}

#[test]
fn a_numeric_lease_name_requires_an_explicit_ttl() {
    let error = parse("lease grant 60").expect_err("60 looks like a TTL");
    assert!(error.contains("tandem lease grant NAME --ttl 60s"), "{error}");
    assert!(error.contains("tandem lease grant 60 --ttl 30s"), "{error}");
    assert!(parse("lease grant 5m").is_err_and(|it| it.contains("NAME --ttl 5m")));
    let grant = Leasing::Grant { name: "60".into(), lifetime: Duration::from_secs(30) };
    assert_eq!(action("lease grant 60 --ttl 30s"), Action::Lease(grant));
}
