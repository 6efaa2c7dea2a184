//! Goal: JSON lines and the exports of Consul and etcd give the keys and values of their source.
//! Method: texts and their items. `ETCD` is the output of etcdctl 3.4, with a shorter header.

use std::time::Duration;

use super::{ImportReadOptions, ImportTextFormat, LeasedKeyPolicy, check, check_detected, reading};

const ETCD: &[u8] = br#"{"header":{"cluster_id":14841639068965178418,"revision":5},"kvs":[
{"key":"Ymlu/w==","create_revision":4,"mod_revision":4,"version":1,"value":"AP8K"},
{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1},
{"key":"c3Zj","create_revision":5,"mod_revision":5,"version":1,"value":"dXA=",
"lease":7587899832291821578}],"count":3}"#;

#[test]
fn objects() {
    check_detected(&[
        (
            b"{\"key\":\"a\",\"value\":\"1\",\"revision\":\"0.1\"}\r\n\n\
              {\"key_hex\":\"E9\",\"value\":-2}",
            &["a=1", r"$'\xe9'=-2"],
        ),
        (b"{\n\t\"key\": \"a\",\n\t\"value\": \"1\"\n}{\"key\":2,\"value\":3}", &["a=1", "2=3"]),
        (br#"{"key":"}]\\","value":"\"kvs\":[\u00e9"}"#, &[r#"}]\="kvs":[é"#]),
        (
            br#"{"key":"a","value":"MQ==","flags":0,"by":{"kvs":[1]}}{"key":"b","value":2,"by":3}"#,
            &["note: field \"by\": ignored", "note: field \"flags\"", "a=MQ==", "b=2"],
        ),
        (br#"[{"key": "a", "value": "MQ=="}]"#, &["error: jq -c '.[]'"]),
        (br#"{"a": "1"}"#, &["error: to_entries"]),
        (br#"{"key": "a", "value": 1.0}"#, &["error: a value that is not a string"]),
        (br#"{"key": "a", "value": null}"#, &["error: a value that is not a string"]),
        (br#"{"key": "a", "value_hex": "1"}"#, &["error: not hexadecimal"]),
        (br#"{"key": "a", "value": "", "value_hex": ""}"#, &["error: has both"]),
        (b"{\"key\":\"a\",\"value\":\"\xe9\"}", &["error: --encoding"]),
        (b"{\"key\":1,\"value\":1}\n{\"key\":2,\n{}\n", &["1=1", "error: line 2 starts JSON"]),
        (b"{\"key\":\"a\n\"}", &["error: a string that is not closed"]),
        (br#"{"key" "a"}"#, &["error: not valid JSON: expected `:`"]),
        (b"{\"key\":1,\"value\":1}\na\t1", &["1=1", "error: line 2 has no JSON object"]),
    ]);
    let tabs =
        super::read(&b"{\"key\":\t1,\t\"value\":\t2}"[..], reading(ImportTextFormat::Detect, None));
    assert_eq!(tabs, ["1=2"]);
}

#[test]
fn ttls() {
    check_detected(&[
        (br#"{"key":1,"value":2,"ttl":60}"#, &["1=2 for 60s"]),
        (br#"{"key":1,"value":2,"TTL":0.3}"#, &["1=2 for 300ms"]),
        (br#"{"key":1,"value":2,"ttl":"2m"}"#, &["1=2 for 120s"]),
        (br#"{"key":1,"value":2,"pttl":1001}"#, &["1=2 for 1.001s"]),
        (br#"{"key":1,"value":2,"expires_in_ms":0}"#, &["1=2 for 1ms"]),
        (br#"{"key":1,"value":2,"ttl":-1,"ttl_ms":null}"#, &["1=2"]),
        (br#"{"key":1,"value":2,"ttl":0}"#, &["error: invalid TTL"]),
        (br#"{"key":1,"value":2,"ttl":-2}"#, &["error: invalid TTL"]),
        (br#"{"key":1,"value":2,"ttl":true}"#, &["error: invalid TTL"]),
        (br#"{"key":1,"value":2,"ttl":1e300}"#, &["error: invalid TTL"]),
        (br#"{"key":1,"value":2,"ttl":1798282800}"#, &["error: looks like a timestamp"]),
        (br#"{"key":1,"value":2,"ttl":1,"pttl":1}"#, &["error: two different TTLs"]),
        (br#"{"key":1,"value":2,"expireAt":9}"#, &["error: has an expiry"]),
    ]);
}

#[test]
fn consul() {
    check_detected(&[
        (
            b"[\n\t{\n\t\t\"key\": \"db/\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"\"\n\t},\n\t{\n\
              \t\t\"key\": \"db/port\",\n\t\t\"flags\": 42,\n\t\t\"value\": \"NTQzMg==\"\n\t}\n]\n",
            &["note: Consul", "db/=", "note: line 7 has Consul flags", "db/port=5432"],
        ),
        (b"[]\n[ ]", &[]),
        (br#"{"key":"a","flags":0,"value":"AP8K"}"#, &["note: Consul", r"a=$'\x00\xff\n'"]),
        (
            br#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":null},
                 {"Key":"lock","Flags":0,"Value":"MQ==","Session":"adf4238a"}]"#,
            &["note: Consul", "a=", "missing: \"lock\" is not stored"],
        ),
        (
            br#"[{"key":"a","flags":0,"namespace":"x"},{"key":"a","flags":0,"namespace":"y"}]"#,
            &["note: Consul", "a=", "error: second Consul namespace"],
        ),
        (br#"[{"key":"a","flags":0,"value":"a b"}]"#, &["error: its value is not base64"]),
        (br#"[{"key":"a","flags":0}"#, &["note: Consul", "a=", "error: truncated"]),
        (br#"[{"key":"a","flags":0},"#, &["note: Consul", "a=", "error: truncated"]),
        (br#"[{"key":"a","flags":0},]"#, &["note: Consul", "a=", "error: no JSON object"]),
        (br#"[{"key":"a","flags":0}{}]"#, &["note: Consul", "a=", "error: expected `,` or `]`"]),
        (br#"["a/", "a/b"]"#, &["error: no JSON object"]),
    ]);
}

#[test]
fn etcd() {
    check_detected(&[
        (ETCD, &["note: etcd", r"$'bin\xff'=$'\x00\xff\n'", "empty=", "missing: --leased"]),
        (br#"{"header":{"revision":1}}"#, &[]),
        (
            b"{\n  \"count\": \"1\",\n  \"kvs\" : [\n    {\n      \"key\": \"YQ==\",\n      \
              \"lease\": \"0\",\n      \"value\": \"MQ==\"\n    }\n  ]\n}\n",
            &["note: etcd", "a=1"],
        ),
        (
            br#"{"key":"YQ==","create_revision":2,"mod_revision":2,"value":"MQ=="}"#,
            &["note: etcd", "a=1"],
        ),
        (br#"{"kvs":[{"key":"YQ=="}]}"#, &["note: etcd", "a=", "note: --keys-only"]),
        (
            br#"{"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true,"count":2}"#,
            &["note: etcd", "a=1", "error: without --limit"],
        ),
        (
            br#"{"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true} {"kvs":[{"key":"Yg=="}]}"#,
            &["note: etcd", "a=1", "b="],
        ),
        (br#"{"header":{"revision":5},"count":4}"#, &["error: --count-only"]),
        (br#"{"header":{"revision":5},"members":[]}"#, &["error: has no key"]),
        (br#"{"header":{"revision":5},"kv\u0073":[{"key":"YQ=="}]}"#, &["error: has no key"]),
        (br#"{"kvs":[{"key":"db/host!"}]}"#, &["error: its key is not base64"]),
        (br#"{"kvs":[{"value":"MQ=="}]}"#, &["error: without a key"]),
        (br#"{"kvs":[{"key":"YQ=="}],"count":1"#, &["note: etcd", "a=", "error: truncated"]),
    ]);
}

#[test]
fn leased_keys_follow_the_option() {
    const LEASED: &[u8] = br#"{"kvs":[{"key":"YQ==","value":"MQ==","lease":"7"},{"key":"Yg=="}]}"#;
    let with = |leased| ImportReadOptions { leased, ..reading(ImportTextFormat::Detect, None) };
    check(with(LeasedKeyPolicy::Keep), &[(LEASED, &["note: etcd", "a=1", "b="])]);
    let skipping = with(LeasedKeyPolicy::Skip);
    check(skipping, &[(LEASED, &["note: etcd", "note: skipped", "skipped", "b="])]);
    let minute = LeasedKeyPolicy::Expire(Duration::from_secs(60));
    check(with(minute), &[(LEASED, &["note: etcd", "a=1 for 60s", "b="])]);
}

#[test]
fn collections() {
    check_detected(&[
        (
            br#"{"key":"a","type":"list","elements":[1],"more":true,"ttl":2}
            {"key":"a","type":"list","elements":[{"hex":"ff"}],"part":1}"#,
            &[r#"a={"elements":["1",{"hex":"ff"}],"type":"list"} for 2s"#],
        ),
        (
            br#"{"key":"a","type":"list","elements":[1],"more":true}"#,
            &["error: lacks part 1 of the list"],
        ),
        (
            br#"{"key":"a","type":"set","elements":[1],"more":true}{"key":"b","value":1}"#,
            &["error: lacks part 1 of the set"],
        ),
        (br#"{"key":"a","type":"set","elements":[1],"part":1}"#, &["error: the earlier parts"]),
        (br#"{"key":"a","revision":"0.1","type":"set"}"#, &["error: use `export -o json`"]),
        (br#"{"key":"a","type":"set","elements":[]}"#, &["error: has an empty set"]),
        (br#"{"key":"a","type":"zset","elements":[["a","nan"]]}"#, &["error: invalid element"]),
        (br#"{"key":"a","type":"string","elements":[1]}"#, &["error: its type is not"]),
        (
            br#"{"key":"a","type":"stream","elements":[{"id":"0-0","fields":[[1,2]]}]}"#,
            &["error: is not a valid stream"],
        ),
    ]);
}
