//! Goal: command lines are parsed as the help describes them, and invalid ones are rejected.
//! Method: parse command lines, and compare their tasks. Rules of a single command are tested in
//! the command's own file.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use tandem_backup::import::{ImportOptions, ImportTextFormat, LeasedKeyPolicy};
use tandem_client::{ReadFrom, WriteTo};
use tandem_protocol::message::Expect;
use tandem_protocol::types::{Key, LossEpoch, Op, Revision, ServerId};
use tandem_server::process_config::ConfigOverrides;

use super::cas::CasTask;
use super::delete::DeleteTask;
use super::get::GetTask;
use super::incr::IncrTask;
use super::put::PutTask;
use super::scan::ScanTask;
use crate::command::ValidatedTask;
use crate::daemon;
use crate::input::ValueSource;
use crate::output::OutputFormat;
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::testing::{client, error, parse_line, parse_words, task};
use crate::parser::{self, Invocation};

const TO: WriteTo = WriteTo::Every;

fn get(key: impl Into<Key>) -> String {
    client(GetTask { key: key.into(), from: ReadFrom::Primary })
}

fn put(key: &'static str, value: ValueSource, ttl_seconds: Option<u64>) -> String {
    client(PutTask { key: key.into(), value, ttl: ttl_seconds.map(Duration::from_secs), to: TO })
}

fn delete(key: impl Into<Key>) -> String {
    client(DeleteTask { key: key.into(), to: TO })
}

fn cas(expect: Expect, value: Option<&'static str>) -> String {
    client(CasTask { key: "k".into(), expect, value: value.map(literal), ttl: None, to: TO })
}

fn incr(key: impl Into<Key>, by: i64) -> String {
    client(IncrTask { key: key.into(), by, to: TO })
}

fn scan(prefix: impl Into<Bytes>, limit: Option<u64>) -> String {
    client(ScanTask { prefix: prefix.into(), limit, keys_only: false })
}

fn import(path: &str, prefix: impl Into<Bytes>) -> String {
    client(ImportOptions {
        path: path.into(),
        prefix: prefix.into(),
        outstanding: 1024,
        layout: ImportTextFormat::Detect,
        encoding: None,
        leased: LeasedKeyPolicy::Refuse,
        server: None,
        skips_unsupported: false,
    })
}

fn literal(value: impl Into<Bytes>) -> ValueSource {
    ValueSource::Literal(value.into())
}

fn task_of_words(words: impl IntoIterator<Item = OsString>) -> String {
    format!("{:?}", parse_words(words).expect("a valid command line").task)
}

#[test]
fn the_clap_definition_is_consistent() {
    parser::definition().debug_assert();
}

#[test]
fn each_role_requires_its_own_options() {
    for (line, id, expected) in [
        ("--role meta --config c.toml", None, ValidatedTask::process(daemon::RunMetaserverTask)),
        (
            "--role server --config c.toml --id 2",
            Some(2),
            ValidatedTask::process(daemon::RunServerTask { id: ServerId(2) }),
        ),
    ] {
        let Invocation { globals, task, .. } = parse_line(line).expect(line);
        assert_eq!(format!("{task:?}"), format!("{expected:?}"));
        assert_eq!((globals.config, globals.id), ("c.toml".into(), id));
        assert_eq!(globals.overrides, ConfigOverrides::default());
    }
    assert!(error("--role server").contains("--id"));
    assert!(parse_line("--role server --id 0").is_err());
    assert!(parse_line("--role meta get a").is_err());
    assert!(error("--role client").contains("command"));
    assert!(error("--role meta --cert a").contains("options of clients"));
}

#[test]
fn a_pod_name_stands_for_its_ordinal() {
    let line = "--role server --id db-7-server-12 --metrics-listen [::]:9700 --stop-wait 1m";
    let globals = parse_line(line).expect(line).globals;
    assert_eq!((globals.id, globals.overrides.stop_wait), (Some(12), Duration::from_secs(60)));
    assert_eq!(globals.overrides.metrics.expect("an address").to_string(), "[::]:9700");
    assert!(error("--role meta --id db-meta-0").contains("ordinals.start"));
    for id in ["db", "db-", "-2", "db-65536", "db-7d4b9-x2k"] {
        assert!(error(&format!("--role server --id={id}")).contains("pod name"), "{id}");
    }
    assert!(error("--role meta --metrics-listen 9700").contains("HOST:PORT"));
}

#[test]
fn global_options_may_follow_the_command() {
    let line = "--role client get a --as app --timeout 2s -o json --config x.toml --key k \
                --endpoints a,b";
    let expected = GlobalOptions {
        config: "x.toml".into(),
        connection: tandem_config::ClientConfig::new().endpoints("a,b").key("k"),
        identity: Some("app".to_owned()),
        namespace: None,
        timeout: Some(Duration::from_secs(2)),
        format: OutputFormat::Json,
        role: ProcessRole::Client,
        id: None,
        overrides: ConfigOverrides::default(),
        loaded_config: None,
    };
    assert_eq!(parse_line(line).expect(line).globals, expected);
    assert_eq!(task(line), get("a"));
}

#[test]
fn a_value_is_an_argument_a_file_or_standard_input() {
    assert_eq!(task("put k v"), put("k", literal("v"), None));
    assert_eq!(task("put k -"), put("k", ValueSource::Stdin, None));
    assert_eq!(task("put k --file f"), put("k", ValueSource::File("f".into()), None));
    assert!(parse_line("put k").is_err());
    assert!(parse_line("put k v --file f").is_err());
}

#[test]
fn a_cas_has_exactly_one_condition_and_one_action() {
    let revision = Revision { loss_epoch: LossEpoch(1), op: Op(17) };
    assert_eq!(task("cas k --absent v"), cas(Expect::Absent, Some("v")));
    assert_eq!(task("cas k --expect a b"), cas(Expect::Value("a".into()), Some("b")));
    assert_eq!(task("cas k --revision 1.17 --delete"), cas(Expect::Revision(revision), None));
    for line in ["cas k v", "cas k --absent", "cas k --absent --expect a v", "cas k --revision x v"]
    {
        assert!(parse_line(line).is_err(), "{line}");
    }
}

#[test]
fn keys_and_values_may_begin_with_a_dash() {
    let put = |key, value: &'static str, ttl| put(key, literal(value), ttl);
    let cas = |expect: &'static str, value| cas(Expect::Value(expect.into()), Some(value));
    let table = [
        ("get -k", get("-k")),
        ("get -help", get("-help")),
        ("get -- --k", get("--k")),
        ("get -- --help", get("--help")),
        ("delete -5", delete("-5")),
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
        assert_eq!(task(line), expected, "{line}");
    }
}

#[test]
fn a_mistyped_flag_is_rejected_with_a_remedy() {
    let table = [
        ("put k --tll 5s v", "did you mean --ttl?"),
        ("put k --text", "tandem put -- KEY VALUE"),
        ("put k two words", "quote an argument that contains spaces"),
        ("zsets add k 1 a 2 b", "zsets add takes three arguments, KEY, SCORE and MEMBER;"),
        ("lists push k --text", "`tandem lists push --help`"),
        ("import redis://a --source-cacert ca.pem", "needs a rediss:// URL"),
        ("admin restore d --database 16", "from 1 to 15"),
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
        let message = error(line);
        assert!(message.contains(part), "{line}: {message}");
    }
}

#[test]
fn keys_and_values_may_be_any_bytes() {
    let raw = [b'-', 0xff, b'=', 0x80];
    let parsed = |before: &[&str], after: &[&str]| {
        let words = |it: &[&str]| it.iter().map(OsString::from).collect::<Vec<_>>();
        task_of_words(
            [words(before), vec![OsString::from_vec(raw.to_vec())], words(after)].concat(),
        )
    };
    let bytes = || Bytes::copy_from_slice(&raw);
    assert_eq!(parsed(&["get"], &[]), get(bytes()));
    assert_eq!(parsed(&["delete", "--"], &[]), delete(bytes()));
    assert_eq!(parsed(&["incr"], &["-5"]), incr(bytes(), -5));
    assert_eq!(parsed(&["put", "k"], &[]), put("k", literal(bytes()), None));
    assert_eq!(parsed(&["scan"], &[]), scan(bytes(), None));
    assert_eq!(parsed(&["cas", "k", "--expect"], &["v"]), cas(Expect::Value(bytes()), Some("v")));
    assert_eq!(parsed(&["import", "d", "--prefix"], &[]), import("d", bytes()));
}

#[test]
fn no_error_quotes_a_value() {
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
        let message = error(line);
        assert!(!message.contains("secret"), "{line}: {message}");
    }
}

#[test]
fn text_that_does_not_look_like_a_flag_is_a_value() {
    for value in ["-----BEGIN CERTIFICATE-----\nMIIB", "--- title", "--Dash", "-- a", "--a b"] {
        let parsed = task_of_words(["put", "k", value].map(OsString::from));
        assert_eq!(parsed, put("k", literal(value), None));
    }
}

#[test]
fn etcdctl_and_redis_spellings_are_equivalent() {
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
        ("streams get k --after 0", "streams get k --after 0-0"),
        ("lease grant web", "lease grant web --ttl 30s"),
    ];
    for (familiar, original) in table {
        let parsed = |line| (task(line), parse_line(line).expect(line).globals);
        assert_eq!(parsed(familiar), parsed(original), "{familiar}");
    }
    assert_eq!(task("get -- --prefix"), get("--prefix"));
    let version = ValidatedTask::Print(format!("tandem {}\n", crate::version()));
    assert_eq!(task("version"), format!("{version:?}"));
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
        let message = error(line);
        assert!(message.contains(part) && !message.contains("secret"), "{line}: {message}");
    }
}

#[test]
fn pem_text_is_rejected_as_a_path_and_not_quoted() {
    for line in [
        "--resp 6379 --resp-password-file PEM",
        "--resp 6379 --resp-tls-cert PEM --resp-tls-key k",
        "--resp 6379 --resp-tls-cert c --resp-tls-key PEM",
        "--resp 6379 --resp-tls-cert c --resp-tls-key k --resp-tls-client-ca PEM",
        "import rediss://localhost --source-cacert PEM",
    ] {
        let message = error(&line.replace("PEM", "-----BEGIN\nSECRET"));
        assert!(message.contains("not its contents") && !message.contains("SECRET"), "{message}");
    }
}
